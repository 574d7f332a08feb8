//! The configuration of the member in a pod: one document, made of everything that concerns it.
//!
//! Its form is that of the configuration file of a member without Kubernetes. Presets stand in it as flows of the pod that
//! stay unencrypted, before registration and after: the probes of the pod's own node at the ports its containers declare,
//! name resolution at port 53 of the name servers, the API server at its addresses. Nothing else leaves or enters
//! unencrypted unless a GroupMember or the group says so.

mod common;

use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crds::enrolment::{GroupOrigin, WatchAnswer};
use crds::identity::CertificateFiles;
use crds::member_config::{
    AuthenticationConfig, GroupConfig, IkeConfig, LocalBypass, MemberConfig, MetricsConfig,
};
use crds::pod as place;
use crds::services::Services;
use crds::v1alpha1::{
    AuthenticationMode, Flow, GetVpnGroup, GroupMember, GroupMemberSpec, KeyProtocol,
    KeyServerSelection, Ordinal, Preset,
};

use crate::fingerprint;
use crate::flow::ValueError;
use crate::lists::distinct;
use crate::member::{Surroundings, admits_probes, allow_clear, expand, presets, service_port};
use crate::sharing::GroupKey;
pub use common::{
    Local, external_key_servers, group_config, host_config, identity, key_server_identity,
};
use common::{entries, extend, group_name, host_name, is_closed, member_config};

/// Key servers that a member may be given (`gm-sidecar`, `groups[].keyServers`).
const MOST_KEY_SERVERS: usize = 8;

#[derive(Clone, Copy, Debug)]
pub struct PodIdentity<'a> {
    pub name: &'a str,
    pub namespace: &'a str,
    /// Its addresses, the primary one first.
    pub addresses: &'a [IpAddr],
}

/// A key server that has an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyServer {
    /// The number at the end of its pod's name.
    pub ordinal: usize,
    pub addresses: Vec<IpAddr>,
}

/// What the pod has to do with one group.
#[derive(Clone, Debug)]
pub struct Membership<'a> {
    /// How it takes part, with the pods that it talks to unencrypted written out.
    pub member: Cow<'a, GroupMember>,
    pub group: &'a GetVpnGroup,
    /// The group whose key servers serve it: itself, or the one named by `keyServersFrom`.
    pub host: &'a GetVpnGroup,
    /// Key servers of `host` that have an address.
    pub key_servers: Vec<KeyServer>,
    /// Addresses of the Service through which any of them can be reached.
    pub register: Vec<IpAddr>,
    /// Addresses of all pods that are members of `group`; may hold the pod's own.
    pub receivers: Vec<IpAddr>,
}

/// Why there is no configuration yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unready {
    /// Nobody could be asked for keys.
    #[error("no key server of group `{0}` has an address yet; the member tries again")]
    NoKeyServers(String),
    #[error("the pod has no address yet; the member tries again")]
    NoAddress,
    /// A resource was changed past admission.
    #[error(transparent)]
    Value(#[from] ValueError),
}

