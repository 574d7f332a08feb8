//! The roster's rules for gateways and VMs. Their networks change rarely, so the rules list them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::RangeBounds;

use crds::feed::MigrationStep;
use crds::host::{HostSettings, single_address};
use ipnet::IpNet;

use super::drops::Reason;
use super::match_expressions::{FAMILIES, format_set};
use crate::kernel::netfilter::layout::{Hook, Mark};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostRules {
    /// The networks behind other members and those of linked clusters, each with its step.
    pub(crate) networks: BTreeMap<IpNet, MigrationStep>,
    /// Empty in a pod.
    pub(crate) own: HostSettings,
    /// Whether this is a host whose roster may lack members.
    pub(crate) is_stale: bool,
}

impl HostRules {
    pub(crate) fn is_host(&self) -> bool {
        !self.own.addresses.is_empty()
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.own_networks().next().is_some()
    }

    fn own_networks(&self) -> impl Iterator<Item = &IpNet> {
        self.own.addresses.iter().filter(|it| single_address(it).is_none())
    }

    /// Returns the set of the networks behind other members that are at one of `steps`.
    pub(super) fn network_set(
        &self,
        ip: &str,
        steps: impl RangeBounds<MigrationStep>,
    ) -> Option<String> {
        format_set(ip, self.networks.iter().filter(|(_, step)| steps.contains(step)).map(|it| it.0))
    }

    /// Returns a rule for packets whose `field` is in the [`Self::network_set`], or an empty string.
    pub(super) fn network_rule(
        &self,
        ip: &str,
        field: &str,
        steps: impl RangeBounds<MigrationStep>,
        action: &str,
    ) -> String {
        self.network_set(ip, steps)
            .map_or_else(String::new, |set| format!("{ip} {field} {set} {action}\n"))
    }

    /// Returns rules for packets whose `field` is not in the host's GroupMember.
    fn undeclared_rules(&self, field: &str, action: &str) -> String {
        let rule = |(ip, version)| match format_set(ip, &self.own.addresses) {
            Some(set) => format!("{ip} {field} != {set} {action}\n"),
            None => format!("meta nfproto {version} {action}\n"),
        };
        FAMILIES.map(rule).concat()
    }

    /// Returns rules that skip what a gateway forwards for outsiders, whose address is in `field`.
    pub(super) fn skip_outsiders(&self, field: &str) -> String {
        match self.is_gateway() {
            true => self.undeclared_rules(field, &format!("fib {field} type != local return")),
            false => String::new(),
        }
    }

    /// Renders the chain that drops packets to which a member would respond with plaintext.
    pub(super) fn render_source_check(&self, device: &str) -> Option<String> {
        self.is_host().then(|| {
            format!(
                "chain check_source {{ {}\noifname != \"{device}\" accept\n{} accept\n{}}}\n",
                Hook::FIREWALL_OUT,
                Mark::MEMBER.is_absent(),
                self.undeclared_rules("saddr", &Reason::UndeclaredSource.drop()),
            )
        })
    }

    /// Returns the match for new flows to pods that a stale roster cannot tell from members.
    pub(super) fn match_unknown_pods(&self, ip: &str) -> Option<String> {
        let set = format_set(ip, &self.own.pod_networks).filter(|_| self.is_stale)?;
        Some(format!("{ip} daddr {set} ct state new"))
    }

    /// Returns rules that mark members' ESP for the networks behind this gateway, to intercept it.
    pub(super) fn mark_transit_esp(&self) -> String {
        let mut text = String::new();
        for (ip, version) in FAMILIES {
            let Some(own) = format_set(ip, self.own_networks()) else {
                continue;
            };
            let networks = format_set(ip, self.networks.keys().chain(&self.own.pod_networks));
            for sources in networks.into_iter().chain([format!("@members_{version}")]) {
                for esp in ["udp dport 4500", "meta l4proto esp"] {
                    let _ = writeln!(
                        text,
                        "{esp} {ip} daddr {own} {ip} saddr {sources} {} accept",
                        Mark::MEMBER.set()
                    );
                }
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::atomic::Ordering;

    use crds::services::ServiceProtocol::Udp;

    use crate::kernel::netfilter::nft::HAS_CRASHED;
    use crate::kernel::netfilter::{connect, messages};
    use crate::test_support::test_netns::{in_new_netns, nft};
    use crate::test_support::test_pod::Fate::Encrypted;
    use crate::test_support::test_pod::{TestPod, address, socket};

    #[test]
    #[ignore = "needs root"]
    fn a_host_spreads_new_flows_over_all_endpoints_of_a_service() {
        in_new_netns(|| {
            let mut pod = TestPod::start(&["10.1.0.2", "fd01::1"]);
            pod.become_host();
            for (service, member) in [("10.96.0.7", "10.1.0.2"), ("fd01::7", "fd01::1")] {
                // Five endpoints take effect through netlink, and 17 through new rules.
                for count in [1, 5, 17] {
                    let ports = 100..100 + count;
                    let endpoints =
                        ports.clone().map(|port| SocketAddr::new(address(member), port));
                    pod.set_service(Udp, Some(service), endpoints);
                    let counters = ports.map(|port| {
                        format!("counter to_{port} {{ }}\nchain to_{port} {{ type filter hook postrouting priority 0; udp dport {port} counter name to_{port}; }}\n")
                    });
                    nft(&format!(
                        "table inet ports\ndelete table inet ports\ntable inet ports {{\n{}}}",
                        String::from_iter(counters)
                    ));
                    let sockets = Vec::from_iter((0..500).map(|_| socket()));
                    for socket in &sockets {
                        assert_eq!(pod.send(socket, service), Encrypted, "{service}");
                    }
                    let counts =
                        connect().and_then(|socket| messages::read_packet_counts(&socket, "ports"));
                    let counts = counts.expect("counters");
                    assert_eq!(counts.values().sum::<u64>(), 500, "{counts:?}");
                    assert!(counts.values().all(|packets| *packets > 0), "{counts:?}");
                    crate::kernel::netfilter::conntrack::delete_matching(|_| true)
                        .expect("flushed");
                }
            }
            assert!(!HAS_CRASHED.load(Ordering::Relaxed));
        });
    }
}
