//! Checks whether the `protect` command can enable encryption for the given namespaces. Does not
//! change the cluster.

use crds::link::find_overlap;
use crds::v1alpha1::{GetVpnGroupSpec, GroupMember, MemberPlacement, MigrationStep};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{LimitRange, Namespace, Pod, ResourceQuota};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::migration::plugin_policies::{NamespacePods, PluginPolicies, Selecting};
use operator_core::objects::labels;
use operator_core::pods::injection::find_quota_conflict;
use operator_core::pods::namespace_protection::webhooks::{ControlPlane, Webhooks};
use operator_core::pods::namespace_protection::{
    DEFAULT_GROUP_MEMBER_NAME, EMPTY_DIR_NOTE, GroupName, NamespaceProtection, default_placement,
    has_default_storage_class, has_dns_label_chars,
};
use operator_core::pods::network_policies::is_getvpn_policy;
use operator_core::resources::group_member::pods::pod_ip_addresses;
use operator_core::resources::group_member::pods::{is_finished, uses_host_network};

use super::connection::Connection;
use super::error::ClusterError;
use super::installation::{Installation, scan_plugin_policies};
use super::pod_networks::PodNetworks;
use super::preflight::is_version_below;

/// The component that encrypts a pod's traffic: a sidecar or the node agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Placement {
    /// Encrypt traffic in a sidecar container in each pod
    Sidecar,
    /// Encrypt traffic in the node agent on each node
    Node,
}

impl From<Placement> for MemberPlacement {
    fn from(placement: Placement) -> Self {
        match placement {
            Placement::Node => Self::Node,
            Placement::Sidecar => Self::Sidecar,
        }
    }
}

/// Whether members enforce NetworkPolicies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
pub enum PolicyMode {
    /// Apply the NetworkPolicies to the packets inside ESP
    Enforce,
    /// Leave the NetworkPolicies to the network, which sees only ESP
    Ignore,
}

/// What the user asks of `protect`.
pub struct ProtectRequest<'a> {
    pub namespaces: &'a [String],
    pub group: Option<GroupName>,
    pub placement: Option<Placement>,
    /// Changes a group's spec as the command's flags do.
    pub apply_flags: &'a dyn Fn(&mut GetVpnGroupSpec),
    pub is_rehearsal: bool,
    pub is_dry_run: bool,
}

/// Returns a namespace, or a usage error if it does not exist.
pub async fn get_namespace(connection: &Connection, name: &str) -> Result<Namespace, ClusterError> {
    let missing = || ClusterError::missing_namespace(name);
    if !has_dns_label_chars(name) {
        return Err(missing());
    }
    let found = Api::<Namespace>::all(connection.client.clone()).get_opt(name).await;
    found.map_err(ClusterError::wrap_api_error("read a namespace"))?.ok_or_else(missing)
}

