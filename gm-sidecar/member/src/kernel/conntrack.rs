//! Updates conntrack after a table has changed. NAT and the mark of an encrypted flow are stored
//! for each flow, so new rules alone do not affect the flows that exist.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use crds::feed::MigrationStep::InboundOnly;
use crds::services::ServiceProtocol;
use gm_core::feed::{Peer, ServiceFrontend};
use gm_core::ip::Family;
use netlink_packet_netfilter::conntrack::Protocol;

use crate::agent_channel::{self, Call};
use crate::kernel::netfilter::conntrack::{self, ConntrackEntry, ConntrackTuple};
use crate::kernel::netfilter::layout::{CHAINED_FLOW, ENCRYPTED_FLOW, NEW_OWNER_FLOW, TableId};
use crate::kernel::nftables::Ruleset;
use crate::kernel::open_connections::udp_flows;

/// kube-proxy's timeout for half-closed connections. With the kernel's 60 s, a later response would
/// no longer be translated.
const CLOSE_WAIT_SECONDS: u32 = 3600;

/// `old` is `None` if the table is new or its earlier contents are unknown.
pub(super) fn update(table: TableId, old: Option<&Ruleset>, new: &Ruleset) {
    let result = match table {
        TableId::Connections if old.is_none() => {
            conntrack::raise_close_wait_timeout(CLOSE_WAIT_SECONDS).map(|()| 0)
        }
        TableId::Roster => release_flows(old, new),
        TableId::Services => update_translations(old, new),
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
        BTreeSet::from_iter(networks.filter(|(_, step)| **step == InboundOnly).map(|it| *it.0))
    };
    let networks = &plain_networks(new) - &old.map(plain_networks).unwrap_or_default();
    let is_first = old.is_none();
    let old = old.map(|it| it.elements.peers.clone()).unwrap_or_default();
    let changes = old.diff(&new.elements.peers);
    // An outsider that opened flows from a former member's address has gone too.
    let blocked = changes.iter().filter(|(_, before, after)| {
        *before < Some(&Peer::Former) && *after == Some(&Peer::Former)
    });
    let blocked = BTreeSet::from_iter(blocked.map(|(address, ..)| **address));
    if !blocked.is_empty() && !is_first {
        conntrack::clear_mark(NEW_OWNER_FLOW, |entry| {
            entry.original.source.is_some_and(|source| blocked.contains(&source))
        })?;
    }
    let changes = changes.into_iter();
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
            // Conntrack does not know the endpoint. The next packet sets the mark again.
            || it.mark & CHAINED_FLOW != 0
            || it.original.source.is_some_and(is_released)
            || it.reply.source.is_some_and(is_released)
    })
}

/// Has the node agent move the flows to `services` into the pod, so that they keep their endpoints.
fn take_over_udp_flows(new: &Ruleset, services: BTreeSet<SocketAddr>) {
    let rules = &new.rules.pod;
    // The agent reads the node's whole table. A pod that joins has not tracked its flows yet.
    if rules.uid_on_node.is_some()
        && !services.is_empty()
        && (rules.step == InboundOnly || udp_flows::has_untranslated(&services).unwrap_or(true))
        && let Err(error) = agent_channel::call::<()>(&Call::AdoptUdpFlows { services })
    {
        tracing::warn!(%error, "cannot take over the pod's UDP flows from the node");
    }
}

/// Moves UDP flows between the node and the pod. Applies DNAT again to those that are left or whose
/// endpoint was removed, and to TCP connection attempts that predate their Service's rule.
/// Established TCP connections are left alone.
fn update_translations(old: Option<&Ruleset>, new: &Ruleset) -> io::Result<usize> {
    let old = old.map(|it| it.elements.frontends.clone()).unwrap_or_default();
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
    let find_change = |tuple: &ConntrackTuple| {
        let address = tuple.destination?;
        let target = ServiceFrontend {
            family: Family::from_address(address),
            address: Some(address),
            protocol: match tuple.protocol? {
                Protocol::Udp => ServiceProtocol::Udp,
                Protocol::Tcp => ServiceProtocol::Tcp,
                _ => return None,
            },
            port: tuple.destination_port?,
        };
        let node_port = ServiceFrontend { address: None, ..target };
        let at_node = || changes.get(&node_port).filter(|_| new.elements.nodes.contains(&address));
        changes.get(&target).or_else(at_node).copied()
    };
    // An encrypted flow keeps its endpoint until there is another. Without its entry, it would go to
    // the node unencrypted once the pod no longer translates the Service.
    let is_plaintext = |entry: &ConntrackEntry| entry.mark & ENCRYPTED_FLOW == 0;
    let is_stale = |entry: &ConntrackEntry| {
        let (original, reply) = (&entry.original, &entry.reply);
        // The pod's own DNAT chose this Service, and conntrack does not know the endpoint.
        if reply.source != original.destination
            && find_change(&reply.reversed()).is_some_and(|after| after.is_some())
        {
            let is_left_to_node = !entry.has_seen_reply && entry.mark & CHAINED_FLOW == 0;
            return Some(original.protocol == Some(Protocol::Udp) || is_left_to_node);
        }
        if original.protocol != Some(Protocol::Udp) {
            find_change(original)?;
            return Some(!entry.has_seen_reply && reply.source == original.destination);
        }
        Some(match find_change(original) {
            Some(None) => false,
            Some(Some(it)) if it.serving.is_empty() => is_plaintext(entry),
            Some(Some(it)) => !it.serving.contains(&(reply.source?, reply.source_port?).into()),
            // If a response created the entry, the requests count as its replies.
            None => find_change(reply)?.is_some() && is_plaintext(entry),
        })
    };

    let udp = || changes.iter().filter(|(it, _)| it.protocol == ServiceProtocol::Udp);
    let added = udp().filter(|(it, _)| old.get(it).is_none());
    let added = added.filter_map(|(it, _)| Some(SocketAddr::new(it.address?, it.port)));
    take_over_udp_flows(new, added.collect());
    let count = conntrack::delete_matching(|entry| is_stale(entry) == Some(true))?;
    if udp().any(|(_, after)| after.is_none()) {
        udp_flows::hand_back(|it| is_plaintext(it) && find_change(&it.original) == Some(None))?;
    }
    Ok(count)
}
