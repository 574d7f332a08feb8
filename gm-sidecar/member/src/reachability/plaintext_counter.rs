//! Counts the plaintext packets of a reachability probe, meaning those that bypass the TUN device.
//!
//! An outbound packet counts only if it passes the firewall. An inbound packet counts even if the
//! firewall drops it. Other traffic between the two hosts is not counted, because the policy may
//! allow it in plaintext.

use std::path::Path;

use gm_core::ip::Family;
use gm_firewall::layout::{PROBE_TABLE_PREFIX, Tag};
use gm_firewall::nft::fields::{
    IIFNAME, OIFNAME, TCP_DPORT, TCP_SPORT, UDP_DPORT, UDP_SPORT, address,
};
use gm_firewall::nft::{End, Hook, Table, TableName, count, raw};
use gm_firewall::rule;

use super::{ProbeKind, ReachabilityProbe};
use crate::kernel::netfilter::nft::{FirewallError, remove_table, replace_table};
use crate::kernel::netfilter::{connect, messages};

/// Temporary nftables table that counts a probe's plaintext packets. The table is removed on drop.
pub(super) struct PlaintextCounter {
    table: TableName,
}

impl PlaintextCounter {
    /// Installs the counter rules, after removing tables left by dead processes.
    pub(super) fn new(probe: &ReachabilityProbe, device: &str) -> Result<Self, FirewallError> {
        let tables = connect().and_then(|socket| messages::list_tables(&socket));
        for table in tables.map_err(FirewallError::Netlink)? {
            let name = table.table().unwrap_or_default();
            let pid = name.strip_prefix(PROBE_TABLE_PREFIX).and_then(|pid| pid.parse::<u32>().ok());
            if pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists()) {
                remove_table(&TableName::inet(name))?;
            }
        }
        // Include the PID in the name, because several processes may probe concurrently.
        let table = TableName::inet(&format!("{PROBE_TABLE_PREFIX}{}", std::process::id()));
        replace_table(&table, &build_table(probe, device))?;
        Ok(Self { table })
    }

    pub(super) fn read_packet_count(&self) -> Result<u64, FirewallError> {
        let counts = connect().and_then(|it| messages::read_packet_counts(&it, &self.table.name));
        // The table has two counters, unless another program has deleted it.
        let counts = counts.and_then(|it| {
            if it.is_empty() {
                Err(std::io::ErrorKind::NotFound.into())
            } else {
                Ok(it.values().sum())
            }
        });
        counts.map_err(FirewallError::Netlink)
    }
}

impl Drop for PlaintextCounter {
    fn drop(&mut self) {
        // Only log a failure. The leftover rules just count packets, and the next probe removes
        // them.
        if let Err(error) = remove_table(&self.table) {
            tracing::debug!(%error, "cannot remove the rules that count packets");
        }
    }
}

/// Builds the table that counts plaintext probe packets. Outbound packets are counted after
/// filtering (priority 0). Inbound packets are counted before filtering.
fn build_table(probe: &ReachabilityProbe, device: &str) -> Table {
    let host = probe.target.ip();
    // Matches the packets that have the probe's target at `end`.
    let match_probe = |end: End| {
        let is_target = address(Family::from_address(host), end).is(host);
        let (source, destination) = match probe.kind {
            ProbeKind::Tcp => (TCP_SPORT, TCP_DPORT),
            ProbeKind::Udp => (UDP_SPORT, UDP_DPORT),
            ProbeKind::Icmp => {
                let icmp = if host.is_ipv4() { "icmp" } else { "icmpv6" };
                return rule![
                    is_target,
                    raw(format!("{icmp} type {{ echo-request, echo-reply }}"))
                ];
            }
        };
        let (remote, local) =
            if end == End::Source { (source, destination) } else { (destination, source) };
        let has_local_port = (probe.source_port != 0).then(|| local.is(probe.source_port));
        rule![is_target, remote.is(probe.target.port()), has_local_port]
    };
    let mut table = Table::default();
    for (name, hook, interface, end, tag) in [
        ("clear_outbound", Hook::COUNT_PROBES_OUT, OIFNAME, End::Destination, Tag::REDIRECTED),
        ("clear_inbound", Hook::BEFORE_CONNTRACK_IN, IIFNAME, End::Source, Tag::DECRYPTED),
    ] {
        table.counters.insert(name.to_owned());
        let rule = rule![interface.is_not(device), match_probe(end), tag.is_absent(), count(name)];
        table.add_base_chain(name, hook, [rule]);
    }
    table
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};
    use std::time::Duration;

    use super::*;
    use crate::kernel::netfilter::nft::run_nft_list;
    use crate::test_support::test_netns::{in_new_netns, ip, nft};

    fn test_probe(target: &str, kind: ProbeKind) -> ReachabilityProbe {
        ReachabilityProbe {
            target: target.parse().expect("an address"),
            kind,
            source_port: 61_009,
            through: None,
            timeout: Duration::ZERO,
        }
    }

    #[test]
    fn rules_match_only_probe_flow_on_other_devices() {
        let web = build_table(&test_probe("10.1.0.3:443", ProbeKind::Tcp), "getvpn0");
        let ping = build_table(&test_probe("[fd00::3]:0", ProbeKind::Icmp), "getvpn0");
        for (rules, rule) in [
            (&web, "oifname != \"getvpn0\" ip daddr 10.1.0.3 tcp dport 443 tcp sport 61009 "),
            (&web, "iifname != \"getvpn0\" ip saddr 10.1.0.3 tcp sport 443 tcp dport 61009 "),
            (&ping, "ip6 daddr fd00::3 icmpv6 type { echo-request, echo-reply } "),
        ] {
            assert!(rules.to_string().contains(rule), "{rules}");
        }
    }

    /// Runs in a new network namespace, with both hosts on loopback.
    #[test]
    #[ignore = "needs root"]
    fn counts_only_packets_that_bypass_the_device() {
        in_new_netns(|| {
            ip("link set lo up");
            // No process has PID 0, so this table is orphaned.
            nft("table inet getvpn-reach-0\ntable inet getvpn-reach-1");
            for kind in [ProbeKind::Tcp, ProbeKind::Udp, ProbeKind::Icmp] {
                for target in ["10.1.0.3:443", "[fd00::3]:443"] {
                    PlaintextCounter::new(&test_probe(target, kind), "getvpn0").expect("rules");
                }
            }
            let host = SocketAddr::from(([127, 0, 0, 9], 443));
            let ours = UdpSocket::bind("127.0.0.1:61009").expect("a socket");
            let theirs = UdpSocket::bind(host).expect("a socket");
            for (device, counted) in [("getvpn0", 2), ("lo", 0)] {
                let counter =
                    PlaintextCounter::new(&test_probe("127.0.0.9:443", ProbeKind::Udp), device);
                let counter = counter.expect("rules");
                ours.send_to(b"?", host).expect("sent");
                let (_, from) = theirs.recv_from(&mut [0]).expect("receive the probe");
                theirs.send_to(b"!", from).expect("sent");
                ours.recv_from(&mut [0]).expect("receive the response");
                assert_eq!(counter.read_packet_count().expect("counters"), counted, "{device}");
            }
            assert_eq!(run_nft_list("tables").expect("a list"), "table inet getvpn-reach-1\n");
        });
    }
}
