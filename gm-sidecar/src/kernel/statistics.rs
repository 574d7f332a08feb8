//! The counters and addresses that the member's rules record.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::member_report::BlockedFlow;
use netlink_sys::Socket;
use runtime::{clock, log_event};

use crate::messages;
use crate::netfilter::layout::TableId;
use crate::netfilter::messages::read_packet_counts;
use crate::netfilter::nft::{FirewallError, run_nft_list};
use crate::nftables::firewall::{
    PlaintextSourceTracker, RecordedAddresses, blocked_flows, has_source_address_tracking,
};

const MAX_UNMATCHED_FLOW_SAMPLES: usize = 64;

#[derive(Clone, Default)]
pub(crate) struct Statistics {
    /// The firewall's packet counts since the member started.
    pub(crate) firewall: BTreeMap<String, u64>,
    /// The counters of the installed firewall, as last read.
    last_read: BTreeMap<String, u64>,
    /// Packets that NetworkPolicies dropped, by reason.
    pub(crate) policy_drops: BTreeMap<String, u64>,
    /// Samples of `(source, destination)` that match a permit rule's destination but not its
    /// source. Each is logged once.
    pub(crate) unmatched: BTreeSet<(IpAddr, IpAddr)>,
    pub(crate) plaintext_sources: PlaintextSourceTracker,
    pub(crate) blocked: BTreeSet<BlockedFlow>,
}

impl Statistics {
    /// Reads the counters. Runs `nft` only if a rule has recorded new addresses.
    pub(super) fn read(&mut self, socket: &Socket, member: &str) -> Result<(), FirewallError> {
        let read = |table: TableId| {
            read_packet_counts(socket, &table.name(member).name).map_err(FirewallError::Netlink)
        };
        self.policy_drops.extend(read(TableId::NetworkPolicies)?);
        let (mut has_new_addresses, mut has_blocked) = (false, false);
        for (counter, packets) in read(TableId::Firewall)? {
            let before = self.last_read.insert(counter.clone(), packets);
            let new = packets.saturating_sub(before.unwrap_or(0));
            has_new_addresses |= new > 0 && has_source_address_tracking(&counter);
            has_blocked |= new > 0 && counter.starts_with("closed_");
            let total = self.firewall.entry(counter).or_default();
            *total = total.saturating_add(new);
        }
        if has_blocked {
            self.blocked = blocked_flows::read(&TableId::Firewall.name(member).name);
        }
        if has_new_addresses {
            let listing = run_nft_list(&format!("table {}", TableId::Firewall.name(member)))?;
            let recorded = RecordedAddresses::parse(&listing);
            self.plaintext_sources
                .update(clock::now(), &recorded.plaintext_sources);
            for (source, destination) in recorded.unmatched {
                if self.unmatched.len() < MAX_UNMATCHED_FLOW_SAMPLES
                    && self.unmatched.insert((source, destination))
                {
                    log_event!(&messages::SOURCE_NOT_COVERED, %source, %destination);
                }
            }
        }
        Ok(())
    }

    pub(super) fn handle_firewall_replaced(&mut self, kept_counters: bool) {
        if !kept_counters {
            self.last_read.clear();
        }
        self.plaintext_sources.update(clock::now(), &[]);
    }
}
