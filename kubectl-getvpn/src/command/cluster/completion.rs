//! Fetches object names from the cluster for shell completion.

use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::ListParams;
use kube::{Api, Resource, ResourceExt};
use operator_core::objects::labels;

use crate::cli::ClusterArguments;
use crate::cli::completion::{CompletionCandidates, ObjectKind};
use crate::cluster::connection::Connection;

/// Maximum time that tab completion waits for the cluster.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the object names that can complete the current argument, or an empty list if the cluster
/// cannot be queried.
pub(crate) fn fetch_completion_names(candidates: &CompletionCandidates) -> Vec<String> {
    let Some(objects) = candidates.object_kind else {
        return Vec::new();
    };
    let mut args = ClusterArguments {
        request_timeout: Some(COMPLETION_TIMEOUT),
        ..ClusterArguments::default()
    };
    for (option, value) in &candidates.options {
        match option.as_str() {
            "kubeconfig" => args.kubeconfig = Some(value.into()),
            "context" => args.context = Some(value.clone()),
            "namespace" => args.namespace = Some(value.clone()),
            "as" => args.user = Some(value.clone()),
            "as-group" => args.user_groups.push(value.clone()),
            _ => {}
        }
    }
    let Ok(executor) = super::build_runtime() else {
        return Vec::new();
    };
    let result = executor.block_on(async {
        tokio::time::timeout(COMPLETION_TIMEOUT, async {
            let connection = Connection::open(&args).await.ok()?;
            Some(fetch_names(&connection, objects).await)
        })
        .await
    });
    result.ok().flatten().unwrap_or_default()
}

async fn fetch_names(connection: &Connection, objects: ObjectKind) -> Vec<String> {
    match objects {
        ObjectKind::Groups => list_names(connection.namespaced_api::<GetVpnGroup>(), None).await,
        ObjectKind::GroupMembers => {
            list_names(connection.namespaced_api::<GroupMember>(), None).await
        }
        ObjectKind::Pods => {
            let members = format!("{}={}", labels::ROLE_LABEL, labels::ROLE_MEMBER);
            list_names(connection.namespaced_api::<Pod>(), Some(&members)).await
        }
        ObjectKind::GroupsAndPods => {
            let mut names = list_names(connection.namespaced_api::<GetVpnGroup>(), None).await;
            names.extend(
                list_names(connection.namespaced_api::<Pod>(), Some(labels::ROLE_LABEL)).await,
            );
            names
        }
        ObjectKind::Namespaces => {
            list_names(Api::<Namespace>::all(connection.client.clone()), None).await
        }
    }
}

async fn list_names<K>(api: Api<K>, selector: Option<&str>) -> Vec<String>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let parameters =
        ListParams { label_selector: selector.map(str::to_owned), ..ListParams::default() };
    let found = api.list_metadata(&parameters).await;
    let found = found.map(|found| found.items).unwrap_or_default();
    found.iter().map(ResourceExt::name_any).collect()
}
