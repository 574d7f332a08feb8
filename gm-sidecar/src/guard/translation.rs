//! Encrypted packets keep their addresses, whatever this host translates for others.
//!
//! A gateway often gives everything that leaves by its uplink an address of its own (`masquerade`). Whoever receives an
//! encrypted packet with another address than its sender gave it drops it. So our packets are given their own address before
//! others can give them one. The kernel does that once for a connection, and has to follow connections for it: only where it
//! does so for others anyway.

use std::net::IpAddr;
use std::{fs, io};

use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_netfilter::conntrack::{
    ConntrackAttribute, ConntrackMessage, IPTuple, ProtoTuple, Tuple,
};
use netlink_packet_netfilter::{NetfilterMessageInner, NetfilterProtoFamily};

use super::{GuardError, nft, remove_table, table, without};
use crate::netfilter::{self, connect, receive, send};

/// UDP port of ESP in UDP (RFC 3948 §2.1).
const ESP_IN_UDP_PORT: u16 = 4500;

/// Tables of the older kernel interface for rules, by IP version.
const OLDER: [&str; 2] = ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"];

/// Exempts what bears `mark` from translation where others translate what leaves, and only there.
/// Errors: [`GuardError`]; firewall rules do not depend on it.
pub fn keep_addresses(member: &str, mark: u32) -> Result<(), GuardError> {
    let own = own_table(member);
    let output = nft(&["list", "chains"], "")?;
    let chains = String::from_utf8_lossy(&output.stdout);
    let is_there = chains.contains(&format!("table inet {own} {{"));
    let older = |path| fs::read_to_string(path).is_ok_and(|names| names.contains("nat"));
    match (
        translates(&chains, &own) || OLDER.iter().any(older),
        is_there,
    ) {
        (true, false) => {
            nft(&["-f", "-"], &ruleset(&own, mark))?;
            match forget_translated() {
                Ok(forgotten) => {
                    tracing::info!(
                        forgotten,
                        "this host uses address translation; encrypted packets are exempt"
                    );
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot reset address translations of encrypted packets; they continue until the flow is idle");
                }
            }
            Ok(())
        }
        (false, true) => remove_table(&own),
        (true, true) | (false, false) => Ok(()),
    }
}

/// Forgets which encrypted packets were given another address before there was an exemption: the kernel goes on with that as
/// long as packets come. Answers how many flows there were.
fn forget_translated() -> io::Result<usize> {
    let socket = connect()?;
    let all = ConntrackMessage::Get(Vec::new());
    send(&socket, NetfilterProtoFamily::Unspec, all, NLM_F_DUMP)?;
    let mut translated = Vec::new();
    receive(&socket, |message| {
        if let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = message.inner {
            translated.extend(translated_esp(attributes));
        }
    })?;
    let count = translated.len();
    for (family, original) in translated {
        netfilter::forget(&socket, family, original)?;
    }
    Ok(count)
}

/// What the sender of a flow of ESP in UDP sends, if its answers go to another address than its own.
fn translated_esp(
    attributes: Vec<ConntrackAttribute>,
) -> Option<(NetfilterProtoFamily, Vec<Tuple>)> {
    let (mut original, mut reply) = (None, None);
    for attribute in attributes {
        match attribute {
            ConntrackAttribute::CtaTupleOrig(tuples) => original = Some(tuples),
            ConntrackAttribute::CtaTupleReply(tuples) => reply = Some(tuples),
            _ => {}
        }
    }
    let original = original?;
    let parts = original.iter().filter_map(|tuple| match tuple {
        Tuple::Proto(parts) => Some(parts),
        _ => None,
    });
    let mut parts = parts.flatten();
    let is_esp = parts.any(|part| matches!(part, ProtoTuple::DestinationPort(ESP_IN_UDP_PORT)));
    let [source, _] = addresses(&original);
    let [_, answered] = addresses(&reply?);
    if !is_esp || source == answered {
        return None;
    }
    let family = match source? {
        IpAddr::V4(_) => NetfilterProtoFamily::IPv4,
        IpAddr::V6(_) => NetfilterProtoFamily::IPv6,
    };
    Some((family, original))
}

fn addresses(tuples: &[Tuple]) -> [Option<IpAddr>; 2] {
    let mut addresses = [None; 2];
    for tuple in tuples {
        if let Tuple::Ip(parts) = tuple {
            for part in parts {
                match part {
                    IPTuple::SourceAddress(address) => addresses[0] = Some(*address),
                    IPTuple::DestinationAddress(address) => addresses[1] = Some(*address),
                    _ => {}
                }
            }
        }
    }
    addresses
}

/// Removes the exemption of `member`, if there is one.
pub(super) fn remove(member: &str) -> Result<(), GuardError> {
    remove_table(&own_table(member))
}

fn own_table(member: &str) -> String {
    format!("{}_addresses", table(member))
}

/// Whether a listing of chains has one of another table that translates what leaves.
fn translates(chains: &str, own: &str) -> bool {
    let mut ours = false;
    chains.lines().any(|line| {
        let line = line.trim();
        if line.starts_with("table ") {
            ours = line == format!("table inet {own} {{");
        }
        !ours && line.starts_with("type nat hook postrouting ")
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
    use crate::own_network::in_own_network;

    #[test]
    fn only_where_others_translate_what_leaves_is_there_an_exemption() {
        in_own_network(|| {
            let listed = || nft(&["list", "ruleset"], "").expect("nft").stdout;
            let keeps = || {
                keep_addresses("m-1", 0x47).expect("the kernel takes it");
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
