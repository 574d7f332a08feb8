//! Expands a GroupMember's presets into concrete addresses and ports. A preset is a named exemption
//! from encryption, such as `KubeletProbes`.

use std::net::{IpAddr, SocketAddr};

use crds::member_config::network_policies::NetworkPolicies;
use crds::v1alpha1::{
    Cidr, FailureMode, Flow, GroupMember, LocalBypass, NatTraversal, PortRange, Preset, Protocol,
};
use ipnet::IpNet;

use crate::objects::list_utils::sorted_unique;

/// UDP port for registration with NAT traversal.
pub(crate) const NAT_TRAVERSAL_PORT: u16 = 4500;
pub(crate) const DNS_PORT: u16 = 53;

/// The addresses and ports needed to turn presets into flows. A preset is a named exemption from
/// encryption, such as `KubeletProbes`.
///
/// Most fields apply only to pods. Gateways set only `key_servers`, and test labs set none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberEnvironment {
    /// Addresses of the pod's node, which are the sources of kubelet probes.
    pub node_addresses: Vec<IpAddr>,
    /// TCP ports of the containers' probes. If empty, no probe traffic is allowed.
    pub probe_ports: Vec<u16>,
    /// Flows that allow unencrypted NodePort and LoadBalancer traffic from nodes. See
    /// [`crate::pods::services::build_node_port_bypass_flows`].
    pub node_port_flows: Vec<Flow>,
    /// Addresses of the cluster's DNS servers.
    pub dns_servers: Vec<IpAddr>,
    /// Addresses and ports of the cluster's DNS pods. With socket-level load balancing in the CNI
    /// plugin, DNS queries go to these addresses instead of the Service IP.
    pub dns_endpoints: Vec<(IpAddr, u16)>,
    /// Addresses and port of the Kubernetes API server.
    pub api_servers: Vec<(IpAddr, u16)>,
    /// The key servers that other members reach through this gateway when they register. A key
    /// server may be on the gateway's local network or a remote one. Empty unless this member
    /// forwards traffic.
    pub key_servers: Vec<SocketAddr>,
    /// The NetworkPolicy rules for the pod, or `None` if getvpn does not enforce NetworkPolicies
    /// for this pod.
    pub network_policies: Option<NetworkPolicies>,
}

/// Returns the flows that a fail-closed member allows unencrypted before it registers. Includes the
/// flows from `failClosed.presets`. Returns nothing for `FailOpen`, which blocks no traffic.
pub fn flows_allowed_before_registration(
    member: &GroupMember,
    environment: &MemberEnvironment,
) -> Vec<Flow> {
    let spec = &member.spec;
    if spec.failure_mode == FailureMode::FailOpen {
        return Vec::new();
    }
    let fail_closed = spec.fail_closed.clone().unwrap_or_default();
    // Put the `bypass` flows first, so that the rule order is the same before and after
    // registration.
    let mut flows = match fail_closed.local_bypass {
        LocalBypass::Include => spec.bypass.clone(),
        LocalBypass::Exclude => Vec::new(),
    };
    flows.extend(fail_closed.allow_clear);
    flows.extend(expand_all_presets(member, environment));
    flows
}

/// Expands all of a GroupMember's presets (named encryption exemptions) into flows. A fail-open
/// member gets every preset.
///
/// The kubelet, DNS servers and the API server are never group members, so they cannot decrypt
/// traffic. A pod therefore leaves these flows unencrypted even after registration, regardless of
/// the group policy.
pub fn expand_all_presets(member: &GroupMember, environment: &MemberEnvironment) -> Vec<Flow> {
    // Sort `failClosed.presets`, so that reordering that list does not change the configuration.
    sorted_unique(member.spec.fail_closed.clone().unwrap_or_default().presets)
        .into_iter()
        .flat_map(|preset| expand_preset(preset, environment))
        .collect()
}

/// Expands one preset (a named encryption exemption) into flows. The generated flow names contain a
/// dot, so they cannot collide with user-defined names.
pub fn expand_preset(preset: Preset, environment: &MemberEnvironment) -> Vec<Flow> {
    let ports =
        |ports: &[u16]| ports.iter().map(|port| PortRange(port.to_string())).collect::<Vec<_>>();
    let flow = |index: usize, protocol, destination: Option<IpAddr>, remote_ports: &[u16]| Flow {
        name: format!("{}-{index}", flow_name_prefix(preset)),
        action: None,
        protocol,
        protocol_number: None,
        source: None,
        destination: destination.map(host_prefix),
        source_ports: Vec::new(),
        destination_ports: ports(remote_ports),
    };
    match preset {
        // See `Preset::for_host`.
        Preset::RoutingProtocols | Preset::NetworkTime => Vec::new(),
        // A flow describes outbound packets, and implicitly allows the reverse direction. Kubelet
        // probes are inbound, so this flow describes the pod's responses to them.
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
            let servers = environment.dns_servers.iter().map(|server| (*server, DNS_PORT));
            servers
                .chain(environment.dns_endpoints.iter().copied())
                .flat_map(|server| [(Protocol::Udp, server), (Protocol::Tcp, server)])
                .enumerate()
                .map(|(index, (protocol, (server, port)))| {
                    flow(index, protocol, Some(server), &[port])
                })
                .collect()
        }
        Preset::KubernetesApi => {
            let servers = environment.api_servers.iter().enumerate();
            servers
                .map(|(index, (server, port))| flow(index, Protocol::Tcp, Some(*server), &[*port]))
                .collect()
        }
        // Add two outbound flows per key server, because the server may be on either side of this
        // gateway. The first flow allows requests to a remote key server. The second allows
        // responses from a local key server.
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

/// Returns the UDP port that members use on the key servers' Service. This is 4500, or `ike_port`
/// if NAT traversal is disabled.
///
/// A Service applies NAT, which makes IKE switch to port 4500 mid-exchange. Session affinity is per
/// port, so the switch could move the member to another key server. Starting on port 4500 avoids
/// the switch.
pub fn registration_service_port(ike_port: u16, nat_traversal: NatTraversal) -> u16 {
    match nat_traversal {
        NatTraversal::Auto | NatTraversal::Required => NAT_TRAVERSAL_PORT,
        NatTraversal::Disabled => ike_port,
    }
}

/// Returns the preset from which [`expand_preset`] made the flow called `name`.
pub fn preset_of_flow(name: &str) -> Option<Preset> {
    Preset::ALL.into_iter().find(|preset| name.starts_with(flow_name_prefix(*preset)))
}

fn flow_name_prefix(preset: Preset) -> &'static str {
    match preset {
        Preset::KubeletProbes => crds::pod::KUBELET_PROBES_FLOW_PREFIX,
        Preset::ClusterDns => "preset.cluster-dns",
        Preset::KubernetesApi => "preset.kubernetes-api",
        Preset::RegistrationTransit => "preset.registration-transit",
        Preset::RoutingProtocols => "preset.routing-protocols",
        Preset::NetworkTime => "preset.network-time",
    }
}

/// Returns the host prefix (/32 or /128) of `address`.
fn host_prefix(address: IpAddr) -> Cidr {
    Cidr(IpNet::from(address).to_string())
}
