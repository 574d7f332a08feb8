//! Follows a packet through a member's tables as the kernel would, for tests and the simulation.
//!
//! The tracer runs the real rules with their sets, and has models of conntrack and of the member's
//! routes. It fails when a packet reaches a statement that it does not know. It skips chains of the
//! type `nat`, so the caller translates a Service's address first.

mod flows;
mod installed;
mod packet;
pub mod packets;
mod routes;
mod sets;

use std::collections::BTreeMap;
use std::time::Instant;

use gm_core::ip::flow::SocketPair;
use gm_core::ip::header::{FragmentKind, Header};

use crate::conntrack::{ClearedMarks, ConntrackEntry};
use crate::layout::TableId;
use crate::nft::{HookPoint, ListedElement, Table};
use crate::roster_sets::RosterSets;
use crate::{Reason, Ruleset};
use flows::Flows;
use installed::InstalledTable;
use packet::Packet;

/// The interface of the networks behind a gateway.
pub const LAN: &str = "lan";
/// The priority at which conntrack looks up a packet.
const CONNTRACK_PRIORITY: i32 = -200;

/// Where a packet comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin<'a> {
    /// A local socket with this `SO_MARK`.
    Socket(u32),
    /// An application's socket, on a flow whose destination the member has translated.
    Translated,
    Interface(&'a str),
    /// The data path, which has decrypted it.
    Decrypted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It goes to the data path.
    Encrypted,
    /// It leaves on an interface as it is.
    Plaintext,
    /// It reaches a local socket.
    Delivered,
    Dropped(Reason),
    /// It is dropped, and the sender gets a TCP reset or an ICMP error.
    Rejected(Reason),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TraceError {
    #[error("cannot trace {0}")]
    UnsupportedPacket(&'static str),
    #[error("cannot evaluate the rule `{rule}` in chain {chain}")]
    UnknownRule { chain: String, rule: String },
}

/// Why a packet goes no further.
enum Outcome {
    Final(Fate),
    Error(TraceError),
}

impl From<TraceError> for Outcome {
    fn from(error: TraceError) -> Self {
        Self::Error(error)
    }
}

/// The tables, routes and conntrack entries of one network namespace.
#[derive(Clone, Default)]
pub struct Tracer {
    ruleset: Option<Ruleset>,
    tables: BTreeMap<TableId, InstalledTable>,
    /// The base chains of each hook in their order: priority, table and index.
    hooks: BTreeMap<HookPoint, Vec<(i32, TableId, usize)>>,
    flows: Flows,
}

impl Tracer {
    pub fn ruleset(&self) -> Option<&Ruleset> {
        self.ruleset.as_ref()
    }

    /// Changes the tables, routes and conntrack marks as a member does for `new`.
    pub fn install(&mut self, new: &Ruleset) {
        let old = self.ruleset.replace(new.clone());
        if new.rules.has(TableId::Roster) {
            let old = old.as_ref().filter(|_| self.tables.contains_key(&TableId::Roster));
            if let Some(cleared) = ClearedMarks::new(old, new) {
                self.flows.clear_marks(&cleared);
            }
        }
        let has_same_rules = old.as_ref().is_some_and(|old| old.rules == new.rules);
        for id in TableId::ALL {
            match (self.tables.get_mut(&id), &old) {
                _ if !has_same_rules && !new.rules.has(id) => drop(self.tables.remove(&id)),
                (Some(table), Some(old)) => table.update(id, old, new),
                _ if has_same_rules => {}
                _ => drop(self.tables.insert(id, InstalledTable::new(id, new))),
            }
        }
        self.order_hooks();
    }

    /// Removes all tables and routes. The conntrack entries stay, without their marks.
    pub fn uninstall(&mut self) {
        *self = Self { flows: self.flows.without_marks(), ..Self::default() };
    }

    /// Changes a table behind the member's back, as another program can.
    pub fn damage(&mut self, id: TableId, change: impl FnOnce(&mut Table)) {
        if let Some(table) = self.tables.get_mut(&id) {
            table.change(change);
        }
        self.order_hooks();
    }

    fn order_hooks(&mut self) {
        self.hooks.clear();
        for (id, table) in &self.tables {
            for (index, point, priority) in table.filter_hooks() {
                self.hooks.entry(point).or_default().push((priority, *id, index));
            }
        }
        self.hooks.values_mut().for_each(|chains| chains.sort());
    }

    /// Returns the conntrack entry that has `sockets` in either direction.
    pub fn find_flow(&self, protocol: u8, sockets: SocketPair) -> Option<ConntrackEntry> {
        self.flows.find(protocol, sockets)
    }

    /// Deletes that entry, as its timeout does.
    pub fn forget_flow(&mut self, protocol: u8, sockets: SocketPair) {
        self.flows.remove(protocol, sockets);
    }

    pub fn forget_flows(&mut self, is_selected: impl Fn(&ConntrackEntry) -> bool) {
        self.flows.remove_matching(is_selected);
    }

    /// Returns a reader of the roster's sets as they are at `now`.
    pub fn roster_sets(&self, now: Instant) -> impl RosterSets<Error = NoSuchSet> {
        Roster { table: self.tables.get(&TableId::Roster), now }
    }

    /// Returns what becomes of an IP packet. It may change sets and conntrack entries.
    pub fn trace(
        &mut self,
        bytes: &[u8],
        origin: Origin<'_>,
        now: Instant,
    ) -> Result<Fate, TraceError> {
        let header = Header::parse(bytes)
            .map_err(|_| TraceError::UnsupportedPacket("a malformed packet"))?;
        if header.fragment != FragmentKind::Whole {
            return Err(TraceError::UnsupportedPacket("a fragment, which conntrack reassembles"));
        }
        let ruleset = self.ruleset.clone();
        let mut packet =
            Packet::new(bytes, header, origin, ruleset.as_ref().map(|set| &*set.rules), now);
        let result = match origin {
            Origin::Socket(_) | Origin::Translated => self.send(&mut packet),
            Origin::Interface(_) | Origin::Decrypted => self.receive(&mut packet),
        };
        self.flows.save(&packet.tracking);
        match result {
            Ok(fate) | Err(Outcome::Final(fate)) => Ok(fate),
            Err(Outcome::Error(error)) => Err(error),
        }
    }

    fn send(&mut self, packet: &mut Packet<'_>) -> Result<Fate, Outcome> {
        packet.output = Some(routes::route(packet)?);
        self.run_hook(HookPoint::Output, packet)?;
        // A chain of the type `route` may have changed the mark or the source.
        packet.output = Some(routes::route(packet)?);
        self.leave(packet)
    }

    fn receive(&mut self, packet: &mut Packet<'_>) -> Result<Fate, Outcome> {
        self.run_hook(HookPoint::Ingress, packet)?;
        self.run_hook(HookPoint::Prerouting, packet)?;
        if routes::is_for_this_host(packet) {
            self.run_hook(HookPoint::Input, packet)?;
            packet.tracking.confirm();
            return Ok(Fate::Delivered);
        }
        packet.output = Some(routes::route(packet)?);
        // The kernel derives it anew from the traffic class.
        packet.priority = 0;
        self.run_hook(HookPoint::Forward, packet)?;
        self.leave(packet)
    }

    fn leave(&mut self, packet: &mut Packet<'_>) -> Result<Fate, Outcome> {
        self.run_hook(HookPoint::Postrouting, packet)?;
        packet.tracking.confirm();
        self.run_hook(HookPoint::Egress, packet)?;
        let tun = packet.rules.map(|rules| rules.firewall.device.as_str());
        Ok(if packet.output == tun { Fate::Encrypted } else { Fate::Plaintext })
    }

    fn run_hook(&mut self, point: HookPoint, packet: &mut Packet<'_>) -> Result<(), Outcome> {
        let mut must_track = matches!(point, HookPoint::Prerouting | HookPoint::Output);
        for (priority, id, chain) in self.hooks.get(&point).into_iter().flatten() {
            if *priority > CONNTRACK_PRIORITY && std::mem::take(&mut must_track) {
                self.flows.track(packet);
            }
            if let Some(table) = self.tables.get_mut(id) {
                table.run_base_chain(*chain, point, packet)?;
            }
        }
        if must_track {
            self.flows.track(packet);
        }
        Ok(())
    }
}

#[derive(Debug)]
pub struct NoSuchSet;

struct Roster<'a> {
    table: Option<&'a InstalledTable>,
    now: Instant,
}

impl RosterSets for Roster<'_> {
    type Error = NoSuchSet;

    fn list(&mut self, set: String) -> Result<Vec<ListedElement>, NoSuchSet> {
        self.table.and_then(|table| table.sets.list(&set, self.now)).ok_or(NoSuchSet)
    }
}