/// Resolves the settings of the `protect` command: the group to join, and whether to use sidecars
/// or node agents. Fails with a usage error that lists every missing prerequisite.
pub async fn resolve_protect_settings(
    connection: &Connection,
    request: ProtectRequest<'_>,
) -> Result<NamespaceProtection, ClusterError> {
    let namespaces = request.namespaces;
    let placement = request.placement;
    let installation = Installation::find(connection).await?;
    let system = installation.namespaced.namespace.clone();
    let flags = installation.read_flags().await?.ok_or_else(|| {
        ClusterError::Usage(format!(
            "getvpn is not installed in namespace `{system}`; run `kubectl getvpn install` first, or use --operator-namespace"
        ))
    })?;
    let has_agents = flags.has_node_agents();
    let group = request.group.clone();
    let group = group.unwrap_or_else(|| GroupName::default_in(&system));
    let group_namespace = get_namespace(connection, &group.namespace).await?;
    let existing =
        connection.with_namespace(&group.namespace).namespaced_api().get_opt(&group.name).await;
    let existing = existing.map_err(ClusterError::wrap_api_error("read the group"))?;
    let mut plan = NamespaceProtection {
        has_pair_keys: existing.is_none() && flags.has_pair_keys(),
        group_namespaces: flags.group_namespaces(),
        existing,
        placement: placement.map_or(default_placement(has_agents), MemberPlacement::from),
        group,
        operator_namespace: system,
    };
    let mut problems = Vec::new();
    if plan.placement == MemberPlacement::Node && !has_agents {
        problems.push("no node agents are installed; set `nodeAgent.enabled=true` in the chart, or use --placement sidecar".to_owned());
    }
    if request.is_rehearsal && plan.existing.as_ref().is_some_and(|it| it.spec.migration.is_none())
    {
        problems.push(format!(
            "GetVpnGroup `{}` has no `spec.migration`, which a rehearsal needs",
            plan.group
        ));
    }
    let mut policies = scan_plugin_policies(connection).await?;
    // The operator checks what this user may not list.
    policies.unreadable.clear();
    let mut spec =
        plan.existing.as_ref().map_or(GetVpnGroupSpec::new(0), |group| group.spec.clone());
    (request.apply_flags)(&mut spec);
    for name in namespaces {
        let object = get_namespace(connection, name).await?;
        if labels::is_released(&object.metadata) {
            problems.push(format!(
                "namespace `{name}` was released by `unprotect --now`; run `kubectl getvpn unprotect namespace {name}` to finish that first."
            ));
            continue;
        }
        if request.is_dry_run {
            plan.allow_in_local_copy([&object.metadata]);
        }
        let members: Vec<GroupMember> =
            connection.with_namespace(name).list(None, "list GroupMembers").await?;
        problems.extend(plan.check_prerequisites(&object.metadata, &members));
        let encrypts = members
            .iter()
            .filter(|it| it.name_any() == DEFAULT_GROUP_MEMBER_NAME)
            .any(|it| it.migration().is_none_or(|it| it.step > MigrationStep::InboundOnly));
        if request.is_rehearsal && encrypts {
            problems.push(format!(
                "namespace `{name}` already encrypts, so there is nothing to rehearse"
            ));
        } else if !(request.is_rehearsal || encrypts) {
            let found = find_plugin_policies(connection, &policies, &object).await?;
            let announces = spec.flow_announcements.is_some();
            let remedy = if announces {
                "remove those rules"
            } else {
                "keep them in effect with --announce-flows"
            };
            problems.extend(found.without_ignored(&spec).describe_bypass(announces).map(|bypass| {
                format!("namespace `{name}`: {bypass}; {remedy}, or accept that for each with --ignore-plugin-policy")
            }));
        }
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
        return Err(ClusterError::Usage(format!("{}\nNothing was changed.", problems.join("\n"))));
    }
    if let Some(secret) =
        flags.image_pull_secret().filter(|_| plan.placement == MemberPlacement::Node)
    {
        warn_about_pull_secret(connection, secret).await;
    }
    Ok(plan)
}

/// Returns whether the cluster has a default StorageClass, and otherwise prints the consequence.
pub async fn check_storage_class(connection: &Connection) -> Result<bool, ClusterError> {
    let classes = Api::<StorageClass>::all(connection.client.clone());
    let classes = classes.list(&ListParams::default()).await;
    let classes = classes.map_err(ClusterError::wrap_api_error("list StorageClasses"))?;
    let has_class = has_default_storage_class(&classes.items);
    if !has_class {
        runtime::print_error!("note: {EMPTY_DIR_NOTE}");
    }
    Ok(has_class)
}

/// From Kubernetes 1.35, a pod needs credentials even for an image that its node already has.
async fn warn_about_pull_secret(connection: &Connection, secret: &str) {
    let version = connection.client.apiserver_version().await;
    if version.is_ok_and(|it| !is_version_below(&it.git_version, [1, 35])) {
        runtime::print_error!(
            "warning: new pods must be able to pull getvpn's image; copy the Secret `{secret}` into their namespaces, and add it to their service accounts"
        );
    }
}

