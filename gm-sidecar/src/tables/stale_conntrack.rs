//! Deletes stale conntrack entries when a Service changes, so that DNAT is applied again.
//!
//! NAT rules see only the first packet of a connection, which causes two problems. An active UDP
//! flow keeps using a removed endpoint. A TCP connection attempt that predates the DNAT rule is
//! never translated.
//!
//! Established TCP connections are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::services::ServiceProtocol;
use gm_core::feed::{DnatChange, ServiceFrontend};
use gm_core::ip::Family;
use netlink_packet_netfilter::conntrack::Protocol;

use crate::netfilter::conntrack::{self, ConntrackTuple};

/// Deletes the conntrack entries that `changes` have made stale.
pub(super) fn delete_stale_entries(changes: &[DnatChange], nodes: &BTreeSet<IpAddr>) {
    let relevant = changes
        .iter()
        .filter(|it| it.before.is_none() || it.keep_flows.is_some());
    let changes: BTreeMap<ServiceFrontend, &DnatChange> =
        relevant.map(|it| (it.target, it)).collect();
    if changes.is_empty() {
        return;
    }
    let is_stale = |original: &ConntrackTuple, reply: &ConntrackTuple| {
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
        let at_node = || changes.get(&node_port).filter(|_| nodes.contains(&address));
        Some(match &changes.get(&target).or_else(at_node)?.keep_flows {
            Some(endpoints) => !endpoints.contains(&(reply.source?, reply.source_port?).into()),
            None => !reply.seen && reply.source == original.destination,
        })
    };
    match conntrack::delete_matching(|original, reply| is_stale(original, reply) == Some(true)) {
        Ok(0) => {}
        Ok(count) => tracing::info!(count, "deleted stale conntrack entries of changed Services"),
        Err(error) => {
            tracing::warn!(%error, "cannot reset UDP connections to removed endpoints; they continue until they are idle");
        }
    }
}
