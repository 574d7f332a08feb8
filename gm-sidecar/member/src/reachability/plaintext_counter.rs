//! Counts the plaintext packets of a reachability probe, meaning those that bypass the TUN device.
//!
//! An outbound packet counts only if it passes the firewall. An inbound packet counts even if the
//! firewall drops it. Other traffic between the two hosts is not counted, because the policy may
//! allow it in plaintext.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::Path;

use super::{ProbeKind, ReachabilityProbe};
use crate::kernel::netfilter::layout::{Hook, PROBE_TABLE_PREFIX, TableName, Tag};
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
        replace_table(&table, &render_ruleset(probe, device))?;
        Ok(Self { table })
    }

    pub(super) fn read_packet_count(&self) -> Result<u64, FirewallError> {
        let counts = connect().and_then(|it| messages::read_packet_counts(&it, &self.table.name));
        // The table has two counters, unless another program has deleted it.
        let counts = counts.and_then(|it| match it.is_empty() {
            true => Err(std::io::ErrorKind::NotFound.into()),
            false => Ok(it.values().sum()),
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

/// Renders the nftables rules that count plaintext probe packets. Outbound packets are counted
/// after filtering (priority 0). Inbound packets are counted before filtering.
fn render_ruleset(probe: &ReachabilityProbe, device: &str) -> String {
    let host = probe.target.ip();
    let (family, echo) = match host {
        IpAddr::V4(_) => ("ip", "icmp"),
        IpAddr::V6(_) => ("ip6", "icmpv6"),
    };
    // Render the nftables match for probe packets in one direction. The remote port is `dport` in
    // outbound packets and `sport` in inbound packets.
    let flow = |remote_port_field: &str, local_port_field: &str| {
        let protocol = match probe.kind {
            ProbeKind::Tcp => "tcp",
            ProbeKind::Udp => "udp",
            ProbeKind::Icmp => return format!("{echo} type {{ echo-request, echo-reply }}"),
        };
        let mut text = format!("{protocol} {remote_port_field} {}", probe.target.port());
        if probe.source_port != 0 {
            let _ = write!(text, " {protocol} {local_port_field} {}", probe.source_port);
        }
        text
    };
    let (to_host, from_host) = (flow("dport", "sport"), flow("sport", "dport"));
    format!(
        "\tcounter clear_outbound {{ }}\n\tcounter clear_inbound {{ }}\n\
         \tchain output {{\n\t\t{}\n\
         \t\toifname != \"{device}\" {family} daddr {host} {to_host} {} counter name clear_outbound\n\t}}\n\
         \tchain input {{\n\t\t{}\n\
         \t\tiifname != \"{device}\" {family} saddr {host} {from_host} {} counter name clear_inbound\n\t}}\n",
        Hook::COUNT_PROBES_OUT,
        Tag::REDIRECTED.is_absent(),
        Hook::BEFORE_CONNTRACK_IN,
        Tag::DECRYPTED.is_absent(),
    )
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};
    use std::time::Duration;

    use super::*;
    use crate::kernel::netfilter::nft::{apply_nft_script, run_nft_list};
    use crate::test_support::test_netns::{in_new_netns, ip};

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
        let web = render_ruleset(&test_probe("10.1.0.3:443", ProbeKind::Tcp), "getvpn0");
        let ping = render_ruleset(&test_probe("[fd00::3]:0", ProbeKind::Icmp), "getvpn0");
        for (rules, rule) in [
            (&web, "oifname != \"getvpn0\" ip daddr 10.1.0.3 tcp dport 443 tcp sport 61009 "),
            (&web, "iifname != \"getvpn0\" ip saddr 10.1.0.3 tcp sport 443 tcp dport 61009 "),
            (&ping, "ip6 daddr fd00::3 icmpv6 type { echo-request, echo-reply } "),
        ] {
            assert!(rules.contains(rule), "{rules}");
        }
    }

    /// Runs in a new network namespace, with both hosts on loopback.
    #[test]
    #[ignore = "needs root"]
    fn counts_only_packets_that_bypass_the_device() {
        in_new_netns(|| {
            ip("link set lo up");
            // No process has PID 0, so this table is orphaned.
            apply_nft_script("table inet getvpn-reach-0\ntable inet getvpn-reach-1")
                .expect("tables");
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