/// Finds the `policies` that may select a pod of `namespace`.
pub async fn find_plugin_policies<'a>(
    connection: &Connection,
    policies: &'a PluginPolicies,
    namespace: &Namespace,
) -> Result<Selecting<'a>, ClusterError> {
    let name = &namespace.name_any();
    let listed = if policies.policies.is_empty() {
        Ok(Vec::new())
    } else {
        connection.with_namespace(name).list(None, "list pods").await
    };
    let pods: Vec<Pod> = match listed {
        Err(error) if error.is_forbidden() => Vec::new(),
        listed => listed?,
    };
    let pods = pods.iter().filter(|it| !is_finished(it) && !uses_host_network(it));
    let mut pod_networks = None;
    let mut has_network_policies = true;
    if policies.has_uniform_policies() {
        let namespaced = connection.with_namespace(name);
        pod_networks = PodNetworks::find(&namespaced).await.ok().map(|found| found.networks);
        let listed = namespaced.list::<NetworkPolicy>(None, "list NetworkPolicies").await;
        has_network_policies = !listed.is_ok_and(|listed| listed.iter().all(is_getvpn_policy));
    }
    let addresses: Vec<_> = pods.clone().flat_map(pod_ip_addresses).map(IpNet::from).collect();
    // The operator checks the addresses of all pods before it encrypts.
    let may_have_pods = |network: &IpNet| {
        find_overlap(pod_networks.as_ref().unwrap_or(&addresses), &[*network]).is_some()
    };
    Ok(policies.find_selecting(&NamespacePods {
        name,
        labels: Some(namespace.labels()),
        pods: pods.map(ResourceExt::labels).collect(),
        // The operator checks the policies about the group's hosts.
        peer_networks: Vec::new(),
        may_have_pods: &may_have_pods,
        has_network_policies,
    }))
}

pub async fn list_webhooks(connection: &Connection) -> Result<Webhooks, ClusterError> {
    let client = &connection.client;
    let all = ListParams::default();
    let wrap = || ClusterError::wrap_api_error("list admission webhooks");
    let mutating = Api::all(client.clone()).list(&all).await.map_err(wrap())?;
    let validating = Api::all(client.clone()).list(&all).await.map_err(wrap())?;
    Ok(Webhooks::new(mutating.items, validating.items))
}

/// Returns an error message for each webhook in `namespaces` that must admit getvpn's own pods.
async fn check_webhooks(
    connection: &Connection,
    plan: &NamespaceProtection,
    group_namespace: &Namespace,
    namespaces: &[String],
) -> Result<Vec<String>, ClusterError> {
    let webhooks = list_webhooks(connection).await?;
    let operator_namespace = get_namespace(connection, &plan.operator_namespace).await?;
    let control_plane = ControlPlane {
        operator_namespace: &operator_namespace.metadata,
        group_namespace: &group_namespace.metadata,
        group: &plan.group.name,
    };
    Ok(namespaces.iter().flat_map(|name| webhooks.find_cycles(name, control_plane)).collect())
}

/// Returns an error message if a ResourceQuota would reject pods once they have a sidecar.
async fn check_quotas(
    connection: &Connection,
    members: &[GroupMember],
) -> Result<Option<String>, ClusterError> {
    let quotas: Vec<ResourceQuota> = connection.list(None, "list ResourceQuotas").await?;
    let ranges: Vec<LimitRange> = connection.list(None, "list LimitRanges").await?;
    let member = members.iter().find(|member| member.spec.pod_selector.is_some());
    let resources = member.map(|member| member.spec.sidecar.resources.clone());
    Ok(find_quota_conflict(&resources.unwrap_or_default(), &quotas, &ranges))
}
