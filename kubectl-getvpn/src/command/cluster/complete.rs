//! Fetches object names from the cluster for shell completion.

use std::time::Duration;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::ListParams;
use kube::{Api, Resource, ResourceExt};
use operator_core::labels;

use crate::cli::ClusterArguments;
use crate::cli::completion::{Candidates, Objects};
use crate::cluster::connection::Connection;

/// Maximum time that tab completion waits for the cluster.
const PATIENCE: Duration = Duration::from_secs(3);

/// Returns the object names that can complete the current argument, or an empty list if the cluster
/// cannot be queried.
pub(crate) fn names(candidates: &Candidates) -> Vec<String> {
    let Some(objects) = candidates.objects else {
        return Vec::new();
    };
    let mut choice = ClusterArguments {
        request_timeout: Some(PATIENCE),
        ..ClusterArguments::default()
    };
    for (option, value) in &candidates.options {
        match option.as_str() {
            "kubeconfig" => choice.kubeconfig = Some(value.into()),
            "context" => choice.context = Some(value.clone()),
            "namespace" => choice.namespace = Some(value.clone()),
            "as" => choice.user = Some(value.clone()),
            "as-group" => choice.user_groups.push(value.clone()),
            _ => {}
        }
    }
    let Ok(executor) = super::executor() else {
        return Vec::new();
    };
    let asked = executor.block_on(async {
        tokio::time::timeout(PATIENCE, async {
            let to = Connection::open(&choice).await.ok()?;
            Some(of(&to, objects).await)
        })
        .await
    });
    asked.ok().flatten().unwrap_or_default()
}

async fn of(to: &Connection, objects: Objects) -> Vec<String> {
    match objects {
        Objects::Groups => listed(to.named::<GetVpnGroup>(), None).await,
        Objects::GroupMembers => listed(to.named::<GroupMember>(), None).await,
        Objects::Pods => {
            let members = format!("{}={}", labels::ROLE, labels::MEMBER);
            listed(to.named::<Pod>(), Some(&members)).await
        }
        Objects::GroupsAndPods => {
            let mut names = listed(to.named::<GetVpnGroup>(), None).await;
            names.extend(listed(to.named::<Pod>(), Some(labels::ROLE)).await);
            names
        }
        Objects::Namespaces => listed(Api::<Namespace>::all(to.client.clone()), None).await,
    }
}

async fn listed<K>(objects: Api<K>, selector: Option<&str>) -> Vec<String>
where
    K: Resource<DynamicType = ()> + Clone + std::fmt::Debug + serde::de::DeserializeOwned,
{
    let parameters = ListParams {
        label_selector: selector.map(str::to_owned),
        ..ListParams::default()
    };
    let found = objects.list_metadata(&parameters).await;
    let found = found.map(|found| found.items).unwrap_or_default();
    found.iter().map(ResourceExt::name_any).collect()
}
