//! Builds the parts of a member's configuration that are common to pods, gateways and test labs.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crds::member_config::{
    self, AuthenticationConfig, FlowEntry, GroupConfig, IdentityConfig, IdentityKind, IkeConfig,
    LocalBypass, MemberConfig, MetricsConfig, NetworkConfig,
};
use crds::pod as pod_layout;
use crds::services::Services;
use crds::v1alpha1::{
    ExternalKeyServers, FailureMode, Flow, GetVpnGroup, GroupMemberSpec, KeyProtocol,
    KeyServerSelection, KeyServers, MulticastDelivery, Ordinal,
};

use crate::objects::list_utils::sorted_unique;
use crate::objects::{fingerprint, names};
use crate::resources::flow::{self, FlowParseError};
use crate::resources::policy::registration;

/// Puts key servers, given with their ordinals, in the order in which the member `name` tries them.
pub fn order_key_servers<T>(
    servers: impl Iterator<Item = (usize, T)>,
    group: Option<&KeyServers>,
    member: &GroupMemberSpec,
    name: &impl serde::Serialize,
) -> Vec<T> {
    let default = group.filter(|_| member.key_server_order.is_empty());
    let order = default.map_or(&member.key_server_order, |it| &it.registration.default_order);
    let mut servers: Vec<_> = servers.collect();
    servers.sort_by_key(|(ordinal, _)| {
        let rank = order.iter().position(|it| it.0.try_into() == Ok(*ordinal));
        (rank.unwrap_or(usize::MAX), *ordinal)
    });
    if default.is_some_and(|it| it.registration.selection == KeyServerSelection::Spread) {
        let first = fingerprint::hash_u64(name) % servers.len().max(1) as u64;
        servers.rotate_left(usize::try_from(first).unwrap_or(0));
    }
    servers.into_iter().map(|(_, server)| server).collect()
}

/// A member's per-group settings that differ between pods, gateways and test labs.
#[derive(Clone, Debug)]
pub struct LocalGroupSettings {
    /// Key server addresses, in order of preference. This field and `key_server_identities` are
    /// ignored if the group has `externalKeyServers`.
    pub key_servers: Vec<SocketAddr>,
    /// The identities that the member accepts from key servers.
    pub key_server_identities: Vec<IdentityConfig>,
    pub authentication: AuthenticationConfig,
    /// Environment-specific flows that stay unencrypted. They precede the GroupMember's `bypass`
    /// flows.
    pub plaintext_flows: Vec<Flow>,
    /// Addresses of the other group members, for head-end replication of multicast. `None` if
    /// unknown.
    pub peer_addresses: Option<Vec<IpAddr>>,
    /// Source addresses of multicast rekeys, which are the key servers' addresses. `None` if
    /// unknown.
    pub rekey_sources: Option<Vec<IpAddr>>,
}

/// Builds one entry of the `groups` list in a member's configuration.
///
/// # Errors
/// Fails on an invalid CIDR or port range. In a cluster, the API server rejects such values.
pub fn build_group_config(
    group: &GetVpnGroup,
    member: &GroupMemberSpec,
    local: LocalGroupSettings,
) -> Result<GroupConfig, FlowParseError> {
    let spec = &group.spec;
    let mut bypass = local.plaintext_flows;
    extend_unique(&mut bypass, &member.bypass);
    let head_end_replication = spec.multicast_delivery == MulticastDelivery::HeadEndReplication;
    let source_specific = spec.rekey.is_source_specific();
    let mut config = GroupConfig {
        group_id: u32::try_from(spec.group_id).unwrap_or(u32::MAX),
        protocol: KeyProtocol::GIkev2,
        group_address: None,
        key_servers: local.key_servers,
        key_server_names: Vec::new(),
        identity: None,
        key_server_identities: local.key_server_identities,
        authentication: local.authentication,
        proposals: Some(registration::format_ike_proposals(&spec.registration)),
        nat_traversal: member.nat_traversal,
        bypass: to_config_entries(&bypass)?,
        direction: member.direction,
        multicast_receivers: local.peer_addresses.filter(|_| head_end_replication),
        replicates_to_roster: false,
        rekey_sources: local.rekey_sources.filter(|_| source_specific).unwrap_or_default(),
        scope: None,
    };
    if let Some(external) = &spec.external_key_servers {
        let name = |name: &String| IdentityConfig { kind: IdentityKind::Fqdn, value: name.clone() };
        config.protocol = external.protocol;
        config.key_servers = external_key_servers(external, member);
        config.key_server_identities = external.hostnames.iter().map(name).collect();
        let address = external.group_address.as_ref();
        config.group_address = address.and_then(|address| address.parse().ok());
        config.proposals.take_if(|_| external.protocol == KeyProtocol::Gdoi);
    }
    Ok(config)
}

/// Returns the addresses of the external key servers, sorted by the member's `keyServerOrder` if
/// set.
pub fn external_key_servers(
    external: &ExternalKeyServers,
    member: &GroupMemberSpec,
) -> Vec<SocketAddr> {
    let mut numbered: Vec<_> = (0..).map(Ordinal).zip(&external.addresses).collect();
    let rank = |ordinal: &Ordinal| member.key_server_order.iter().position(|it| it == ordinal);
    numbered.sort_by_key(|(ordinal, _)| rank(ordinal).unwrap_or(usize::MAX));
    // Ignore parse errors, because the API server has already validated the addresses and the port.
    let socket_address = |address: &str| {
        Some(SocketAddr::new(address.parse().ok()?, external.port.try_into().ok()?))
    };
    numbered.iter().filter_map(|(_, it)| socket_address(it)).collect()
}

