//! The counters and addresses that the member's rules record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use gm_core::drop_sources::{DropSource, InboundDropReason};
use gm_core::recent_drops::RecentDrops;
use netlink_sys::Socket;
use runtime::{clock, log_event};

use crate::kernel::netfilter::layout::TableId;
use crate::kernel::netfilter::messages::list_counters;
use crate::kernel::netfilter::nft::{FirewallError, run_nft_list};
use crate::kernel::nftables::drops::{self, Reason};
use crate::kernel::nftables::firewall::{is_unmatched_source_counter, parse_unmatched_sources};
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
            has_unmatched |= new > 0 && is_unmatched_source_counter(&counter);
            let total = self.counts.entry(counter).or_default();
            *total = total.saturating_add(new);
        }
        if !reasons.is_empty() {
            let flows = drops::read_flows(socket, member, &reasons, clock::now());
            for flow in flows.map_err(FirewallError::Netlink)? {
                self.drops.set(flow);
            }
        }
        if has_unmatched {
            let listing = run_nft_list(&format!("table {}", TableId::Firewall.name(member)))?;
            for (source, destination) in parse_unmatched_sources(&listing) {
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
