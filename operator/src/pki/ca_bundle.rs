//! Publishes the CA bundle that clients use to verify the operator.
//!
//! The bundle is written to the webhook configuration. Each namespace that enables sidecar
//! injection also gets a ConfigMap with the bundle and the enrolment address.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::pod;
use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhook, MutatingWebhookConfiguration};
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use operator_core::cluster::{Selection, View};
use operator_core::objects::{labels, names};
use operator_core::pods::injection::WEBHOOK_CONFIGURATIONS;
use operator_core::workload::Kind;
use serde_json::json;

use crate::backoff::Backoff;
use crate::cli::FeatureToggle;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::apply::Applier;
use crate::k8s::kube_requests;
use crate::k8s::watch_store::WatchStore;
use crate::pki::serving_certificates::ServingTls;

/// Interval at which the CA bundle is reconciled even if nothing changed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Shorter resync interval for two problems that can clear without a watch event:
///
/// * A namespace's watch cache has not synced.
/// * An unrelated ConfigMap has the same name as the enrolment ConfigMap.
const FAST_RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Field manager for `caBundle`, the only field of the webhook configuration that the operator
/// writes.
const FIELD_MANAGER: &str = "getvpn-operator/ca-bundle";

/// Runs the loop that keeps the webhook configuration and the enrolment ConfigMaps up to date.
pub async fn run_ca_bundle_publisher(context: Context, serving: ServingTls, applier: Applier) {
    let mut namespace_events = context.cache.namespaces.as_ref().map(WatchStore::subscribe);
    let mut ca_bundle = serving.ca_bundle.clone();
    let backoff = Backoff::default();
    loop {
        let pem = ca_bundle.borrow_and_update().clone();
        // `publish_ca_bundle` skips namespaces whose watch cache has not synced, so they need an
        // early retry. Look for them before publishing. A later check would miss a namespace that
        // synced just after it was skipped.
        let pending = has_unsynced_namespaces(&context);
        let errors = publish_ca_bundle(&context, &applier, &pem).await;
        for error in &errors {
            tracing::warn!(%error, "cannot publish the operator's endpoints in every namespace; retrying");
        }
        // Also retry soon if an unrelated object has taken the ConfigMap's name. No watch event
        // signals the end of this conflict.
        let is_name_conflict = |error: &Error| matches!(error, Error::NameConflict(_));
        let pending = pending || errors.iter().any(is_name_conflict);
        let delay = next_publish_delay(&backoff, errors.is_empty(), pending);
        let namespaces = async {
            match &mut namespace_events {
                // Ignore the result: a `Lagged` error also means that a namespace changed.
                Some(namespace_events) => drop(namespace_events.recv().await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = namespaces => {}
            changed = ca_bundle.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns the delay before the CA bundle is published again.
///
/// The error backoff is capped at the resync interval, so one failing namespace cannot delay other
/// namespaces.
fn next_publish_delay(backoff: &Backoff, published: bool, pending: bool) -> Duration {
    let max_delay = if pending { FAST_RESYNC_INTERVAL } else { RESYNC_INTERVAL };
    if published {
        backoff.reset(&0);
        max_delay
    } else {
        backoff.record_failure(&0).min(max_delay)
    }
}

/// Returns whether any watched namespace has not completed its initial list.
fn has_unsynced_namespaces(context: &Context) -> bool {
    let mut watched = context.arguments.watch_namespaces.iter();
    watched.any(|namespace| !context.cache.is_namespace_synced(namespace))
}

/// Writes the CA bundle to the webhook configuration and to every namespace that enables sidecar
/// injection. Continues after a failure and returns all errors.
pub(crate) async fn publish_ca_bundle(
    context: &Context,
    applier: &Applier,
    ca_bundle: &str,
) -> Vec<Error> {
    let mut errors = Vec::new();
    if context.arguments.webhook == FeatureToggle::Enabled {
        for name in WEBHOOK_CONFIGURATIONS {
            errors.extend(patch_webhook_ca_bundle(context, name, ca_bundle).await.err());
        }
    }
    if context.arguments.enrolment == FeatureToggle::Enabled {
        match fetch_enrolment_address(context).await {
            Ok(Some(endpoint)) => {
                for namespace in namespaces_needing_config_map(context) {
                    let published = apply_enrolment_config_map(
                        context, applier, ca_bundle, &endpoint, namespace,
                    )
                    .await;
                    errors.extend(published.err());
                }
            }
            Ok(None) => {}
            Err(error) => errors.push(error),
        }
    }
    errors
}

/// Sets `caBundle` in the MutatingWebhookConfiguration.
async fn patch_webhook_ca_bundle(
    context: &Context,
    name: &str,
    ca_bundle: &str,
) -> Result<(), Error> {
    let api: Api<MutatingWebhookConfiguration> = Api::all(context.client.clone());
    let found = api
        .get_opt(name)
        .await
        .api_context(|| format!("read MutatingWebhookConfiguration {name}"))?;
    // Skip a missing webhook configuration. The Helm chart can be installed without it.
    let Some(found) = found else { return Ok(()) };
    let desired = ByteString(ca_bundle.as_bytes().to_vec());
    let webhooks = found.webhooks.unwrap_or_default();
    let is_current = |it: &MutatingWebhook| it.client_config.ca_bundle.as_ref() == Some(&desired);
    if webhooks.iter().all(is_current) {
        return Ok(());
    }
    // List every webhook, because server-side apply removes `caBundle` from those that are omitted.
    let webhooks: Vec<_> = webhooks
        .iter()
        .map(|webhook| json!({"name": webhook.name, "clientConfig": {"caBundle": desired}}))
        .collect();
    let patch = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "MutatingWebhookConfiguration",
        "metadata": { "name": name },
        "webhooks": webhooks,
    });
    let parameters = PatchParams::apply(FIELD_MANAGER).force();
    api.patch(name, &parameters, &Patch::Apply(&patch))
        .await
        .api_context(|| format!("set caBundle of MutatingWebhookConfiguration {name}"))?;
    tracing::info!(name, "updated the CA bundle of the webhook configuration");
    Ok(())
}

/// Returns the address and port of the enrolment endpoint, or `None` if its Service does not exist
/// yet.
async fn fetch_enrolment_address(context: &Context) -> Result<Option<String>, Error> {
    let operator_namespace = &context.arguments.namespace;
    let service = kube_requests::read(
        &context.client,
        "Service",
        operator_namespace,
        names::ENROLMENT_SERVICE,
    )
    .await?;
    Ok(service.as_ref().and_then(service_address))
}

/// Returns the cluster IP and first port of a Service.
fn service_address(service: &Service) -> Option<String> {
    let spec = service.spec.as_ref()?;
    let address: std::net::IpAddr = spec.cluster_ip.as_ref()?.parse().ok()?;
    let port = u16::try_from(spec.ports.as_ref()?.first()?.port).ok()?;
    Some(std::net::SocketAddr::new(address, port).to_string())
}

/// Applies the ConfigMap that pods in `namespace` use to find and verify the enrolment endpoint.
async fn apply_enrolment_config_map(
    context: &Context,
    applier: &Applier,
    ca_bundle: &str,
    endpoint: &str,
    namespace: String,
) -> Result<(), Error> {
    let operator_namespace = &context.arguments.namespace;
    let server_name = names::service_host(names::ENROLMENT_SERVICE, operator_namespace);
    let data = BTreeMap::from([
        (pod::TRUST_FILE.to_owned(), ca_bundle.to_owned()),
        (pod::ENDPOINT_FILE.to_owned(), endpoint.to_owned()),
        (pod::SERVER_NAME_FILE.to_owned(), server_name),
    ]);
    let mut object = ConfigMap { data: Some(data), ..ConfigMap::default() };
    object.metadata.namespace = Some(namespace);
    object.metadata.name = Some(pod::ENROLMENT_CONFIG_MAP.to_owned());
    object.metadata.labels = Some(labels::for_operator());
    let watched = &context.cache.owned.config_maps;
    applier.apply_with_cached_metadata(&object, watched).await
}

/// Returns the namespaces that need the enrolment ConfigMap: those that enable sidecar injection.
/// Adds the operator's namespace if node agents are enabled.
pub(crate) fn namespaces_needing_config_map(context: &Context) -> Vec<String> {
    let arguments = &context.arguments;
    let mut namespaces = namespaces_with_injection_enabled(context);
    if arguments.node_agents == FeatureToggle::Enabled || arguments.external_listen.is_some() {
        namespaces.push(arguments.namespace.clone());
    }
    namespaces
}

fn namespaces_with_injection_enabled(context: &Context) -> Vec<String> {
    let Some(namespaces) = &context.cache.namespaces else {
        // The operator cannot read namespace labels, so assume that every watched namespace enables
        // injection. Skip those whose watch cache has not synced.
        let mut watched = context.arguments.watch_namespaces.clone();
        watched.retain(|namespace| context.cache.is_namespace_synced(namespace));
        return watched;
    };
    let mut all = namespaces.all();
    all.retain(|namespace| {
        // Sidecars still read the ConfigMap after their namespace has lost its label.
        let has_sidecars = |view: &View<'_>| {
            let mut pods = view.identities(Selection::Namespace(&namespace.name_any())).into_iter();
            pods.any(|pod| pod.kind == Kind::Sidecar)
        };
        (labels::is_injection_enabled(namespace.labels()) || context.cache.index.read(has_sidecars))
            && namespace.metadata.deletion_timestamp.is_none()
    });
    all.iter().map(|namespace| namespace.name_any()).collect()
}

#[cfg(test)]
mod tests {
    use axum::{Json, Router};
    use clap::Parser;
    use http::{Method, StatusCode, Uri};
    use kube::Client;
    use runtime::health::Health;
    use serde_json::Value;
    use tokio::task::JoinSet;

    use super::*;
    use crate::cli::Arguments;
    use crate::metrics::Metrics;

    /// Simulates an API server whose only object is the enrolment Service. It rejects patches in
    /// the namespace `full` and all requests in the namespace `gone`.
    async fn handle_request(method: Method, uri: Uri) -> (StatusCode, Json<Value>) {
        let path = uri.path();
        let forbidden = path.contains("/namespaces/gone/")
            || (method == Method::PATCH && path.contains("/namespaces/full/"));
        if forbidden {
            let rejection = json!({ "status": "Failure", "code": 403, "message": "forbidden" });
            return (StatusCode::FORBIDDEN, Json(rejection));
        }
        if method == Method::PATCH {
            return (StatusCode::OK, Json(json!({ "metadata": {} })));
        }
        if path.ends_with(names::ENROLMENT_SERVICE) {
            let spec = json!({ "clusterIP": "10.96.0.9", "ports": [{ "port": 10251 }] });
            return (StatusCode::OK, Json(json!({ "metadata": {}, "spec": spec })));
        }
        if uri.query().is_some_and(|query| query.contains("watch=true")) {
            std::future::pending::<()>().await;
        }
        let list = json!({
            "apiVersion": "v1",
            "kind": "List",
            "metadata": { "resourceVersion": "1" },
            "items": [],
        });
        (StatusCode::OK, Json(list))
    }

    #[tokio::test]
    async fn failure_in_one_namespace_does_not_block_others() {
        let router: Router = Router::new().fallback(handle_request);
        let client = Client::new(router, "default");
        let line = "operator --webhook disabled --watch-namespace full,gone,roomy";
        let arguments = Arguments::parse_from(line.split(' '));
        let (metrics, _) = Metrics::new(|_| {});
        let mut tasks = JoinSet::new();
        let context =
            Context::start(client.clone(), arguments, Health::new(), metrics.clone(), &mut tasks);
        tokio::time::timeout(Duration::from_secs(30), context.cache.wait_until_synced())
            .await
            .expect("listed");
        assert!(has_unsynced_namespaces(&context));
        let applier = Applier::new(client, metrics.clone());
        let errors = publish_ca_bundle(&context, &applier, "an authority").await;
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(messages.len(), 1, "{messages:?}");
        assert!(messages[0].contains("full/"), "{messages:?}");
        let kind = crate::metrics::ResourceKindLabel { kind: "ConfigMap" };
        assert_eq!(metrics.applies.get_or_create(&kind).get(), 1);
    }

    #[test]
    fn failing_or_unsynced_namespaces_do_not_delay_others() {
        let backoff = Backoff::default();
        for _ in 0..50 {
            assert!(next_publish_delay(&backoff, false, false) <= RESYNC_INTERVAL);
        }
        assert!(next_publish_delay(&backoff, false, true) <= FAST_RESYNC_INTERVAL);
        assert_eq!(next_publish_delay(&backoff, true, true), FAST_RESYNC_INTERVAL);
        assert_eq!(next_publish_delay(&backoff, true, false), RESYNC_INTERVAL);
    }
}