/// The configuration of the pod's member, with its name.
pub fn configuration(
    pod: PodIdentity<'_>,
    memberships: &[Membership<'_>],
    surroundings: &Surroundings,
    services: &Services,
) -> Result<WatchAnswer, Unready> {
    let primary = pod.addresses.first().ok_or(Unready::NoAddress)?;
    let specs: Vec<&GroupMemberSpec> = memberships
        .iter()
        .map(|membership| &membership.member.spec)
        .collect();
    let sidecar_probes = sidecar_probes(memberships, surroundings);
    let mut clear = Vec::new();
    if is_closed(&specs) {
        extend(&mut clear, &sidecar_probes);
        for membership in memberships {
            extend(&mut clear, &allow_clear(&membership.member, surroundings));
        }
    }
    // The member writes the bypass lists of its groups one after the other, so that the pod's own flows are needed once.
    let mut own = sidecar_probes;
    for membership in memberships {
        extend(&mut own, &presets(&membership.member, surroundings));
    }
    // A pod without the preset accepts nothing unencrypted from nodes.
    if memberships.iter().all(|it| admits_probes(&it.member)) {
        extend(&mut own, &surroundings.node_port_flows);
    }
    let mut groups = memberships
        .iter()
        .map(|membership| group(pod, primary, membership, std::mem::take(&mut own)))
        .collect::<Result<Vec<_>, Unready>>()?;
    let host_name = host_name(pod.name, pod.namespace);
    // One group that wants a subject decides for all.
    let by_subject = memberships
        .iter()
        .find(|membership| membership.group.spec.goes_by_subject());
    let identity = by_subject.map_or_else(
        || host_name.clone(),
        |membership| identity(membership.group, pod.name, pod.namespace),
    );
    if identity != host_name {
        // A subject is proven by a certificate. Where the member has a pre-shared key, it goes by its domain name.
        for (group, membership) in groups.iter_mut().zip(memberships) {
            let by_key =
                membership.group.spec.authentication.mode == AuthenticationMode::PreSharedKey;
            if by_key && group.protocol == KeyProtocol::GIkev2 {
                group.identity = Some(host_name.clone());
            }
        }
    }
    let any = match primary {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let socket = format!("{}/{}", place::STATE_DIRECTORY, place::CONTROL_SOCKET_FILE);
    let is_external = |it: &Membership<'_>| it.group.spec.external_key_servers.is_some();
    let document = MemberConfig {
        tun_device: place::TUN_NAME.to_owned(),
        control_socket: Some(socket.into()),
        metrics: Some(MetricsConfig {
            listen: SocketAddr::new(any, place::METRICS_PORT),
        }),
        allow_clear: entries(&clear)?,
        // What may go unencrypted before registration is written out above, for each GroupMember as it wants it.
        local_bypass: LocalBypass::Exclude,
        ike: IkeConfig {
            port: if memberships.iter().any(is_external) {
                place::STANDARD_IKE_PORT
            } else {
                place::IKE_PORT
            },
        },
        services: services.clone(),
        network_policies: surroundings.network_policies.clone(),
        ..member_config(place::MEMBER_NAME, identity, &specs, groups)
    };
    let document = serde_json::to_value(document).expect("a configuration has no odd keys");
    let origins = memberships.iter().filter_map(|membership| {
        let made = |group: &GetVpnGroup| group.metadata.uid.clone();
        let mut origin = vec![made(membership.group), made(membership.host)];
        // None were lost before an operator counted: members are not to start over for its sake.
        let key_servers = membership.host.status.as_ref();
        let key_servers = key_servers.and_then(|status| status.key_servers.as_ref());
        let lost = key_servers.map_or(0, |key_servers| key_servers.formations_lost);
        origin.extend((lost > 0).then(|| Some(lost.to_string())));
        Some(GroupOrigin {
            group_id: u32::try_from(membership.group.spec.group_id).ok()?,
            origin: fingerprint::of(&origin),
        })
    });
    let origins: Vec<GroupOrigin> = origins.collect();
    Ok(WatchAnswer {
        revision: format!(
            "{}.{}",
            fingerprint::of(&document),
            fingerprint::of(&origins)
        ),
        configuration: document,
        origins,
        feed: None,
    })
}

/// Returns the flows of the sidecar's own readiness probe, if the pod was created with the preset `KubeletProbes` and no longer
/// has it. The probes of a pod cannot change, so it would never be ready again.
fn sidecar_probes(memberships: &[Membership<'_>], surroundings: &Surroundings) -> Vec<Flow> {
    if memberships.iter().any(|it| admits_probes(&it.member)) {
        return Vec::new();
    }
    let mut sidecar = surroundings.clone();
    sidecar
        .probe_ports
        .retain(|port| *port == place::METRICS_PORT);
    expand(Preset::KubeletProbes, &sidecar)
}

fn group(
    pod: PodIdentity<'_>,
    primary: &IpAddr,
    membership: &Membership<'_>,
    presets: Vec<Flow>,
) -> Result<GroupConfig, Unready> {
    let key = GroupKey::of(membership.group);
    let namespace = membership.group.metadata.namespace.as_deref();
    let namespace = namespace.unwrap_or(pod.namespace);
    let name = GroupKey { namespace, ..key }.directory(pod.namespace);
    let authentication = match membership.group.spec.authentication.mode {
        AuthenticationMode::PreSharedKey => AuthenticationConfig::pre_shared_key(format!(
            "{}/{name}/{}",
            place::PRE_SHARED_KEY_DIRECTORY,
            place::PRE_SHARED_KEY_ENTRY
        )),
        AuthenticationMode::Certificate => AuthenticationConfig::certificate(CertificateFiles {
            chain_file: format!("{name}/{}", place::CHAIN_FILE).into(),
            key_file: place::KEY_FILE.into(),
            trust_file: format!("{name}/{}", place::GROUP_TRUST_FILE).into(),
        }),
    };
    let servers = membership.key_servers.iter();
    let mut rekey_sources: Vec<IpAddr> = servers
        .flat_map(|server| server.addresses.iter().copied())
        .collect();
    rekey_sources.sort_unstable();
    let local = Local {
        key_servers: key_servers(pod, primary, membership)?,
        key_server_identities: vec![key_server_identity(group_name(membership.host), namespace)],
        authentication,
        clear: presets,
        others: Some(receivers(pod, &membership.receivers)),
        rekey_sources: Some(rekey_sources),
    };
    let member = &membership.member.spec;
    Ok(group_config(membership.group, member, local)?)
}

/// Where copies of multicast go: to the other members, each once, in an order that does not depend on who asks.
fn receivers(pod: PodIdentity<'_>, all: &[IpAddr]) -> Vec<IpAddr> {
    let others = all
        .iter()
        .filter(|address| !pod.addresses.contains(address));
    distinct(others.copied())
}

/// Addresses of key servers in the order they are tried: the GroupMember's, else the group's, the others by ordinal;
/// then the Service. Addresses of the pod's own family come before the others.
fn key_servers(
    pod: PodIdentity<'_>,
    primary: &IpAddr,
    membership: &Membership<'_>,
) -> Result<Vec<SocketAddr>, Unready> {
    let host = membership.host.spec.key_servers.as_ref();
    let own = &membership.member.spec.key_server_order;
    let order: &[Ordinal] = match host {
        Some(host) if own.is_empty() => &host.registration.default_order,
        _ => own,
    };
    let place = |ordinal: usize| {
        order
            .iter()
            .position(|wanted| usize::try_from(wanted.0) == Ok(ordinal))
            .unwrap_or(usize::MAX)
    };
    // Key servers listen at the port of their Service, and at no other for registrations.
    let port = host
        .and_then(|host| u16::try_from(host.service.port).ok())
        .unwrap_or(place::STANDARD_IKE_PORT);
    let reachable = |addresses: &[IpAddr]| {
        let same = addresses
            .iter()
            .find(|address| address.is_ipv4() == primary.is_ipv4());
        same.or(addresses.first()).copied()
    };
    let mut servers: Vec<&KeyServer> = membership.key_servers.iter().collect();
    servers.sort_by_key(|server| (place(server.ordinal), server.ordinal));
    let spread = host.is_some_and(|host| host.registration.selection == KeyServerSelection::Spread);
    if spread && own.is_empty() && !servers.is_empty() {
        let first = fingerprint::number(&(pod.namespace, pod.name)) % servers.len() as u64;
        servers.rotate_left(usize::try_from(first).unwrap_or(0));
    }
    let mut found: Vec<SocketAddr> = servers
        .into_iter()
        .filter_map(|server| reachable(&server.addresses))
        .map(|address| SocketAddr::new(address, port))
        .collect();
    let shared = service_port(port, membership.member.spec.nat_traversal);
    let register = reachable(&membership.register).map(|address| SocketAddr::new(address, shared));
    found.truncate(MOST_KEY_SERVERS - usize::from(register.is_some()));
    found.extend(register);
    if found.is_empty() && membership.group.spec.external_key_servers.is_none() {
        return Err(Unready::NoKeyServers(
            group_name(membership.group).to_owned(),
        ));
    }
    Ok(found)
}