/// Builds a member's configuration from its GroupMembers, with defaults for all
/// environment-specific fields.
pub(super) fn build_base_member_config(
    name: &str,
    identity: IdentityConfig,
    members: &[&GroupMemberSpec],
    groups: Vec<GroupConfig>,
) -> MemberConfig {
    let interfaces = members.iter().flat_map(|member| &member.interfaces);
    let sidecars = members.iter().map(|member| &member.sidecar);
    let mtu = sidecars.clone().map(|sidecar| sidecar.mtu_bytes).max();
    let queues = sidecars.map(|sidecar| sidecar.packet_queues).max();
    // Ignore conversion errors, because the API server has already range-checked the MTU and the
    // queue count.
    let mtu = mtu.and_then(|mtu| u16::try_from(mtu).ok());
    let queues = queues.and_then(|queues| u8::try_from(queues).ok());
    MemberConfig {
        name: name.to_owned(),
        interfaces: sorted_unique(interfaces.cloned()),
        // Use the first `localInterface`. All GroupMembers of one member must agree on this
        // setting.
        local_interface: members.iter().find_map(|member| member.local_interface.clone()),
        tun_device: member_config::default_tun_device(),
        control_socket: None,
        metrics: None,
        identity,
        mtu_bytes: mtu.unwrap_or(0),
        packet_queues: queues.unwrap_or(1),
        failure_mode: if are_all_fail_closed(members) {
            FailureMode::FailClosed
        } else {
            FailureMode::FailOpen
        },
        allow_clear: Vec::new(),
        presets: Vec::new(),
        local_bypass: LocalBypass::Include,
        ike: IkeConfig::default(),
        network: NetworkConfig::default(),
        services: Services::default(),
        network_policies: None,
        groups,
    }
}

/// Builds the configuration for a gateway, VM or other member that is not a pod.
///
/// `transit` is the registration traffic that a gateway forwards for other members. It passes
/// unencrypted before the gateway itself has registered, even with `localBypass: Exclude`.
///
/// # Errors
/// Fails on an invalid CIDR or port range. In a cluster, the API server rejects such values.
pub fn build_host_config(
    name: &str,
    identity: IdentityConfig,
    members: &[&GroupMemberSpec],
    transit: &[Flow],
    groups: Vec<GroupConfig>,
) -> Result<MemberConfig, FlowParseError> {
    let fail_closed = members.iter().filter_map(|member| member.fail_closed.as_ref());
    let allowed = fail_closed.clone().flat_map(|fail_closed| &fail_closed.allow_clear);
    let mut allow_clear: Vec<Flow> = allowed.cloned().collect();
    let presets = fail_closed.clone().flat_map(|it| &it.presets);
    let presets = sorted_unique(presets.filter_map(|it| it.for_host()));
    let mut local_bypass = LocalBypass::Include;
    if fail_closed.into_iter().any(|fail_closed| fail_closed.local_bypass == LocalBypass::Exclude) {
        allow_clear.extend_from_slice(transit);
        local_bypass = LocalBypass::Exclude;
    }
    Ok(MemberConfig {
        metrics: Some(MetricsConfig {
            listen: (Ipv4Addr::LOCALHOST, pod_layout::METRICS_PORT).into(),
        }),
        allow_clear: to_config_entries(&allow_clear)?,
        presets,
        local_bypass,
        ..build_base_member_config(name, identity, members, groups)
    })
}

pub(super) fn are_all_fail_closed(members: &[&GroupMemberSpec]) -> bool {
    let mut members = members.iter();
    members.all(|member| member.failure_mode == FailureMode::FailClosed)
}

/// Returns the member's FQDN identity.
pub(super) fn fqdn_identity(name: &str, namespace: &str) -> IdentityConfig {
    IdentityConfig { kind: IdentityKind::Fqdn, value: pod_layout::identity(name, namespace) }
}

/// Returns a member's IKE identity for `group`. This is the member's certificate subject if the
/// group uses subject identities, and otherwise the member's FQDN.
pub fn member_ike_identity(group: &GetVpnGroup, name: &str, namespace: &str) -> IdentityConfig {
    if !group.spec.uses_subject_identity() {
        return fqdn_identity(name, namespace);
    }
    let own_name = pod_layout::identity(name, namespace);
    let namespace = group.metadata.namespace.as_deref().unwrap_or(namespace);
    IdentityConfig {
        kind: IdentityKind::DistinguishedName,
        value: names::member_subject(&own_name, namespace, group_name(group)),
    }
}

/// Returns the IKE identity of a set of key servers. `host` is the name of the group that owns
/// them.
pub fn key_server_identity(host: &str, namespace: &str) -> IdentityConfig {
    IdentityConfig {
        kind: IdentityKind::Fqdn,
        value: pod_layout::key_server_identity(&names::key_server_set_name(host), namespace),
    }
}

pub(super) fn group_name(group: &GetVpnGroup) -> &str {
    group.metadata.name.as_deref().unwrap_or_default()
}

/// Appends `more` to `flows`, skipping duplicates.
pub(super) fn extend_unique(flows: &mut Vec<Flow>, more: &[Flow]) {
    for flow in more {
        if !flows.contains(flow) {
            flows.push(flow.clone());
        }
    }
}

/// Converts `flows` to `bypass` or `allowClear` entries.
///
/// # Errors
/// Fails on an invalid CIDR or port range. In a cluster, the API server rejects such values.
pub(super) fn to_config_entries(flows: &[Flow]) -> Result<Vec<FlowEntry>, FlowParseError> {
    flows.iter().map(flow::to_config_entry).collect()
}
