//! Updates conntrack after a table has changed. NAT and the mark of an encrypted flow are stored
//! for each flow, so new rules alone do not affect the flows that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crds::feed::MigrationStep::InboundOnly;
use crds::services::ServiceProtocol;
use gm_core::feed::{Peer, ServiceFrontend};
use gm_core::ip::Family;
use netlink_packet_netfilter::conntrack::Protocol;

use crate::netfilter::conntrack::{self, ConntrackEntry};
use crate::netfilter::layout::{ENCRYPTED_FLOW, TableId};
use crate::nftables::Ruleset;

/// `old` is `None` if the table is new or its earlier contents are unknown.
pub(super) fn update(table: TableId, old: Option<&Ruleset>, new: &Ruleset) {
    let result = match table {
        TableId::Roster => release_flows(old, new),
        TableId::Services => delete_stale_translations(old, new),
        TableId::SnatExemption if old.is_none() => {
            conntrack::delete_matching(ConntrackEntry::is_masqueraded_esp)
        }
        _ => Ok(0),
    };
    match result {
        Ok(0) => {}
        Ok(count) => tracing::info!(?table, count, "updated conntrack entries for new rules"),
        Err(error) => {
            tracing::warn!(?table, %error, "cannot update conntrack; open flows keep the old rules until they are idle")
        }
    }
}

/// Lets flows continue unencrypted if either end has gone back to `InboundOnly`.
fn release_flows(old: Option<&Ruleset>, new: &Ruleset) -> io::Result<usize> {
    let is_inbound_only = |it: &Ruleset| it.rules.pod.step == InboundOnly;
    let releases_all = is_inbound_only(new) && !old.is_some_and(is_inbound_only);
    let plain_networks = |it: &Ruleset| {
        let networks = it.rules.pod.hosts.networks.iter();
        BTreeSet::from_iter(
            networks
                .filter(|(_, step)| **step == InboundOnly)
                .map(|it| *it.0),
        )
    };
    let networks = &plain_networks(new) - &old.map(plain_networks).unwrap_or_default();
    let old = old.map(|it| it.elements.peers.clone()).unwrap_or_default();
    let changes = old.diff(&new.elements.peers).into_iter();
    let released = changes.filter(|(_, before, after)| match (before, after) {
        // The flows were with the address's previous owner.
        (Some(Peer::Former), _) => false,
        (_, Some(Peer::Member(InboundOnly) | Peer::Released)) => true,
        // A late encrypted packet may have marked a flow again.
        (Some(Peer::Released), None) => true,
        _ => false,
    });
    let released: BTreeSet<_> = released.map(|(address, ..)| *address).collect();
    if released.is_empty() && networks.is_empty() && !releases_all {
        return Ok(0);
    }
    let is_released =
        |address| released.contains(&address) || networks.iter().any(|it| it.contains(&address));
    conntrack::clear_mark(ENCRYPTED_FLOW, |it| {
        releases_all
            || it.original.source.is_some_and(is_released)
            || it.reply.source.is_some_and(is_released)
    })
}

/// Applies DNAT again to UDP flows whose endpoint was removed, and to TCP connection attempts that
/// predate their Service's rule. Established TCP connections are left alone.
fn delete_stale_translations(old: Option<&Ruleset>, new: &Ruleset) -> io::Result<usize> {
    let old = old
        .map(|it| it.elements.frontends.clone())
        .unwrap_or_default();
    let changes = old.diff(&new.elements.frontends).into_iter();
    let changes = changes.filter(|(_, before, after)| match (before, after) {
        (Some(before), Some(after)) if before.serving.is_empty() => !after.serving.is_empty(),
        (Some(before), Some(after)) => !before.serving.is_subset(&after.serving),
        (Some(before), None) => !before.serving.is_empty(),
        (None, _) => true,
    });
    let changes: BTreeMap<_, _> = changes.map(|(target, _, after)| (*target, after)).collect();
    if changes.is_empty() {
        return Ok(0);
    }
    let is_stale = |entry: &ConntrackEntry| {
        let ConntrackEntry {
            original, reply, ..
        } = entry;
        let address = original.destination?;
        let target = ServiceFrontend {
            family: Family::from_address(address),
            address: Some(address),
            protocol: match original.protocol? {
                Protocol::Udp => ServiceProtocol::Udp,
                Protocol::Tcp => ServiceProtocol::Tcp,
                _ => return None,
            },
            port: original.destination_port?,
        };
        let node_port = ServiceFrontend {
            address: None,
            ..target
        };
        let at_node = || {
            changes
                .get(&node_port)
                .filter(|_| new.elements.nodes.contains(&address))
        };
        Some(
            match (target.protocol, changes.get(&target).or_else(at_node)?) {
                (ServiceProtocol::Udp, Some(it)) if !it.serving.is_empty() => !it
                    .serving
                    .contains(&(reply.source?, reply.source_port?).into()),
                // An encrypted flow keeps its endpoint until there is another. Without its entry, it
                // would go to the node unencrypted once the pod no longer translates the Service.
                (ServiceProtocol::Udp, _) => entry.mark & ENCRYPTED_FLOW == 0,
                _ => !entry.has_seen_reply && reply.source == original.destination,
            },
        )
    };
    conntrack::delete_matching(|entry| is_stale(entry) == Some(true))
}
