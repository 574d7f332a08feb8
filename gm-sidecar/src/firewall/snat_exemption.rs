//! Exempts ESP packets from the host's source NAT.
//!
//! Gateways often masquerade all traffic on their uplink, but receivers drop ESP packets whose
//! source address was rewritten. An earlier NAT chain therefore maps our packets to their own
//! address, which works because the kernel chooses a translation only once per connection. The
//! chain requires conntrack, so it is installed only if the host already uses NAT.

use std::{fs, io};

use super::{GuardError, TableFamily, commit, list, remove_table, table, without};
use crate::netfilter::conntrack;

/// Port of UDP-encapsulated ESP (RFC 3948 §2.1).
const ESP_IN_UDP_PORT: u16 = 4500;

/// Files that list the iptables-legacy tables for IPv4 and IPv6.
const OLDER: [&str; 2] = ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"];

/// Returns whether iptables-legacy has a NAT table. The kernel sends no event when one appears.
pub fn has_legacy_nat() -> bool {
    let has_nat = |path| fs::read_to_string(path).is_ok_and(|names| names.contains("nat"));
    OLDER.iter().any(has_nat)
}

/// Exempts packets with `mark` from source NAT if the host has third-party source NAT rules, and
/// removes the exemption otherwise. Returns whether the host uses any kind of NAT. Errors: Returns
/// a [`FirewallError`] if `nft` fails.
pub fn keep_addresses(member: &str, mark: u32) -> Result<bool, GuardError> {
    let own = own_table(member);
    let chains = list(&["chains"])?;
    let is_there = chains.contains(&format!("table inet {own} {{"));
    let is_needed = translates(&chains, "postrouting") || has_legacy_nat();
    if is_needed && !is_there {
        commit(&ruleset(&own, mark))?;
        match forget_translated() {
            Ok(forgotten) => tracing::info!(
                forgotten,
                "this host uses address translation; encrypted packets are exempt"
            ),
            Err(error) => {
                tracing::warn!(%error, "cannot delete conntrack entries of source-NATed ESP flows; the flows stay translated until they are idle");
            }
        }
    } else if is_there && !is_needed {
        remove(member)?;
    }
    Ok(is_needed || translates(&chains, "prerouting"))
}

/// Deletes the conntrack entries of ESP flows that were source-NATed before the exemption existed.
/// Active flows would otherwise keep their entries alive. Returns the number deleted.
fn forget_translated() -> io::Result<usize> {
    conntrack::forget(|sent, answered| {
        sent.destination_port == Some(ESP_IN_UDP_PORT) && sent.source != answered.destination
    })
}

/// Removes the source NAT exemption of `member`, if there is one.
pub(super) fn remove(member: &str) -> Result<(), GuardError> {
    remove_table(TableFamily::Inet, &own_table(member))
}

fn own_table(member: &str) -> String {
    format!("{}_addresses", table(member))
}

/// Returns whether the output of `nft list chains` has a third-party NAT chain at `hook`.
fn translates(chains: &str, hook: &str) -> bool {
    let members = format!("table inet {}", table(""));
    let nat = format!("type nat hook {hook} ");
    let mut ours = false;
    chains.lines().any(|line| {
        let line = line.trim();
        if line.starts_with("table ") {
            ours = line.starts_with(&members);
        }
        !ours && line.starts_with(&nat)
    })
}

fn ruleset(table: &str, mark: u32) -> String {
    let keep = |version: &str, protocol: &str| {
        format!(
            "\t\tmeta nfproto {version} meta mark {mark:#x} snat {protocol} to {protocol} saddr\n"
        )
    };
    format!(
        "{}table inet {table} {{\n\tchain kept {{\n\
         \t\ttype nat hook postrouting priority 99; policy accept;\n{}{}\t}}\n}}\n",
        without("inet", table),
        keep("ipv4", "ip"),
        keep("ipv6", "ip6"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::nft;
    use crate::test_netns::in_own_network;

    #[test]
    #[ignore = "needs root"]
    fn only_where_others_translate_what_leaves_is_there_an_exemption() {
        in_own_network(|| {
            let listed = || nft(&["list", "ruleset"], "").expect("nft").stdout;
            let keeps = || {
                keep_addresses("m-1", 0x47).expect("sync the SNAT exemption");
                String::from_utf8_lossy(&listed()).contains("getvpn_m-1_addresses")
            };
            let chain = |kind: &str| {
                let rules = format!("table ip other {{ chain c {{ type {kind}; }}; }}");
                nft(&["-f", "-"], &rules).expect("nft");
            };
            assert!(!keeps());
            chain("nat hook prerouting priority -100");
            assert!(!keeps());
            nft(&["-f", "-"], "delete table ip other").expect("nft");
            chain("nat hook postrouting priority 100");
            assert!(keeps() && keeps());
            nft(&["-f", "-"], "delete table ip other").expect("nft");
            assert!(!keeps());
        });
    }
}
