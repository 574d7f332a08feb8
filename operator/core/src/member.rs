//! What the presets of a GroupMember mean in the place where its member runs.

use std::net::{IpAddr, SocketAddr};

use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::{
    Cidr, FailureMode, Flow, GroupMember, LocalBypass, NatTraversal, PortRange, Preset, Protocol,
};
use ipnet::IpNet;

use crate::lists::distinct;

/// UDP port of registration through address translation.
const NAT_TRAVERSAL_PORT: u16 = 4500;
/// Port of name resolution.
const DNS_PORT: u16 = 53;

/// What presets stand for in the place where a member runs. A lab has none of it, and a gateway only key servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surroundings {
    /// Addresses of the node the member's pod runs on, from which probes come.
    pub node_addresses: Vec<IpAddr>,
    /// TCP ports at which the pod's containers are probed; no probe comes in when there are none.
    pub probe_ports: Vec<u16>,
    /// The flows of [`crate::services::node_port_flows`].
    pub node_port_flows: Vec<Flow>,
    /// Addresses of the cluster's DNS.
    pub dns_servers: Vec<IpAddr>,
    /// Addresses and port of the Kubernetes API server.
    pub api_servers: Vec<(IpAddr, u16)>,
    /// Key servers at which others may register through this member, whichever side they are on; none where it forwards for
    /// nobody.
    pub key_servers: Vec<SocketAddr>,
    /// What NetworkPolicies allow the pod; none when its member does not enforce them.
    pub network_policies: Option<NetworkPolicies>,
}

/// Flows that go unencrypted before registration, presets written out; none with `FailOpen`, which holds nothing back.
pub fn allow_clear(member: &GroupMember, surroundings: &Surroundings) -> Vec<Flow> {
    let spec = &member.spec;
    if spec.failure_mode == FailureMode::FailOpen {
        return Vec::new();
    }
    let fail_closed = spec.fail_closed.clone().unwrap_or_default();
    // The member's own list comes first, as after registration.
    let mut flows = match fail_closed.local_bypass {
        LocalBypass::Include => spec.bypass.clone(),
        LocalBypass::Exclude => Vec::new(),
    };
    flows.extend(fail_closed.allow_clear);
    flows.extend(presets(member, surroundings));
    flows
}

/// The flows that a member's presets stand for. A pod keeps them unencrypted after registration as well: probes, name
/// resolution and the API server are outside the group, whatever its rules cover. A member that fails open has all presets
/// then.
pub fn presets(member: &GroupMember, surroundings: &Surroundings) -> Vec<Flow> {
    // Presets are a set: their order must not show.
    distinct(member.spec.fail_closed.clone().unwrap_or_default().presets)
        .into_iter()
        .flat_map(|preset| expand(preset, surroundings))
        .collect()
}

/// Returns whether the member has the preset `KubeletProbes`.
pub(crate) fn admits_probes(member: &GroupMember) -> bool {
    let fail_closed = member.spec.fail_closed.clone().unwrap_or_default();
    fail_closed.presets.contains(&Preset::KubeletProbes)
}

/// The flows a preset stands for. Their names have a dot, which no name a user may write has.
pub fn expand(preset: Preset, surroundings: &Surroundings) -> Vec<Flow> {
    let ports = |ports: &[u16]| {
        ports
            .iter()
            .map(|port| PortRange(port.to_string()))
            .collect::<Vec<_>>()
    };
    let flow = |index: usize, protocol, destination: Option<IpAddr>, to: &[u16]| Flow {
        name: format!("preset.{}-{index}", word(preset)),
        action: None,
        protocol,
        protocol_number: None,
        source: None,
        destination: destination.map(host),
        source_ports: Vec::new(),
        destination_ports: ports(to),
    };
    match preset {
        // A flow is written as the member sends it, so this is the answer to a probe; the probe is its way back.
        Preset::KubeletProbes if surroundings.probe_ports.is_empty() => Vec::new(),
        Preset::KubeletProbes => {
            let nodes = surroundings.node_addresses.iter().enumerate();
            nodes
                .map(|(index, node)| Flow {
                    source_ports: ports(&surroundings.probe_ports),
                    ..flow(index, Protocol::Tcp, Some(*node), &[])
                })
                .collect()
        }
        Preset::ClusterDns => {
            let both = |server: &IpAddr| [(Protocol::Udp, *server), (Protocol::Tcp, *server)];
            let servers = surroundings.dns_servers.iter().flat_map(both).enumerate();
            servers
                .map(|(index, (protocol, server))| flow(index, protocol, Some(server), &[DNS_PORT]))
                .collect()
        }
        Preset::KubernetesApi => {
            let servers = surroundings.api_servers.iter().enumerate();
            servers
                .map(|(index, (server, port))| flow(index, Protocol::Tcp, Some(*server), &[*port]))
                .collect()
        }
        // A key server may be in front of this member or behind it. A flow is written as packets leave: registrations at
        // the one go out, at the other they come in, and the answers go out.
        Preset::RegistrationTransit => {
            let servers = surroundings.key_servers.iter();
            let sides = servers.flat_map(|server| [(server, false), (server, true)]);
            sides
                .enumerate()
                .map(|(index, (server, behind))| {
                    let at = [server.port(), NAT_TRAVERSAL_PORT];
                    if behind {
                        Flow {
                            source: Some(host(server.ip())),
                            source_ports: ports(&at),
                            ..flow(index, Protocol::Udp, None, &[])
                        }
                    } else {
                        flow(index, Protocol::Udp, Some(server.ip()), &at)
                    }
                })
                .collect()
        }
    }
}

/// The port at which a member asks the key servers' Service, whose port for registrations is `registration`.
///
/// A Service translates addresses, so that a member would go over from there to port 4500. The affinity of a Service holds for
/// each port by itself: at the second one another key server may answer, which knows nothing of what was said at the first.
pub fn service_port(registration: u16, nat_traversal: NatTraversal) -> u16 {
    match nat_traversal {
        NatTraversal::Auto | NatTraversal::Required => NAT_TRAVERSAL_PORT,
        NatTraversal::Disabled => registration,
    }
}

fn word(preset: Preset) -> &'static str {
    match preset {
        Preset::KubeletProbes => "kubelet-probes",
        Preset::ClusterDns => "cluster-dns",
        Preset::KubernetesApi => "kubernetes-api",
        Preset::RegistrationTransit => "registration-transit",
    }
}

/// The prefix that holds one address only.
fn host(address: IpAddr) -> Cidr {
    Cidr(IpNet::from(address).to_string())
}
