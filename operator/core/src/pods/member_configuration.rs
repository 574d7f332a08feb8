//! Builds a member pod's configuration from Kubernetes objects. Members outside Kubernetes use the
//! same format.
//!
//! A GroupMember's `failClosed.presets` can exempt three kinds of traffic from encryption:
//!
//! * kubelet probes from the pod's node to the declared ports
//! * DNS to port 53 of the name servers
//! * traffic to the API server
//!
//! These exemptions apply before and after registration. Other traffic stays unencrypted only if a
//! GroupMember or the group allows it.

mod common;
pub mod links;

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crds::enrolment::{GroupOrigin, WatchResponse};
use crds::identity::CertificateFiles;
use crds::member_config::{
    AuthenticationConfig, GroupConfig, IkeConfig, LocalBypass, MemberConfig, MetricsConfig,
};
use crds::pod as pod_layout;
use crds::services::Services;
use crds::v1alpha1::{
    AuthenticationMode, Flow, GetVpnGroup, GroupMember, GroupMemberSpec, KeyProtocol, LinkStatus,
    Preset,
};

use crate::link;
use crate::objects::fingerprint;
use crate::objects::list_utils::sorted_unique;
use crate::pods::presets::{
    MemberEnvironment, expand_all_presets, expand_preset, flows_allowed_before_registration,
    registration_service_port,
};
use crate::resources::flow::FlowParseError;
use crate::resources::group_member::warnings::allows_kubelet_probes;
use crate::resources::group_sharing::GroupKey;
pub use common::{
    LocalGroupSettings, build_group_config, build_host_config, external_key_servers,
    key_server_identity, member_ike_identity, order_key_servers,
};
use common::{
    are_all_fail_closed, build_base_member_config, extend_unique, fqdn_identity, group_name,
    to_config_entries,
};
use links::MAX_KEY_SERVERS;

#[derive(Clone, Copy, Debug)]
pub struct PodIdentity<'a> {
    pub name: &'a str,
    pub namespace: &'a str,
    /// The pod's IP addresses, with the primary address first.
    pub addresses: &'a [IpAddr],
}

/// A key server pod that has an IP address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyServerPod {
    /// The pod's StatefulSet ordinal.
    pub ordinal: usize,
    pub addresses: Vec<IpAddr>,
}

/// A pod's membership in one group.
#[derive(Clone, Debug)]
pub struct Membership<'a> {
    /// The GroupMember, with `bypassPods` resolved to addresses.
    pub member: Cow<'a, GroupMember>,
    pub group: &'a GetVpnGroup,
    /// The group that owns the key servers: `group` itself, or the group that `keyServersFrom`
    /// references.
    pub host: &'a GetVpnGroup,
    /// The group's key server pods, excluding pods without an IP address.
    pub key_servers: Vec<KeyServerPod>,
    /// Addresses of the key servers' registration Service.
    pub service_addresses: Vec<IpAddr>,
    /// Addresses of all member pods of `group`. May include this pod's addresses.
    /// `None` if the member takes them from the roster.
    pub receivers: Option<Vec<IpAddr>>,
    /// The links of `group` that the member takes part in.
    pub links: Vec<&'a LinkStatus>,
}

/// The reason why a member's configuration cannot be built yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigNotReadyError {
    /// The group has no key server that the member could register with.
    #[error("no key server of group `{0}` has an address yet; the member will retry")]
    NoKeyServers(String),
    #[error("the pod has no address yet; the member will retry")]
    NoAddress,
    /// A custom resource has an invalid CIDR or port range that the API server should have
    /// rejected.
    #[error(transparent)]
    Value(#[from] FlowParseError),
}

