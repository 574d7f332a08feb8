//! Checks whether the `protect` command can enable encryption for the given namespaces. Does not
//! change the cluster.

use crds::v1alpha1::{GroupMember, MemberPlacement};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{LimitRange, Namespace, ResourceQuota};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::injection::find_quota_conflict;
use operator_core::namespace_protection::webhooks::{ControlPlane, RequiredWebhooks};
use operator_core::namespace_protection::{
    DEFAULT_GROUP_NAME, GroupName, NamespaceProtection, check_default_storage_class,
    default_placement, has_dns_label_chars,
};

use super::connection::Connection;
use super::error::ClusterError;

const OPERATOR_LABEL_SELECTOR: &str = "app.kubernetes.io/name=getvpn";
const OPERATOR_DEPLOYMENT: &str = "getvpn-operator";

/// The component that encrypts a pod's traffic: a sidecar or the node agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Placement {
    /// Encrypt traffic in a sidecar container in each pod
    Sidecar,
    /// Encrypt traffic in the node agent on each node
    Node,
}

/// Returns a namespace, or a usage error if it does not exist.
pub async fn get_namespace(connection: &Connection, name: &str) -> Result<Namespace, ClusterError> {
    let missing = || {
        ClusterError::Usage(format!(
            "there is no namespace `{}`; create it first",
            name.escape_debug()
        ))
    };
    if !has_dns_label_chars(name) {
        return Err(missing());
    }
    let found = Api::<Namespace>::all(connection.client.clone())
        .get_opt(name)
        .await;
    found
        .map_err(ClusterError::wrap_api_error("read a namespace"))?
        .ok_or_else(missing)
}

/// Resolves the settings of the `protect` command: the group to join, and whether to use sidecars
/// or node agents. Fails with a usage error that lists every missing prerequisite.
pub async fn resolve_protect_settings(
    connection: &Connection,
    namespaces: &[String],
    group: Option<GroupName>,
    placement: Option<Placement>,
) -> Result<NamespaceProtection, ClusterError> {
    let operators: Vec<Deployment> = connection
        .with_all_namespaces()
        .list(Some(OPERATOR_LABEL_SELECTOR), "find the operator")
        .await?;
    let operator = operators
        .iter()
        .find(|it| it.name_any() == OPERATOR_DEPLOYMENT)
        .ok_or_else(|| {
            ClusterError::Usage(
                "getvpn is not installed in this cluster; install its Helm chart first".to_owned(),
            )
        })?;
    let pods = operator.spec.iter().flat_map(|it| &it.template.spec);
    let mut flags = pods
        .flat_map(|it| &it.containers)
        .flat_map(|it| &it.args)
        .flatten();
    let has_agents = flags.any(|it| it == "--node-agents=enabled");
    let system = operator.namespace().unwrap_or_default();
    let group = group.unwrap_or_else(|| GroupName {
        namespace: system.clone(),
        name: DEFAULT_GROUP_NAME.to_owned(),
    });
    let group_namespace = get_namespace(connection, &group.namespace).await?;
    let existing = connection
        .with_namespace(&group.namespace)
        .namespaced_api()
        .get_opt(&group.name)
        .await;
    let plan = NamespaceProtection {
        existing: existing.map_err(ClusterError::wrap_api_error("read the group"))?,
        placement: match placement {
            Some(Placement::Node) => MemberPlacement::Node,
            Some(Placement::Sidecar) => MemberPlacement::Sidecar,
            None => default_placement(has_agents),
        },
        group,
        operator_namespace: system,
    };
    let mut problems = Vec::new();
    if plan.placement == MemberPlacement::Node && !has_agents {
        problems.push("no node agents are installed; set `nodeAgent.enabled=true` in the chart, or use --placement sidecar".to_owned());
    }
    if plan.existing.is_none() {
        let classes = Api::<StorageClass>::all(connection.client.clone());
        let classes = classes.list(&ListParams::default()).await;
        problems.extend(check_default_storage_class(
            &classes
                .map_err(ClusterError::wrap_api_error("list StorageClasses"))?
                .items,
        ));
    }
    for name in namespaces {
        let object = get_namespace(connection, name).await?;
        let members: Vec<GroupMember> = connection
            .with_namespace(name)
            .list(None, "list GroupMembers")
            .await?;
        problems.extend(plan.check_prerequisites(&object.metadata, &members));
        if plan.placement == MemberPlacement::Sidecar {
            let conflict = match check_quotas(&connection.with_namespace(name), &members).await {
                Err(error) if error.is_forbidden() => None,
                result => result?,
            };
            problems.extend(conflict.map(|conflict| format!("namespace `{name}`: {conflict}")));
        }
    }
    match check_webhooks(connection, &plan, &group_namespace, namespaces).await {
        Err(error) if error.is_forbidden() => {}
        result => problems.extend(result?),
    }
    if !problems.is_empty() {
        return Err(ClusterError::Usage(format!(
            "{}\nNothing was changed.",
            problems.join("\n")
        )));
    }
    Ok(plan)
}

/// Returns an error message for each webhook in `namespaces` that must admit getvpn's own pods.
async fn check_webhooks(
    connection: &Connection,
    plan: &NamespaceProtection,
    group_namespace: &Namespace,
    namespaces: &[String],
) -> Result<Vec<String>, ClusterError> {
    let (client, all) = (&connection.client, ListParams::default());
    let wrap = || ClusterError::wrap_api_error("list admission webhooks");
    let mutating = Api::all(client.clone()).list(&all).await.map_err(wrap())?;
    let validating = Api::all(client.clone()).list(&all).await.map_err(wrap())?;
    let webhooks = RequiredWebhooks::new(mutating.items, validating.items);
    let operator_namespace = get_namespace(connection, &plan.operator_namespace).await?;
    let control_plane = ControlPlane {
        operator_namespace: &operator_namespace.metadata,
        group_namespace: &group_namespace.metadata,
        group: &plan.group.name,
    };
    Ok((namespaces.iter())
        .flat_map(|name| webhooks.find_cycles(name, control_plane))
        .collect())
}

/// Returns an error message if a ResourceQuota would reject pods once they have a sidecar.
async fn check_quotas(
    connection: &Connection,
    members: &[GroupMember],
) -> Result<Option<String>, ClusterError> {
    let quotas: Vec<ResourceQuota> = connection.list(None, "list ResourceQuotas").await?;
    let ranges: Vec<LimitRange> = connection.list(None, "list LimitRanges").await?;
    let member = members
        .iter()
        .find(|member| member.spec.pod_selector.is_some());
    let resources = member.map(|member| member.spec.sidecar.resources.clone());
    Ok(find_quota_conflict(
        &resources.unwrap_or_default(),
        &quotas,
        &ranges,
    ))
}
