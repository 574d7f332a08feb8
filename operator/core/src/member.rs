//! Expands a GroupMember's presets into flows for the environment in which the member runs.

use std::net::{IpAddr, SocketAddr};

use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::{
    Cidr, FailureMode, Flow, GroupMember, LocalBypass, NatTraversal, PortRange, Preset, Protocol,
};
use ipnet::IpNet;

use crate::lists::sorted_unique;

/// UDP port for registration with NAT traversal.
const NAT_TRAVERSAL_PORT: u16 = 4500;
const DNS_PORT: u16 = 53;

/// The addresses and ports that presets expand to in a member's environment. All fields are empty
/// in a lab, and a gateway sets only `key_servers`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberEnvironment {
    /// Addresses of the pod's node, which are the sources of kubelet probes.
    pub node_addresses: Vec<IpAddr>,
    /// TCP ports of the containers' probes. If empty, no probe traffic is allowed.
    pub probe_ports: Vec<u16>,
    /// The flows of [`crate::services::node_port_flows`].
    pub node_port_flows: Vec<Flow>,
    /// Addresses of the cluster's DNS servers.
    pub dns_servers: Vec<IpAddr>,
    /// Addresses and port of the Kubernetes API server.
    pub api_servers: Vec<(IpAddr, u16)>,
    /// Key servers, on either side of this member, that other members may register with through it.
    /// Empty if the member does not forward traffic.
    pub key_servers: Vec<SocketAddr>,
    /// The NetworkPolicy rules for the pod. `None` if its member does not enforce NetworkPolicies.
    pub network_policies: Option<NetworkPolicies>,
}

/// Returns the flows that may pass unencrypted before registration, with presets expanded. Returns
/// no flows for `FailOpen`, which blocks nothing.
pub fn fail_close_exemptions(member: &GroupMember, environment: &MemberEnvironment) -> Vec<Flow> {
    let spec = &member.spec;
    if spec.failure_mode == FailureMode::FailOpen {
        return Vec::new();
    }
    let fail_closed = spec.fail_closed.clone().unwrap_or_default();
    // The member's `bypass` list comes first, as it does after registration.
    let mut flows = match fail_closed.local_bypass {
        LocalBypass::Include => spec.bypass.clone(),
        LocalBypass::Exclude => Vec::new(),
    };
    flows.extend(fail_closed.allow_clear);
    flows.extend(preset_flows(member, environment));
    flows
}

/// Returns the flows that the member's presets expand to.
///
/// A pod keeps these flows unencrypted after registration too, because the kubelet, DNS and the API
/// server are never group members, whatever the rules cover. A fail-open member gets all presets.
pub fn preset_flows(member: &GroupMember, environment: &MemberEnvironment) -> Vec<Flow> {
    // Sort the presets, so that their order in the spec does not affect the result.
    sorted_unique(member.spec.fail_closed.clone().unwrap_or_default().presets)
        .into_iter()
        .flat_map(|preset| expand_preset(preset, environment))
        .collect()
}

/// Returns whether the member has the preset `KubeletProbes`.
pub(crate) fn allows_kubelet_probes(member: &GroupMember) -> bool {
    let fail_closed = member.spec.fail_closed.clone().unwrap_or_default();
    fail_closed.presets.contains(&Preset::KubeletProbes)
}

/// Returns the flows for one preset. Their names contain a dot, so they cannot collide with
/// user-defined names.
pub fn expand_preset(preset: Preset, environment: &MemberEnvironment) -> Vec<Flow> {
    let ports = |ports: &[u16]| {
        ports
            .iter()
            .map(|port| PortRange(port.to_string()))
            .collect::<Vec<_>>()
    };
    let flow = |index: usize, protocol, destination: Option<IpAddr>, remote_ports: &[u16]| Flow {
        name: format!("preset.{}-{index}", preset_name(preset)),
        action: None,
        protocol,
        protocol_number: None,
        source: None,
        destination: destination.map(host_prefix),
        source_ports: Vec::new(),
        destination_ports: ports(remote_ports),
    };
    match preset {
        // Flows describe outbound packets, so this flow matches the probe's response. The probe
        // itself matches in the reverse direction.
        Preset::KubeletProbes if environment.probe_ports.is_empty() => Vec::new(),
        Preset::KubeletProbes => {
            let nodes = environment.node_addresses.iter().enumerate();
            nodes
                .map(|(index, node)| Flow {
                    source_ports: ports(&environment.probe_ports),
                    ..flow(index, Protocol::Tcp, Some(*node), &[])
                })
                .collect()
        }
        Preset::ClusterDns => {
            let udp_and_tcp =
                |server: &IpAddr| [(Protocol::Udp, *server), (Protocol::Tcp, *server)];
            let servers = environment
                .dns_servers
                .iter()
                .flat_map(udp_and_tcp)
                .enumerate();
            servers
                .map(|(index, (protocol, server))| flow(index, protocol, Some(server), &[DNS_PORT]))
                .collect()
        }
        Preset::KubernetesApi => {
            let servers = environment.api_servers.iter().enumerate();
            servers
                .map(|(index, (server, port))| flow(index, Protocol::Tcp, Some(*server), &[*port]))
                .collect()
        }
        // Flows describe outbound packets, and a key server may be on either side of this member.
        // Allow requests to a key server outside, and responses from a key server behind the
        // member.
        Preset::RegistrationTransit => {
            let servers = environment.key_servers.iter();
            let sides = servers.flat_map(|server| [(server, false), (server, true)]);
            sides
                .enumerate()
                .map(|(index, (server, behind))| {
                    let ike_ports = [server.port(), NAT_TRAVERSAL_PORT];
                    if behind {
                        Flow {
                            source: Some(host_prefix(server.ip())),
                            source_ports: ports(&ike_ports),
                            ..flow(index, Protocol::Udp, None, &[])
                        }
                    } else {
                        flow(index, Protocol::Udp, Some(server.ip()), &ike_ports)
                    }
                })
                .collect()
        }
    }
}

/// Returns the port that a member uses on the key servers' Service, whose registration port is
/// `registration`.
///
/// A Service applies NAT, which would make the member switch to port 4500 mid-exchange. Session
/// affinity is per port, so the switch could reach a different key server that has no state for the
/// exchange. The member therefore starts on port 4500, unless NAT traversal is disabled.
pub fn service_port(registration: u16, nat_traversal: NatTraversal) -> u16 {
    match nat_traversal {
        NatTraversal::Auto | NatTraversal::Required => NAT_TRAVERSAL_PORT,
        NatTraversal::Disabled => registration,
    }
}

fn preset_name(preset: Preset) -> &'static str {
    match preset {
        Preset::KubeletProbes => "kubelet-probes",
        Preset::ClusterDns => "cluster-dns",
        Preset::KubernetesApi => "kubernetes-api",
        Preset::RegistrationTransit => "registration-transit",
    }
}

/// Returns the host prefix (/32 or /128) of `address`.
fn host_prefix(address: IpAddr) -> Cidr {
    Cidr(IpNet::from(address).to_string())
}