/// Builds a member pod's configuration. The response also carries a revision, which is a hash of
/// the content.
pub fn build_pod_config(
    pod: PodIdentity<'_>,
    memberships: &[Membership<'_>],
    environment: &MemberEnvironment,
    services: &Services,
) -> Result<WatchResponse, ConfigNotReadyError> {
    let primary = pod.addresses.first().ok_or(ConfigNotReadyError::NoAddress)?;
    let specs: Vec<&GroupMemberSpec> =
        memberships.iter().map(|membership| &membership.member.spec).collect();
    let sidecar_probes = build_sidecar_probe_flows(memberships, environment);
    let mut plaintext_flows = Vec::new();
    if are_all_fail_closed(&specs) {
        extend_unique(&mut plaintext_flows, &sidecar_probes);
        for membership in memberships {
            extend_unique(
                &mut plaintext_flows,
                &flows_allowed_before_registration(&membership.member, environment),
            );
        }
    }
    // Add the pod's encryption exemptions to the first group only. The member merges the `bypass`
    // lists of all groups, so one copy is enough.
    let mut pod_flows = sidecar_probes;
    for membership in memberships {
        extend_unique(&mut pod_flows, &expand_all_presets(&membership.member, environment));
    }
    // NodePort traffic arrives unencrypted from node addresses, just like kubelet probes. Allow it
    // only if every GroupMember accepts plaintext from nodes (the `KubeletProbes` preset).
    if memberships.iter().all(|it| allows_kubelet_probes(&it.member)) {
        extend_unique(&mut pod_flows, &environment.node_port_flows);
    }
    let mut groups = memberships
        .iter()
        .map(|membership| {
            build_pod_group_config(pod, primary, membership, std::mem::take(&mut pod_flows))
        })
        .collect::<Result<Vec<_>, ConfigNotReadyError>>()?;
    let host_name = fqdn_identity(pod.name, pod.namespace);
    // Use the certificate subject as the member's default IKE identity if any group identifies
    // members by subject.
    let by_subject =
        memberships.iter().find(|membership| membership.group.spec.uses_subject_identity());
    let identity = by_subject.map_or_else(
        || host_name.clone(),
        |membership| member_ike_identity(membership.group, pod.name, pod.namespace),
    );
    if identity != host_name {
        // This member's default IKE identity is its certificate subject, which works only with
        // certificate authentication. Use the FQDN instead in groups that use a pre-shared key.
        for (group, membership) in groups.iter_mut().zip(memberships) {
            let uses_psk =
                membership.group.spec.authentication.mode == AuthenticationMode::PreSharedKey;
            if uses_psk && group.protocol == KeyProtocol::GIkev2 {
                group.identity = Some(host_name.clone());
            }
        }
    }
    let member = (pod.name, pod.namespace, *primary);
    for membership in memberships {
        groups.extend(links::build_configs(member, membership.group, &membership.links));
    }
    let unspecified = match primary {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let socket = format!("{}/{}", pod_layout::STATE_DIRECTORY, pod_layout::CONTROL_SOCKET_FILE);
    let is_external = |it: &Membership<'_>| it.group.spec.external_key_servers.is_some();
    let document = MemberConfig {
        tun_device: pod_layout::TUN_NAME.to_owned(),
        control_socket: Some(socket.into()),
        metrics: Some(MetricsConfig {
            listen: SocketAddr::new(unspecified, pod_layout::METRICS_PORT),
        }),
        allow_clear: to_config_entries(&plaintext_flows)?,
        // `allow_clear` already contains the `bypass` flows of each GroupMember that has
        // `localBypass: Include`. Use `Exclude`, so that the member does not also add `bypass`
        // flows itself.
        local_bypass: LocalBypass::Exclude,
        ike: IkeConfig {
            port: if memberships.iter().any(is_external) {
                pod_layout::STANDARD_IKE_PORT
            } else {
                pod_layout::IKE_PORT
            },
        },
        services: services.clone(),
        network_policies: environment.network_policies.clone(),
        ..build_base_member_config(pod_layout::MEMBER_NAME, identity, &specs, groups)
    };
    Ok(build_response(&document, memberships))
}

/// Builds the configuration of a gateway or VM that has joined.
pub fn build_joined_host_config(
    host: PodIdentity<'_>,
    membership: &Membership<'_>,
) -> Result<WatchResponse, ConfigNotReadyError> {
    let primary = host.addresses.first().ok_or(ConfigNotReadyError::NoAddress)?;
    let environment = MemberEnvironment {
        key_servers: key_servers_by_preference(host, primary, membership)?,
        ..MemberEnvironment::default()
    };
    let spec = &membership.member.spec;
    let transit = expand_all_presets(&membership.member, &environment);
    let mut group = build_pod_group_config(host, primary, membership, transit.clone())?;
    // On the NAT traversal port, keepalives hold the path for rekeys open.
    for server in &mut group.key_servers {
        server.set_port(registration_service_port(server.port(), spec.nat_traversal));
    }
    let identity = member_ike_identity(membership.group, host.name, host.namespace);
    let member = (host.name, host.namespace, *primary);
    let links = links::build_configs(member, membership.group, &membership.links);
    let document = build_host_config(
        crds::host::MEMBER_NAME,
        identity,
        &[spec],
        &transit,
        [vec![group], links].concat(),
    )?;
    Ok(build_response(&document, std::slice::from_ref(membership)))
}

fn build_response(document: &MemberConfig, memberships: &[Membership<'_>]) -> WatchResponse {
    let document = serde_json::to_value(document).expect("the configuration has only string keys");
    let origins = memberships.iter().filter_map(|membership| {
        let uid_of = |group: &GetVpnGroup| group.metadata.uid.clone();
        let mut origin = vec![uid_of(membership.group), uid_of(membership.host)];
        // A member must discard its saved group state when the key servers lose their Raft state.
        // The member does so whenever the `origin` hash changes, so include the number of state
        // losses in the hash. Omit a count of zero, so that the hash stays the same as in older
        // operator versions.
        let key_servers = membership.host.status.as_ref();
        let key_servers = key_servers.and_then(|status| status.key_servers.as_ref());
        let lost = key_servers.map_or(0, |key_servers| key_servers.formations_lost);
        origin.extend((lost > 0).then(|| Some(lost.to_string())));
        Some(GroupOrigin {
            group_id: u32::try_from(membership.group.spec.group_id).ok()?,
            origin: fingerprint::hash_hex(&origin),
        })
    });
    let links = memberships.iter().flat_map(|membership| &membership.links);
    let links = links.filter_map(|link| {
        Some(GroupOrigin::new(link::group_id(link), &link.key_servers.as_ref()?.origin))
    });
    let origins: Vec<GroupOrigin> = origins.chain(links).collect();
    WatchResponse {
        revision: format!(
            "{}.{}",
            fingerprint::hash_hex(&document),
            fingerprint::hash_hex(&origins)
        ),
        configuration: document,
        origins,
        feed: None,
    }
}

/// Builds the flows that exempt the sidecar's own readiness probe from encryption.
///
/// The `KubeletProbes` preset exempts all probes, so the result is empty if that preset is set.
/// However, a user can remove the preset while the pod runs. A running pod's probes are immutable,
/// so the kubelet keeps sending the HTTP probe. Without these flows, the probe would fail and the
/// pod would never become ready again.
fn build_sidecar_probe_flows(
    memberships: &[Membership<'_>],
    environment: &MemberEnvironment,
) -> Vec<Flow> {
    if memberships.iter().any(|it| allows_kubelet_probes(&it.member)) {
        return Vec::new();
    }
    let mut sidecar = environment.clone();
    sidecar.probe_ports.retain(|port| *port == pod_layout::METRICS_PORT);
    expand_preset(Preset::KubeletProbes, &sidecar)
}

fn build_pod_group_config(
    pod: PodIdentity<'_>,
    primary: &IpAddr,
    membership: &Membership<'_>,
    presets: Vec<Flow>,
) -> Result<GroupConfig, ConfigNotReadyError> {
    let key = GroupKey::from_group(membership.group);
    let namespace = membership.group.metadata.namespace.as_deref();
    let namespace = namespace.unwrap_or(pod.namespace);
    let name = GroupKey { namespace, ..key }.credentials_directory_name(pod.namespace);
    let authentication = match membership.group.spec.authentication.mode {
        AuthenticationMode::PreSharedKey => AuthenticationConfig::pre_shared_key(format!(
            "{}/{name}/{}",
            pod_layout::PRE_SHARED_KEY_DIRECTORY,
            pod_layout::PRE_SHARED_KEY_ENTRY
        )),
        AuthenticationMode::Certificate => AuthenticationConfig::certificate(CertificateFiles {
            chain_file: format!("{name}/{}", pod_layout::CHAIN_FILE).into(),
            key_file: pod_layout::KEY_FILE.into(),
            trust_file: format!("{name}/{}", pod_layout::GROUP_TRUST_FILE).into(),
        }),
    };
    let servers = membership.key_servers.iter();
    let mut rekey_sources: Vec<IpAddr> =
        servers.flat_map(|server| server.addresses.iter().copied()).collect();
    rekey_sources.sort_unstable();
    let local = LocalGroupSettings {
        key_servers: key_servers_by_preference(pod, primary, membership)?,
        key_server_identities: vec![key_server_identity(group_name(membership.host), namespace)],
        authentication,
        plaintext_flows: presets,
        peer_addresses: Some(multicast_receivers(
            pod,
            membership.receivers.as_deref().unwrap_or_default(),
        )),
        rekey_sources: Some(rekey_sources),
    };
    let member = &membership.member.spec;
    let mut config = build_group_config(membership.group, member, local)?;
    config.replicates_to_roster =
        config.multicast_receivers.is_some() && membership.receivers.is_none();
    Ok(config)
}

/// Returns the other members' addresses, sorted and deduplicated. The pod sends each of them a
/// unicast copy of every multicast packet (head-end replication).
fn multicast_receivers(pod: PodIdentity<'_>, all: &[IpAddr]) -> Vec<IpAddr> {
    let others = all.iter().filter(|address| !pod.addresses.contains(address));
    sorted_unique(others.copied())
}

/// Returns the key server addresses in order of preference.
///
/// The registration Service comes last. Addresses in the pod's IP family are preferred.
fn key_servers_by_preference(
    pod: PodIdentity<'_>,
    primary: &IpAddr,
    membership: &Membership<'_>,
) -> Result<Vec<SocketAddr>, ConfigNotReadyError> {
    let host = membership.host.spec.key_servers.as_ref();
    // Use the Service's port number for the key server pods too, because they listen on the same
    // port.
    let port = host
        .and_then(|host| u16::try_from(host.service.port).ok())
        .unwrap_or(pod_layout::STANDARD_IKE_PORT);
    let preferred_address = |addresses: &[IpAddr]| {
        let same_family = addresses.iter().find(|address| address.is_ipv4() == primary.is_ipv4());
        same_family.or(addresses.first()).copied()
    };
    let servers = membership.key_servers.iter().map(|it| (it.ordinal, it));
    let name = (pod.namespace, pod.name);
    let mut found: Vec<SocketAddr> =
        order_key_servers(servers, host, &membership.member.spec, &name)
            .into_iter()
            .filter_map(|server| preferred_address(&server.addresses))
            .map(|address| SocketAddr::new(address, port))
            .collect();
    let port_on_service = registration_service_port(port, membership.member.spec.nat_traversal);
    let service_address = preferred_address(&membership.service_addresses)
        .map(|address| SocketAddr::new(address, port_on_service));
    found.truncate(MAX_KEY_SERVERS - usize::from(service_address.is_some()));
    found.extend(service_address);
    if found.is_empty() && membership.group.spec.external_key_servers.is_none() {
        return Err(ConfigNotReadyError::NoKeyServers(group_name(membership.group).to_owned()));
    }
    Ok(found)
}
