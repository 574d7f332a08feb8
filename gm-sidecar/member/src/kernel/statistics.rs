//! The counters and addresses that the member's rules record.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Instant;

use gm_core::drop_sources::{DropSource, InboundDropReason};
use gm_core::recent_drops::{DroppedPackets, RecentDrops};
use gm_firewall::Reason;
use gm_firewall::layout::TableId;
use gm_firewall::nft::{FAMILIES, ListedElement, with_family};
use gm_firewall::rules::drops::{self};
use gm_firewall::rules::firewall::{UNMATCHED_SOURCE_COUNTER, UNMATCHED_SOURCE_SET};
use netlink_sys::Socket;
use runtime::{clock, log_event};

use crate::kernel::netfilter::messages::{list_counters, list_sets};
use crate::kernel::netfilter::nft::FirewallError;
use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::messages;

const MAX_UNMATCHED_FLOW_SAMPLES: usize = 64;

#[derive(Clone, Default)]
pub(crate) struct Statistics {
    /// The packet counts of all tables since the member started, by the name of the counter.
    pub(crate) counts: BTreeMap<String, u64>,
    /// The counters of the installed tables, as last read.
    last_read: BTreeMap<(TableId, String), u64>,
    /// Samples of `(source, destination)` that match a permit rule's destination but not its
    /// source. Each is logged once.
    pub(crate) unmatched: BTreeSet<(IpAddr, IpAddr)>,
    pub(crate) drops: RecentDrops,
}

impl Statistics {
    /// Reads the counters, and the addresses behind those that have grown.
    pub(super) fn read(&mut self, socket: &Socket, member: &str) -> Result<(), FirewallError> {
        let mut reasons = BTreeSet::new();
        let mut has_unmatched = false;
        for message in list_counters(socket).map_err(FirewallError::Netlink)? {
            let table = message.table().and_then(|name| TableId::find(member, name));
            let Some((table, (counter, packets))) = table.zip(message.counter()) else {
                continue;
            };
            let reason = Reason::from_label(&counter);
            if reason.is_some_and(Reason::is_consumed) {
                continue;
            }
            let before = self.last_read.insert((table, counter.clone()), packets);
            let new = packets.saturating_sub(before.unwrap_or(0));
            reasons.extend(reason.filter(|_| new > 0));
            has_unmatched |= new > 0 && counter == UNMATCHED_SOURCE_COUNTER;
            let total = self.counts.entry(counter).or_default();
            *total = total.saturating_add(new);
        }
        if !reasons.is_empty() {
            let flows = read_dropped_flows(socket, member, &reasons, clock::now());
            for flow in flows.map_err(FirewallError::Netlink)? {
                self.drops.set(flow);
            }
        }
        if has_unmatched {
            for (source, destination) in
                read_unmatched_sources(member).map_err(FirewallError::Netlink)?
            {
                if self.unmatched.len() < MAX_UNMATCHED_FLOW_SAMPLES
                    && self.unmatched.insert((source, destination))
                {
                    log_event!(&messages::SOURCE_NOT_COVERED, %source, %destination);
                }
            }
        }
        Ok(())
    }

    /// Call this when the counters of `table` have started again.
    pub(super) fn forget_counters(&mut self, table: TableId) {
        self.last_read.retain(|(other, _), _| *other != table);
    }

    /// Returns the hosts whose protected traffic arrived unencrypted.
    pub(crate) fn plaintext_senders(&self) -> impl Iterator<Item = DropSource> {
        self.drops.as_slice().iter().filter_map(|flow| {
            Some(DropSource {
                group_id: flow.group_id?,
                source: flow.peer?,
                sender_id: None,
                reason: InboundDropReason::Plaintext,
                packets: flow.packets,
                last_seen: flow.last_seen,
            })
        })
    }
}

fn read_unmatched_sources(member: &str) -> io::Result<Vec<(IpAddr, IpAddr)>> {
    let table = TableId::Firewall.name(member);
    let mut client = SetElementClient::default();
    let mut samples = Vec::new();
    for family in FAMILIES {
        let elements = client.list_elements(&table, with_family(UNMATCHED_SOURCE_SET, family))?;
        samples.extend(elements.iter().filter_map(ListedElement::address_pair));
    }
    Ok(samples)
}

/// Reads the flows that the tables of `member` have recorded for the `reasons`.
pub(super) fn read_dropped_flows(
    socket: &Socket,
    member: &str,
    reasons: &BTreeSet<Reason>,
    now: Instant,
) -> io::Result<Vec<DroppedPackets>> {
    let mut client = SetElementClient::default();
    let mut flows: Vec<DroppedPackets> = Vec::new();
    for message in list_sets(socket)? {
        let parse = || {
            let set = message.set()?;
            Some((TableId::find(member, message.table()?)?, set, drops::identify_set(set)?))
        };
        let Some((table, set, (reason, group_id))) = parse() else {
            continue;
        };
        if !reasons.contains(&reason) {
            continue;
        }
        for element in client.list_elements(&table.name(member), set.to_owned())? {
            let flow = element.flow();
            let idle = drops::TIMEOUT.saturating_sub(element.expires_in);
            flows.push(DroppedPackets {
                reason: reason.label(),
                group_id,
                direction: reason.direction(),
                peer: flow.map(|(peer, ..)| peer),
                protocol: flow.map_or(0, |(_, protocol, _)| protocol),
                port: flow.map_or(0, |(.., port)| port),
                packets: element.packets,
                bytes: element.bytes,
                last_seen: now.checked_sub(idle).unwrap_or(now),
            });
        }
    }
    // Two tables can record the same flow, and the later one should count.
    flows.sort_by_key(|flow| flow.last_seen);
    Ok(flows)
}
