//! Watches nftables for changes that other programs make to the member's tables or to NAT.
//!
//! The kernel reports every change, except for elements that rules add. A table without events is
//! therefore intact, and never needs to be read back.

use std::collections::BTreeSet;
use std::io;

use gm_firewall::layout::TableId;
use netlink_packet_core::NetlinkPayload;
use netlink_sys::{
    AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket, protocols::NETLINK_NETFILTER,
};
use nix::sys::socket::{setsockopt, sockopt};

use crate::kernel::netfilter::messages::Message;
use crate::kernel::netlink;

/// Netlink multicast group for nftables events, from `linux/netfilter/nfnetlink.h`.
const NFNLGRP_NFTABLES: u32 = 7;

/// Lost events make the member rewrite all tables, so the buffer fits large transactions.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// What other programs have changed.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ForeignChanges {
    pub(super) tables: BTreeSet<TableId>,
    /// Whether a chain of another table, which could be for NAT, was added or deleted.
    pub(super) other_chains: bool,
    pub(super) lost_events: bool,
}

pub(super) struct RulesetWatcher {
    socket: TokioSocket,
    tables: [(TableId, String); TableId::ALL.len()],
    pub(super) changes: ForeignChanges,
}

/// The events that were read together.
#[derive(Default)]
struct Events {
    /// The changed tables of the member, each with the writer's netlink port.
    writes: BTreeSet<(u32, TableId)>,
    last_port: Option<u32>,
    is_incomplete: bool,
}

impl RulesetWatcher {
    /// Requires a tokio runtime.
    pub(super) fn subscribe(member: &str) -> io::Result<Self> {
        let socket = netlink::subscribe(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES])?;
        // A user namespace cannot exceed `rmem_max`.
        setsockopt(socket.socket_ref(), sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)
            .or_else(|_| setsockopt(socket.socket_ref(), sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES))?;
        Ok(Self {
            socket,
            tables: TableId::ALL.map(|it| (it, it.name(member).name)),
            changes: ForeignChanges::default(),
        })
    }

    /// Waits until `changes` is not empty. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        while self.changes == ForeignChanges::default() {
            let first = self.socket.recv_from_full().await;
            let events = self.read(Some(first));
            self.record(events, None);
        }
    }

    /// Stops receiving events, for a large write. Call [`Self::resume`] after it.
    pub(super) fn pause(&mut self) -> io::Result<()> {
        self.socket.socket_mut().drop_membership(NFNLGRP_NFTABLES)
    }

    /// Receives events again. `was_alone` tells whether no other program has written since before
    /// the pause, and this returns its answer. It runs last, so that no write goes unnoticed.
    pub(super) fn resume(&mut self, was_alone: impl FnOnce() -> bool) -> bool {
        let is_listening = self.socket.socket_mut().add_membership(NFNLGRP_NFTABLES).is_ok();
        let was_alone = was_alone();
        self.changes.lost_events |= !(is_listening && was_alone);
        was_alone
    }

    pub(super) fn read_pending_events(&mut self) {
        self.skip_own_events(None, || false);
    }

    /// Reads the events after a write from netlink port `port`. The port of `nft` is its process
    /// ID, unless that port is taken. If the port is not found or events were lost, `was_alone`
    /// decides whether that write was the only transaction.
    pub(super) fn skip_own_events(
        &mut self,
        mut port: Option<u32>,
        was_alone: impl FnOnce() -> bool,
    ) {
        let mut events = self.read(None);
        if (events.is_incomplete || events.last_port != port) && was_alone() {
            (port, events.is_incomplete) = (events.last_port, false);
        }
        self.record(events, port);
    }

    fn record(&mut self, events: Events, own_port: Option<u32>) {
        let foreign = events.writes.iter().filter(|(port, _)| Some(*port) != own_port);
        self.changes.tables.extend(foreign.map(|(_, table)| table));
        self.changes.lost_events |= events.is_incomplete;
    }

    /// Decodes `first` and all pending datagrams.
    fn read(&mut self, mut first: Option<io::Result<(Vec<u8>, SocketAddr)>>) -> Events {
        let mut events = Events::default();
        loop {
            let bytes =
                match first.take().unwrap_or_else(|| self.socket.socket_ref().recv_from_full()) {
                    Ok((bytes, _)) => bytes,
                    Err(error) => {
                        events.is_incomplete |= error.kind() != io::ErrorKind::WouldBlock;
                        match error.raw_os_error() {
                            Some(libc::ENOBUFS) => continue,
                            _ => return events,
                        }
                    }
                };
            for payload in netlink::decode::<Message>(&bytes) {
                let Ok(NetlinkPayload::InnerMessage(event)) = payload else {
                    events.is_incomplete = true;
                    continue;
                };
                let name = event.table();
                if let Some((table, _)) = self.tables.iter().find(|(_, it)| name == Some(it)) {
                    events.writes.insert((event.port, *table));
                    events.last_port = Some(event.port);
                } else {
                    self.changes.other_chains |= event.chain().is_some();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::netfilter::messages::read_generation;
    use crate::kernel::netfilter::nft::apply_nft_script;
    use crate::test_support::test_netns::{in_new_netns, runtime};

    #[test]
    #[ignore = "needs root"]
    fn reports_changes_of_other_programs_even_beside_an_own_write() {
        in_new_netns(|| {
            let runtime = runtime();
            let _context = runtime.enter();
            let mut watcher = RulesetWatcher::subscribe("m-1").expect("a socket");
            let mut changes_after = |foreign: &str| {
                let own = apply_nft_script(&"table inet getvpn_m-1 { chain c { drop; }; }".into());
                apply_nft_script(&foreign.into()).expect("nft");
                watcher.skip_own_events(own.ok(), || false);
                let changes = std::mem::take(&mut watcher.changes);
                (Vec::from_iter(changes.tables), changes.other_chains)
            };
            assert_eq!(changes_after("table inet getvpn_m-12"), (vec![], false));
            assert_eq!(changes_after("table ip t { chain c { }; }"), (vec![], true));
            assert_eq!(
                changes_after("flush chain inet getvpn_m-1 c"),
                (vec![TableId::Firewall], false)
            );
            assert_eq!(changes_after("flush ruleset"), (vec![TableId::Firewall], true));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_write_during_a_pause_counts_as_lost_events_unless_it_is_the_members_own() {
        in_new_netns(|| {
            let runtime = runtime();
            let _context = runtime.enter();
            let socket = netlink_sys::Socket::new(NETLINK_NETFILTER).expect("a socket");
            let generation = || read_generation(&socket).expect("the generation");
            let write = || {
                apply_nft_script(&"table inet getvpn_m-1 { chain c { drop; }; }".into())
                    .expect("nft");
            };
            let mut watcher = RulesetWatcher::subscribe("m-1").expect("a socket");
            for (writes, lost_events) in [(1, false), (2, true)] {
                let before = generation();
                watcher.pause().expect("a pause");
                (0..writes).for_each(|_| write());
                assert_eq!(watcher.resume(|| generation() == before + 1), !lost_events);
                watcher.read_pending_events();
                let changes = std::mem::take(&mut watcher.changes);
                assert_eq!(changes, ForeignChanges { lost_events, ..ForeignChanges::default() });
            }
            write();
            watcher.read_pending_events();
            assert_eq!(watcher.changes.tables, [TableId::Firewall].into());
        });
    }
}
