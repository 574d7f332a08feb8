//! Decides what happens to the pod's open TCP connections when the feed changes. A connection is
//! taken over from the node if possible, and reset if it would otherwise continue unencrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crds::feed::MigrationStep::{self, InboundOnly, InboundOptional};

use super::MemberFeed;
use crate::replica::Peer;
use gm_core::ip::flow::SocketPair;
use gm_core::ip::{Family, protocol};
use gm_core::shared_map::SharedMap;

/// Number of TCP keepalives to send, one per tick, after connections switch to plaintext. Conntrack
/// expires an entry quickly unless it has seen several packets in both directions.
const KEEPALIVE_ROUNDS: u8 = 5;

/// A connection that can still send data.
#[derive(Clone, Copy, Debug)]
pub struct OpenConnection {
    /// The addresses after the pod's own NAT.
    pub on_wire: SocketPair,
    /// Whether a former member's address opened it unencrypted, which only its new owner does.
    pub is_with_new_owner: bool,
}

/// The open connections that the node may translate.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Adoption {
    pub to_services: Vec<SocketPair>,
    /// The addresses at or behind hosts and in linked clusters, for which the node may masquerade.
    pub hosts: BTreeSet<IpAddr>,
    /// Whether the node agent has anything to do.
    pub is_needed: bool,
}

#[derive(Default)]
pub(super) struct Connections {
    /// Number of changes that can affect open connections, and how many of them are handled.
    pub(super) revision: u64,
    pub(super) handled_revision: u64,
    /// The addresses of the new frontends, to which the pod may have open connections.
    pub(super) new_frontends: BTreeSet<IpAddr>,
    /// Whether it may have one that the node still translates.
    pub(super) needs_adoption: bool,
    /// Connections to Services or hosts that the node still translates, each with the endpoints that
    /// it may lead to.
    pub(super) unmoved: BTreeMap<SocketPair, BTreeSet<SocketAddr>>,
    remaining_keepalive_rounds: u8,
    /// Addresses whose member is gone and whose protection has ended. They stay blocked until the
    /// connections to them are reset. Marks are not enough, because conntrack forgets a half-closed
    /// connection after a minute, and TCP retransmits for fifteen.
    pub(super) vacated: BTreeSet<IpAddr>,
    has_listing_failed: bool,
}

/// Returns whether a member at `step` sends `peer` no plaintext.
fn protects(step: MigrationStep, peer: Option<&Peer>) -> bool {
    step > InboundOnly
        && matches!(peer, Some(peer) if *peer >= Peer::Former && *peer != Peer::Member(InboundOnly))
}

impl MemberFeed {
    /// Compares the state before any change with the present one, so no kind of change is missed.
    pub(super) fn find_vacated_addresses(
        &mut self,
        old_step: MigrationStep,
        old_peers: &SharedMap<IpAddr, Peer>,
    ) {
        let candidates: Vec<IpAddr> = if old_step == self.step {
            old_peers.diff(&self.peers).into_iter().map(|(address, ..)| *address).collect()
        } else {
            old_peers.iter().map(|(address, _)| *address).collect()
        };
        for address in candidates {
            let before = old_peers.get(&address);
            let after = self.peers.get(&address);
            // Only a migration step of the same member, or of this one, releases a flow.
            let is_released = matches!(
                (before, after),
                (Some(Peer::Member(_)), Some(Peer::Member(_) | Peer::Released))
            );
            if protects(old_step, before) && !protects(self.step, after) && !is_released {
                self.connections.vacated.insert(address);
            }
        }
    }

    pub(super) fn derive_protection(&mut self) {
        let Connections { vacated, has_listing_failed, unmoved, .. } = &self.connections;
        let is_waiting =
            !vacated.is_empty() && !has_listing_failed && self.desired.step > InboundOnly;
        self.desired.step = if is_waiting { self.step.max(InboundOptional) } else { self.step };
        self.desired.peers = self.peers.clone();
        for address in vacated {
            if !matches!(self.peers.get(address), Some(Peer::Member(step)) if *step > InboundOnly) {
                self.desired.peers.set(*address, Some(Peer::Former));
            }
        }
        // Unless `openConnections` is `Reset`, a migration waits until there is no such connection.
        let exposed = unmoved.iter().filter(|(connection, endpoints)| {
            endpoints.iter().any(|endpoint| self.would_encrypt(connection, endpoint))
        });
        self.reset(exposed.map(|(connection, _)| *connection).collect());
    }

    fn reset(&mut self, connections: Vec<SocketPair>) {
        for connection in connections {
            self.connections.unmoved.remove(&connection);
            Arc::make_mut(&mut self.desired.resets).insert(connection);
        }
    }

    /// Returns `Some` if the caller should list the open connections now, and pass the value back
    /// to [`Self::handle_connections`]. It should then make the idle ones among the resets send a
    /// packet, to which the kernel responds with the reset.
    pub fn poll_listing(&self) -> Option<BTreeSet<IpAddr>> {
        let vacated = &self.connections.vacated;
        (!vacated.is_empty() || !self.desired.resets.is_empty()).then(|| vacated.clone())
    }

