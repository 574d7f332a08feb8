//! Counts the packets of a reachability probe that bypass the TUN device.
//!
//! A packet of the probe's flow was plaintext on the wire if it left on another device after
//! passing the firewall, or arrived on another device, even if it was then dropped. Other flows
//! between the two hosts are not counted, because the policy may allow them in plaintext.

use std::fmt::Write as _;
use std::net::IpAddr;
use std::path::Path;

use super::{Means, Question};
use crate::firewall::{GuardError, Inspection, TableFamily, commit, list, remove_table, without};

/// Name prefix of the counter tables, followed by the PID. No member's table has this prefix.
const TABLE: &str = "getvpn-reach-";

/// Temporary nftables table that counts a probe's plaintext packets. The table is removed on drop.
pub(super) struct Watch {
    table: String,
}

impl Watch {
    /// Installs the counter rules, after removing tables left by dead processes.
    pub(super) fn new(question: &Question, device: &str) -> Result<Self, GuardError> {
        let listing = list(&["tables", "inet"])?;
        let runs = |process: &str| Path::new("/proc").join(process).exists();
        for table in abandoned(&listing, runs) {
            remove_table(TableFamily::Inet, table)?;
        }
        // Include the PID in the name, because several processes may probe concurrently.
        let table = format!("{TABLE}{}", std::process::id());
        commit(&rules(&table, question, device))?;
        Ok(Self { table })
    }

    pub(super) fn packets(&self) -> Result<u64, GuardError> {
        let listing = list(&["table", "inet", &self.table])?;
        Ok(Inspection::parse(&listing).counters.values().sum())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // A failure is harmless: leftover rules only count packets, and the next probe removes
        // them.
        if let Err(error) = remove_table(TableFamily::Inet, &self.table) {
            tracing::debug!(%error, "cannot remove the rules that count packets");
        }
    }
}

/// Returns the counter tables in `listing` whose process is no longer running.
fn abandoned(listing: &str, runs: impl Fn(&str) -> bool) -> Vec<&str> {
    let tables = listing
        .lines()
        .filter_map(|line| line.strip_prefix("table inet "));
    let is_abandoned = |table: &&str| {
        let process = table.strip_prefix(TABLE);
        process.is_some_and(|process| !runs(process))
    };
    tables.filter(is_abandoned).collect()
}

/// Returns the counter rules. Outbound packets are counted after the `filter` priority (0), and
/// inbound packets before any filtering.
fn rules(table: &str, question: &Question, device: &str) -> String {
    let host = question.target.ip();
    let (family, echo) = match host {
        IpAddr::V4(_) => ("ip", "icmp"),
        IpAddr::V6(_) => ("ip6", "icmpv6"),
    };
    // `theirs` and `ours` are the `nft` field names for the remote and the local port.
    let flow = |theirs: &str, ours: &str| {
        let protocol = match question.means {
            Means::Tcp => "tcp",
            Means::Udp => "udp",
            Means::Icmp => return format!("{echo} type {{ echo-request, echo-reply }}"),
        };
        let mut text = format!("{protocol} {theirs} {}", question.target.port());
        if question.source_port != 0 {
            let _ = write!(text, " {protocol} {ours} {}", question.source_port);
        }
        text
    };
    let (to_host, from_host) = (flow("dport", "sport"), flow("sport", "dport"));
    format!(
        "{}table inet {table} {{\n\
         \tcounter clear_outbound {{ }}\n\tcounter clear_inbound {{ }}\n\
         \tchain output {{\n\t\ttype filter hook postrouting priority 10; policy accept;\n\
         \t\toifname != \"{device}\" {family} daddr {host} {to_host} counter name clear_outbound\n\t}}\n\
         \tchain input {{\n\t\ttype filter hook prerouting priority -300; policy accept;\n\
         \t\tiifname != \"{device}\" {family} saddr {host} {from_host} counter name clear_inbound\n\t}}\n}}\n",
        without("inet", table)
    )
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};
    use std::time::Duration;

    use super::*;
    use crate::firewall::nft;
    use crate::test_netns::{in_own_network, ip};

    fn question(target: &str, means: Means) -> Question {
        Question {
            target: target.parse().expect("an address"),
            means,
            source_port: 61_009,
            through: None,
            patience: Duration::ZERO,
        }
    }

    #[test]
    fn only_the_question_and_its_answer_are_counted_and_only_beside_the_device() {
        let web = rules("t", &question("10.1.0.3:443", Means::Tcp), "getvpn0");
        let ping = rules("t", &question("[fd00::3]:0", Means::Icmp), "getvpn0");
        for (rules, rule) in [
            (
                &web,
                "oifname != \"getvpn0\" ip daddr 10.1.0.3 tcp dport 443 tcp sport 61009 counter",
            ),
            (
                &web,
                "iifname != \"getvpn0\" ip saddr 10.1.0.3 tcp sport 443 tcp dport 61009 counter",
            ),
            (
                &ping,
                "ip6 daddr fd00::3 icmpv6 type { echo-request, echo-reply } counter",
            ),
        ] {
            assert!(rules.contains(rule), "{rules}");
        }
    }

    #[test]
    fn only_what_a_program_left_that_does_not_run_any_more_is_removed() {
        let listing = "table inet getvpn_m-1\ntable inet getvpn_reach-7\ntable inet getvpn-reach-7\n\
                       table inet getvpn-reach-8\n";
        let found = abandoned(listing, |process| process == "8");
        assert_eq!(found, ["getvpn-reach-7"]);
    }

    /// Runs in a new network namespace, with both hosts on loopback.
    #[test]
    #[ignore = "needs root"]
    fn the_kernel_counts_what_goes_past_the_device_and_not_what_takes_it() {
        in_own_network(|| {
            ip("link set lo up");
            // No process has PID 0, so this table is orphaned.
            nft(&["add", "table", "inet", "getvpn-reach-0"], "").expect("a table");
            for means in [Means::Tcp, Means::Udp, Means::Icmp] {
                for target in ["10.1.0.3:443", "[fd00::3]:443"] {
                    Watch::new(&question(target, means), "getvpn0").expect("rules");
                }
            }
            let host = SocketAddr::from(([127, 0, 0, 9], 443));
            let ours = UdpSocket::bind("127.0.0.1:61009").expect("a socket");
            let theirs = UdpSocket::bind(host).expect("a socket");
            for (device, counted) in [("getvpn0", 2), ("lo", 0)] {
                let watch = Watch::new(&question("127.0.0.9:443", Means::Udp), device);
                let watch = watch.expect("rules");
                ours.send_to(b"?", host).expect("sent");
                let (_, from) = theirs.recv_from(&mut [0]).expect("receive the probe");
                theirs.send_to(b"!", from).expect("sent");
                ours.recv_from(&mut [0]).expect("receive the response");
                assert_eq!(watch.packets().expect("counters"), counted, "{device}");
            }
            let left = nft(&["list", "tables"], "").expect("a list").stdout;
            assert_eq!(String::from_utf8_lossy(&left), "");
        });
    }
}
