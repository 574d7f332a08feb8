//! What the configuration of a member says wherever it runs: in a pod, on a gateway, in a lab.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crds::member_config::{
    self, AuthenticationConfig, FlowEntry, GroupConfig, IdentityConfig, IdentityKind, IkeConfig,
    LocalBypass, MemberConfig, MetricsConfig, NetworkConfig,
};
use crds::pod as place;
use crds::services::Services;
use crds::v1alpha1::{
    ExternalKeyServers, FailureMode, Flow, GetVpnGroup, GroupMemberSpec, KeyProtocol,
    MulticastDelivery, Ordinal,
};

use crate::flow::{self, ValueError};
use crate::lists::distinct;
use crate::names;
use crate::policy::registration;

/// What a member of one group has to do with it in the place where it runs.
#[derive(Clone, Debug)]
pub struct Local {
    /// Where it registers, in the order of trying. `externalKeyServers` of the group go before this and the next.
    pub key_servers: Vec<SocketAddr>,
    /// Who may be a key server.
    pub key_server_identities: Vec<IdentityConfig>,
    pub authentication: AuthenticationConfig,
    /// Flows of the place that stay unencrypted; they come before those of the GroupMember.
    pub clear: Vec<Flow>,
    /// Addresses of the other members, where the place follows them.
    pub others: Option<Vec<IpAddr>>,
    /// Addresses of the key servers, where the place follows them.
    pub rekey_sources: Option<Vec<IpAddr>>,
}

/// What a member's configuration says of one group, wherever it runs.
/// Errors: A value of a resource that admission would have refused.
pub fn group_config(
    group: &GetVpnGroup,
    member: &GroupMemberSpec,
    local: Local,
) -> Result<GroupConfig, ValueError> {
    let spec = &group.spec;
    let mut bypass = local.clear;
    extend(&mut bypass, &member.bypass);
    let copies = spec.multicast_delivery == MulticastDelivery::HeadEndReplication;
    let source_specific = spec.rekey.is_source_specific();
    let mut config = GroupConfig {
        group_id: u32::try_from(spec.group_id).unwrap_or(u32::MAX),
        protocol: KeyProtocol::GIkev2,
        group_address: None,
        key_servers: local.key_servers,
        identity: None,
        key_server_identities: local.key_server_identities,
        authentication: local.authentication,
        proposals: Some(registration::proposals(&spec.registration)),
        nat_traversal: member.nat_traversal,
        bypass: entries(&bypass)?,
        direction: member.direction,
        multicast_receivers: local.others.filter(|_| copies),
        rekey_sources: local
            .rekey_sources
            .filter(|_| source_specific)
            .unwrap_or_default(),
    };
    if let Some(external) = &spec.external_key_servers {
        let name = |name: &String| IdentityConfig {
            kind: IdentityKind::Fqdn,
            value: name.clone(),
        };
        config.protocol = external.protocol;
        config.key_servers = external_key_servers(external, member);
        config.key_server_identities = external.hostnames.iter().map(name).collect();
        let address = external.group_address.as_ref();
        config.group_address = address.and_then(|address| address.parse().ok());
        config
            .proposals
            .take_if(|_| external.protocol == KeyProtocol::Gdoi);
    }
    Ok(config)
}

/// Where `member` registers, in its own order as far as it has one.
pub fn external_key_servers(
    external: &ExternalKeyServers,
    member: &GroupMemberSpec,
) -> Vec<SocketAddr> {
    let mut numbered: Vec<_> = (0..).map(Ordinal).zip(&external.addresses).collect();
    let place = |ordinal: &Ordinal| member.key_server_order.iter().position(|it| it == ordinal);
    numbered.sort_by_key(|(ordinal, _)| place(ordinal).unwrap_or(usize::MAX));
    // The API server has checked both.
    let at = |address: &str| {
        Some(SocketAddr::new(
            address.parse().ok()?,
            external.port.try_into().ok()?,
        ))
    };
    numbered.iter().filter_map(|(_, it)| at(it)).collect()
}

