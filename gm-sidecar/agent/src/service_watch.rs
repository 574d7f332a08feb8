//! Keeps Service endpoints current while the operator is away.
//!
//! The agent then watches what kube-proxy watches. Otherwise, it watches nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::select_all;
use futures::{FutureExt, StreamExt};
use gm_sidecar_member::messages;
use k8s_openapi::api::core::v1::{Namespace, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use operator_core::objects::labels::is_injection_enabled;
use operator_core::pods::services::ServiceCatalog;
use runtime::api_timeout::TimeoutLayer;
use runtime::log_event;
use tokio::sync::watch;

use crate::api_server;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum interval between updates, as in the operator's feed.
const BATCH_INTERVAL: Duration = Duration::from_millis(200);

/// The Services of the cluster. They are watched for as long as a receiver exists.
pub(crate) type Catalogs = watch::Sender<Option<Arc<ServiceCatalog>>>;

/// Never returns.
pub(crate) async fn run_while_subscribed(catalogs: Catalogs) {
    loop {
        if catalogs.is_closed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        tokio::select! {
            () = catalogs.closed() => {}
            result = publish_catalogs(&catalogs) => {
                if let Err(error) = result {
                    log_event!(&messages::NODE_API_FAILED, %error);
                    catalogs.closed().await;
                }
            }
        }
        catalogs.send_replace(None);
    }
}

async fn publish_catalogs(catalogs: &Catalogs) -> Result<(), api_server::ApiError> {
    let client = api_server::connect(TimeoutLayer::default())?;
    let (services, service_changes) = api_server::watch::<Service>(&client, "");
    let (slices, slice_changes) =
        api_server::watch::<EndpointSlice>(&client, "!service.kubernetes.io/headless");
    let (namespaces, namespace_changes) = api_server::watch::<Namespace>(&client, "");
    let mut changes = select_all([
        service_changes.map(|()| "services").boxed(),
        slice_changes.map(|()| "slices").boxed(),
        namespace_changes.map(|()| "namespaces").boxed(),
    ]);
    let mut listed = BTreeSet::new();
    while let Some(kind) = changes.next().await {
        listed.insert(kind);
        while let Some(Some(kind)) = changes.next().now_or_never() {
            listed.insert(kind);
        }
        if listed.len() == 3 {
            let without_members = namespaces.state().into_iter();
            let without_members = without_members.filter(|it| !is_injection_enabled(it.labels()));
            let catalog = ServiceCatalog::new(
                services.state().iter().map(AsRef::as_ref),
                slices.state().iter().map(AsRef::as_ref),
                &without_members.map(|it| it.name_any()).collect(),
            );
            catalogs.send_replace(Some(Arc::new(catalog)));
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }
    Ok(())
}