    /// Resets the connections to `vacated`, and forgets those that have been reset. `open` is
    /// `None` if the kernel could not list them.
    pub fn handle_connections(
        &mut self,
        vacated: &BTreeSet<IpAddr>,
        open: Option<&[OpenConnection]>,
    ) {
        self.connections.has_listing_failed = open.is_none();
        if let Some(open) = open {
            let listed: BTreeSet<_> = open.iter().map(|connection| connection.on_wire).collect();
            self.desired.resets = Arc::new(&*self.desired.resets & &listed);
            let left_over = open.iter().filter(|connection| {
                let peer = connection.on_wire.destination.ip();
                vacated.contains(&peer)
                    && !connection.is_with_new_owner
                    && self.step_with(peer) <= Some(InboundOnly)
            });
            self.reset(left_over.map(|connection| connection.on_wire).collect());
            self.connections.vacated.retain(|address| !vacated.contains(address));
        }
        self.derive_protection();
    }

    /// Returns whether the policy would encrypt `connection` if it led straight to `endpoint`.
    fn would_encrypt(&self, connection: &SocketPair, endpoint: &SocketAddr) -> bool {
        let source = connection.source;
        let step = self.step_with(endpoint.ip());
        let first_match = self.plan.outbound_rules().find(|(_, rule)| {
            let has_addresses = if rule.is_between_members() {
                step > Some(InboundOnly) && rule.family() == Family::from_address(source.ip())
            } else {
                rule.source.contains(source.ip()) && rule.destination.contains(endpoint.ip())
            };
            has_addresses
                && rule.protocol.is_none_or(|it| it == protocol::TCP)
                && rule.source_ports.contains(&source.port())
                && rule.destination_ports.contains(&endpoint.port())
        });
        first_match.is_some_and(|(encrypts, _)| encrypts)
    }

    /// Takes the result of [`Action::FindConnections`](super::Action::FindConnections).
    pub fn handle_found_connections(&mut self, frontends: &BTreeSet<IpAddr>, is_found: bool) {
        self.connections.new_frontends.retain(|address| !frontends.contains(address));
        self.connections.needs_adoption |= is_found;
    }

    /// Selects among the `open` connections, before NAT, those whose DNAT entries the node agent
    /// must move into the pod. The node cannot translate encrypted packets.
    pub fn plan_adoption(&self, open: &BTreeSet<SocketPair>) -> Adoption {
        let peers = || open.iter().map(|connection| connection.destination.ip());
        let to_services =
            open.iter().filter(|connection| self.tcp_endpoints(connection.destination).is_some());
        let to_services: Vec<_> = to_services.copied().collect();
        let is_outside =
            |peer: &IpAddr| self.host_for(*peer).is_some() || self.link_step(*peer).is_some();
        let hosts: BTreeSet<_> = peers().filter(is_outside).collect();
        let has_member =
            peers().any(|peer| self.replicas.values().any(|group| group.contains_member(peer)));
        Adoption {
            is_needed: has_member || !hosts.is_empty() || !to_services.is_empty(),
            to_services,
            hosts,
        }
    }

    /// Records the connections that the node still translates after an [`Adoption`].
    pub fn handle_unmoved(&mut self, unmoved: Vec<SocketPair>) {
        let mut known = std::mem::take(&mut self.connections.unmoved);
        for connection in unmoved {
            let endpoints = known.remove(&connection).unwrap_or_else(|| {
                // A working connection leads to an endpoint that takes plaintext, if there is one.
                let all = self
                    .tcp_endpoints(connection.destination)
                    .unwrap_or(std::slice::from_ref(&connection.destination));
                let (encrypting, others): (BTreeSet<_>, _) =
                    all.iter().copied().partition(|it| self.would_encrypt(&connection, it));
                if others.is_empty() { encrypting } else { others }
            });
            self.connections.unmoved.insert(connection, endpoints);
        }
        self.derive_protection();
    }

    /// Nodes cannot track a connection while it is encrypted. If connections may switch to
    /// plaintext, keepalives make the nodes create conntrack entries for the idle ones.
    pub(super) fn schedule_keepalives(&mut self) {
        let links = self.links.values().map(|link| &link.step);
        if self.steps.values().chain(links).any(|step| *step == InboundOnly) {
            self.connections.remaining_keepalive_rounds = KEEPALIVE_ROUNDS;
        }
    }

    /// Returns whether the caller must send a keepalive on each connection with a member whose
    /// [`Self::step_with`] is `InboundOnly`.
    pub fn poll_keepalives(&mut self) -> bool {
        let rounds = &mut self.connections.remaining_keepalive_rounds;
        std::mem::replace(rounds, rounds.saturating_sub(1)) > 0
    }
}