/// A member's configuration as far as its GroupMembers decide, wherever it runs: the rest is as by default.
pub(super) fn member_config(
    name: &str,
    identity: IdentityConfig,
    members: &[&GroupMemberSpec],
    groups: Vec<GroupConfig>,
) -> MemberConfig {
    let interfaces = members.iter().flat_map(|member| &member.interfaces);
    let sidecars = members.iter().map(|member| &member.sidecar);
    let mtu = sidecars.clone().map(|sidecar| sidecar.mtu_bytes).max();
    let queues = sidecars.map(|sidecar| sidecar.packet_queues).max();
    // The API server keeps both in their ranges.
    let mtu = mtu.and_then(|mtu| u16::try_from(mtu).ok());
    let queues = queues.and_then(|queues| u8::try_from(queues).ok());
    MemberConfig {
        name: name.to_owned(),
        interfaces: distinct(interfaces.cloned()),
        // The GroupMembers of a member agree in it.
        local_interface: members
            .iter()
            .find_map(|member| member.local_interface.clone()),
        tun_device: member_config::default_tun_device(),
        control_socket: None,
        metrics: None,
        identity,
        mtu_bytes: mtu.unwrap_or(0),
        packet_queues: queues.unwrap_or(1),
        failure_mode: if is_closed(members) {
            FailureMode::FailClosed
        } else {
            FailureMode::FailOpen
        },
        allow_clear: Vec::new(),
        local_bypass: LocalBypass::Include,
        ike: IkeConfig::default(),
        network: NetworkConfig::default(),
        services: Services::default(),
        network_policies: None,
        groups,
    }
}

/// The configuration of a member outside of pods. `transit` are flows of the place: like those of `allowClear`, they pass
/// before registration also where a GroupMember has `localBypass: Exclude`.
/// Errors: A value of a resource that admission would have refused.
pub fn host_config(
    name: &str,
    identity: IdentityConfig,
    members: &[&GroupMemberSpec],
    transit: &[Flow],
    groups: Vec<GroupConfig>,
) -> Result<MemberConfig, ValueError> {
    let closed = members
        .iter()
        .filter_map(|member| member.fail_closed.as_ref());
    let allowed = closed.clone().flat_map(|closed| &closed.allow_clear);
    let mut allow_clear: Vec<Flow> = allowed.cloned().collect();
    let mut local_bypass = LocalBypass::Include;
    if closed
        .into_iter()
        .any(|closed| closed.local_bypass == LocalBypass::Exclude)
    {
        allow_clear.extend_from_slice(transit);
        local_bypass = LocalBypass::Exclude;
    }
    Ok(MemberConfig {
        metrics: Some(MetricsConfig {
            listen: (Ipv4Addr::LOCALHOST, place::METRICS_PORT).into(),
        }),
        allow_clear: entries(&allow_clear)?,
        local_bypass,
        ..member_config(name, identity, members, groups)
    })
}

pub(super) fn is_closed(members: &[&GroupMemberSpec]) -> bool {
    let mut members = members.iter();
    members.all(|member| member.failure_mode == FailureMode::FailClosed)
}

/// The member by its domain name.
pub(super) fn host_name(name: &str, namespace: &str) -> IdentityConfig {
    IdentityConfig {
        kind: IdentityKind::Fqdn,
        value: place::identity(name, namespace),
    }
}

/// How the member called `name` in `namespace` names itself to the key servers of `group`: by the subject of its certificate
/// if the group wants that, else by its domain name.
pub fn identity(group: &GetVpnGroup, name: &str, namespace: &str) -> IdentityConfig {
    if !group.spec.goes_by_subject() {
        return host_name(name, namespace);
    }
    let own_name = place::identity(name, namespace);
    let namespace = group.metadata.namespace.as_deref().unwrap_or(namespace);
    IdentityConfig {
        kind: IdentityKind::DistinguishedName,
        value: names::member_subject(&own_name, namespace, group_name(group)),
    }
}

/// How the key servers of the set of `host` name themselves.
pub fn key_server_identity(host: &str, namespace: &str) -> IdentityConfig {
    IdentityConfig {
        kind: IdentityKind::Fqdn,
        value: place::key_server_identity(&names::key_servers(host), namespace),
    }
}

pub(super) fn group_name(group: &GetVpnGroup) -> &str {
    group.metadata.name.as_deref().unwrap_or_default()
}

/// Adds the flows that are not there yet.
pub(super) fn extend(flows: &mut Vec<Flow>, more: &[Flow]) {
    for flow in more {
        if !flows.contains(flow) {
            flows.push(flow.clone());
        }
    }
}

/// The flows as entries of `bypass` or `allowClear`.
/// Errors: A value that admission would have refused.
pub(super) fn entries(flows: &[Flow]) -> Result<Vec<FlowEntry>, ValueError> {
    flows.iter().map(flow::entry).collect()
}
