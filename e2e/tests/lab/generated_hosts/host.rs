//! Builds a host from the features in `features.sh`, and lists the flows that it should carry.

use std::collections::BTreeMap;
use std::net::IpAddr;

use e2e::rig::Rig;

use super::flows::{Flow, Protocol};
use crate::support::host::Host;

pub(super) const FEATURES: [&str; 20] = [
    "docker",
    "podman",
    "libvirt",
    "site",
    "narrow_path",
    "route_source",
    "keepalived",
    "duplicate_address",
    "backup_uplink",
    "preferred_uplink",
    "network_manager",
    "early_source_rule",
    "default_in_other_table",
    "routing_daemon",
    "tailscale",
    "openvpn",
    "stateful_firewall",
    "strict_rp_filter",
    "firewalld",
    "route_without_device",
];

/// Addresses of the router that no rule of the group covers.
pub(super) const OUTSIDE: [&str; 2] = ["198.51.100.1", "2001:db8::1"];
/// Addresses of the member `m-2`.
pub(super) const PEER: [&str; 2] = ["10.1.2.2", "fd00:1:2::2"];
const HOST: [&str; 2] = ["10.20.0.2", "fd00:120::2"];

pub(super) fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

pub(super) struct GeneratedHost {
    pub(super) netns: Host,
    core_netns: String,
    peer_netns: String,
    /// The installed features, each with a network namespace for its guest.
    pub(super) features: BTreeMap<&'static str, Host>,
}

impl GeneratedHost {
    /// Creates a host with two uplinks to the lab's router.
    pub(super) fn new(rig: &Rig) -> Self {
        let host = Self {
            netns: Host::new("generated-host"),
            core_netns: rig.lab.name.core_router_netns_name(),
            peer_netns: rig.lab.node("m-2").expect("a member").namespace.clone(),
            features: BTreeMap::new(),
        };
        host.run("base", "").expect("connected");
        host
    }

    fn run(&self, line: &str, guest: &str) -> anyhow::Result<String> {
        let mut shell = processes::build_netns_command(&self.netns.0, "sh");
        shell.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/generated_hosts"));
        shell.env("CORE", &self.core_netns).env("GUEST", guest);
        Ok(processes::run(shell.args(["-euxc", &format!(". ./features.sh; {line}")]))?)
    }

    /// Installs the feature, or removes it if it is installed.
    pub(super) fn toggle(&mut self, feature: &'static str) {
        if let Some(guest) = self.features.remove(feature) {
            self.run(&format!("{feature} del"), &guest.0).expect(feature);
        } else {
            let guest = Host::new(&format!("generated-{feature}"));
            self.run(&format!("{feature} add"), &guest.0).expect(feature);
            self.features.insert(feature, guest);
        }
    }

    pub(super) fn flows(&self) -> Vec<Flow> {
        let host = &self.netns.0;
        let core = &self.core_netns;
        let peer = &self.peer_netns;
        let flow = |client: &str, server: &str, address| Flow {
            protocol: Protocol::Tcp,
            client_netns: client.to_owned(),
            server_netns: server.to_owned(),
            destination: ip(address),
            listen_address: ip(address),
            first_port: 20_000,
        };
        let outbound = |client, family: usize| {
            [flow(client, peer, PEER[family]), flow(client, core, OUTSIDE[family])]
        };
        let mut paths =
            [outbound(host, 0), outbound(host, 1), HOST.map(|it| flow(peer, host, it))].concat();
        paths.push(flow(peer, host, "10.21.0.2"));
        let mut flows = Vec::new();
        for (&feature, Host(guest)) in &self.features {
            let published = |address, first_port| Flow {
                destination: ip(HOST[0]),
                first_port,
                ..flow(peer, guest, address)
            };
            if matches!(feature, "docker" | "podman" | "libvirt" | "site") {
                paths.extend(outbound(guest, 0));
            }
            match feature {
                "docker" => {
                    paths.extend([published("172.17.0.2", 10_000), flow(host, guest, "172.17.0.2")])
                }
                "podman" => {
                    paths.extend([published("10.88.0.2", 15_000), flow(host, guest, "10.88.0.2")])
                }
                "site" => {
                    paths.extend(outbound(guest, 1));
                    paths.extend(["10.22.0.2", "fd00:122::2"].map(|it| flow(peer, guest, it)));
                    paths.extend(HOST.map(|it| flow(guest, host, it)));
                    flows.push(Flow {
                        protocol: Protocol::NatTraversal,
                        ..flow(guest, core, OUTSIDE[0])
                    });
                }
                "keepalived" => {
                    paths.extend(["10.20.0.99", "fd00:120::99"].map(|it| flow(peer, host, it)))
                }
                "routing_daemon" => paths.push(flow(peer, host, "10.23.0.2")),
                "tailscale" => paths.push(flow(host, guest, "10.52.0.2")),
                "openvpn" => {
                    paths.extend([flow(host, guest, "10.8.0.2"), flow(guest, host, HOST[0])])
                }
                _ => {}
            }
        }
        for path in paths {
            flows.extend(
                [Protocol::Tcp, Protocol::Udp, Protocol::Icmp]
                    .map(|protocol| Flow { protocol, ..path.clone() }),
            );
        }
        flows
    }
}

impl Drop for GeneratedHost {
    fn drop(&mut self) {
        // The kernel deletes a namespace's devices in the background, too late for the next host.
        let _ = self.run("ip link del eth0; ip link del eth1", "");
    }
}
