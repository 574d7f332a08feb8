//! Exempts ESP packets from the host's source NAT.
//!
//! Gateways often masquerade all traffic on their uplink. Receivers, however, drop an ESP packet if
//! its source address was rewritten. This module adds a NAT chain that runs first and applies a
//! no-op SNAT to our packets. The kernel translates each connection only once, so the host's rules
//! then have no effect.
//!
//! The chain requires conntrack, so it is installed only if the host already uses NAT.

use std::{fs, io};

use super::{
    FirewallError, TableFamily, apply_nft_script, format_delete_table_script, remove_table,
    run_nft_list, table_name,
};
use crate::netfilter::conntrack;

/// Port of UDP-encapsulated ESP (RFC 3948 §2.1).
const ESP_IN_UDP_PORT: u16 = 4500;

/// Files that list the iptables-legacy tables for IPv4 and IPv6.
const IPTABLES_LEGACY_PROC_FILES: [&str; 2] =
    ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"];

/// Returns whether iptables-legacy has a NAT table. The kernel sends no event when one appears.
pub fn has_iptables_legacy_nat() -> bool {
    let has_nat = |path| fs::read_to_string(path).is_ok_and(|names| names.contains("nat"));
    IPTABLES_LEGACY_PROC_FILES.iter().any(has_nat)
}

/// Installs or removes the rules that exempt the member's packets from source NAT. They are needed
/// only if the host has third-party source NAT rules.
///
/// `mark` is the member's `SO_MARK` value. Returns whether the host uses any kind of NAT.
///
/// # Errors
///
/// Returns a [`FirewallError`] if `nft` fails.
pub fn sync_snat_exemption(member: &str, mark: u32) -> Result<bool, FirewallError> {
    let own = exemption_table_name(member);
    let chains = run_nft_list(&["chains"])?;
    let is_installed = chains.contains(&format!("table inet {own} {{"));
    let is_needed = has_nat_chain(&chains, "postrouting") || has_iptables_legacy_nat();
    if is_needed && !is_installed {
        apply_nft_script(&build_exemption_ruleset(&own, mark))?;
        match delete_snat_entries() {
            Ok(forgotten) => tracing::info!(
                forgotten,
                "this host uses address translation; encrypted packets are exempt"
            ),
            Err(error) => {
                tracing::warn!(%error, "cannot delete conntrack entries of source-NATed ESP flows; the flows stay translated until they are idle");
            }
        }
    } else if is_installed && !is_needed {
        remove_snat_exemption(member)?;
    }
    Ok(is_needed || has_nat_chain(&chains, "prerouting"))
}

/// Deletes the conntrack entries of source-NATed ESP flows and returns their number. An active flow
/// would otherwise keep its NAT mapping, even after ESP is exempted from NAT.
fn delete_snat_entries() -> io::Result<usize> {
    conntrack::delete_matching(|original, reply| {
        original.destination_port == Some(ESP_IN_UDP_PORT) && original.source != reply.destination
    })
}

/// Removes the source NAT exemption of `member`, if there is one.
pub(super) fn remove_snat_exemption(member: &str) -> Result<(), FirewallError> {
    remove_table(TableFamily::Inet, &exemption_table_name(member))
}

fn exemption_table_name(member: &str) -> String {
    format!("{}_addresses", table_name(member))
}

/// Returns whether the output of `nft list chains` has a third-party NAT chain at `hook`.
fn has_nat_chain(chains: &str, hook: &str) -> bool {
    let members = format!("table inet {}", table_name(""));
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

fn build_exemption_ruleset(table: &str, mark: u32) -> String {
    let keep = |version: &str, protocol: &str| {
        format!(
            "\t\tmeta nfproto {version} meta mark {mark:#x} snat {protocol} to {protocol} saddr\n"
        )
    };
    format!(
        "{}table inet {table} {{\n\tchain kept {{\n\
         \t\ttype nat hook postrouting priority 99; policy accept;\n{}{}\t}}\n}}\n",
        format_delete_table_script("inet", table),
        keep("ipv4", "ip"),
        keep("ipv6", "ip6"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::firewall::run_nft;
    use crate::test_support::test_netns::in_new_netns;

    #[test]
    #[ignore = "needs root"]
    fn exemption_exists_only_with_third_party_snat() {
        in_new_netns(|| {
            let listed = || run_nft(&["list", "ruleset"], "").expect("nft").stdout;
            let is_exempt = || {
                sync_snat_exemption("m-1", 0x47).expect("sync the SNAT exemption");
                String::from_utf8_lossy(&listed()).contains("getvpn_m-1_addresses")
            };
            let chain = |kind: &str| {
                let rules = format!("table ip other {{ chain c {{ type {kind}; }}; }}");
                run_nft(&["-f", "-"], &rules).expect("nft");
            };
            assert!(!is_exempt());
            chain("nat hook prerouting priority -100");
            assert!(!is_exempt());
            run_nft(&["-f", "-"], "delete table ip other").expect("nft");
            chain("nat hook postrouting priority 100");
            assert!(is_exempt() && is_exempt());
            run_nft(&["-f", "-"], "delete table ip other").expect("nft");
            assert!(!is_exempt());
        });
    }
}
