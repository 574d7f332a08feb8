//! Decides what happens to the pod's open TCP connections when the feed changes. A connection is
//! taken over from the node if possible, and reset if it would otherwise continue unencrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crds::feed::MigrationStep::{self, InboundOnly};
use gm_core::feed::Peer;
use gm_core::ip::{Family, protocol};

use super::State;
use crate::agent_api::{self, ADOPTION_TIMEOUT, Request};
use crate::kernel::netfilter::conntrack_table::SocketPair;
use crate::kernel::netfilter::layout::{ENCRYPTED_FLOW, NEW_OWNER_FLOW};
use crate::kernel::open_connections::{self, TcpSockets};

/// Number of TCP keepalives to send, one per tick, after connections switch to plaintext. Conntrack
/// expires an entry quickly unless it has seen several packets in both directions.
const KEEPALIVE_ROUNDS: u8 = 5;

#[derive(Default)]
pub(super) struct OpenConnections {
    /// Number of changes that can affect open connections, and how many of them are handled.
    pub(super) revision: u64,
    handled_revision: u64,
    /// Connections to Services or hosts that the node still translates, each with the endpoints that
    /// it may lead to.
    pub(super) unmoved: BTreeMap<SocketPair, BTreeSet<SocketAddr>>,
    remaining_keepalive_rounds: u8,
    /// Former members' addresses whose connections could not be listed yet.
    vacated: BTreeSet<IpAddr>,
}

impl State {
    /// Handles the changes up to `revision`, which the kernel has applied. Returns whether there
    /// were any.
    pub(super) fn adapt_connections(&mut self, revision: u64) -> bool {
        if self.connections.handled_revision >= revision || self.settings.is_none() {
            return false;
        }
        self.connections.handled_revision = revision;
        self.move_nat_entries_into_pod();
        self.send_keepalives();
        // A pod that leaves may lose its rules before the next tick.
        if self.rules.step == InboundOnly {
            self.finish_resets();
        }
        self.update_report(true);
        true
    }

    pub(super) fn tcp_endpoints(&self, service: SocketAddr) -> Option<&[SocketAddr]> {
        self.translations
            .tcp_endpoints(service, &self.elements.nodes)
    }

    /// Returns whether the policy would encrypt `connection` if it led straight to `endpoint`.
    fn would_encrypt(&self, connection: &SocketPair, endpoint: &SocketAddr) -> bool {
        let (source, step) = (connection.source, self.step_with(endpoint.ip()));
        let first_match = self.plan.outbound_rules().find(|(_, rule)| {
            let has_addresses = match rule.is_between_members() {
                true => {
                    step > Some(InboundOnly) && rule.family() == Family::from_address(source.ip())
                }
                false => {
                    rule.source.contains(source.ip()) && rule.destination.contains(endpoint.ip())
                }
            };
            has_addresses
                && rule.protocol.is_none_or(|it| it == protocol::TCP)
                && rule.source_ports.contains(&source.port())
                && rule.destination_ports.contains(&endpoint.port())
        });
        first_match.is_some_and(|(encrypts, _)| encrypts)
    }

    /// Requests that the node agent move the DNAT entries of open connections into the pod. The
    /// node cannot translate encrypted packets.
    pub(super) fn move_nat_entries_into_pod(&mut self) {
        let unmoved = match self.try_move_nat_entries_into_pod() {
            Ok(unmoved) => unmoved,
            Err(error) => {
                return tracing::warn!(%error, "cannot list the pod's open connections; they may be reset");
            }
        };
        let mut known = std::mem::take(&mut self.connections.unmoved);
        for connection in unmoved {
            let endpoints = known.remove(&connection).unwrap_or_else(|| {
                // A working connection leads to an endpoint that takes plaintext, if there is one.
                let all = self
                    .tcp_endpoints(connection.destination)
                    .unwrap_or(std::slice::from_ref(&connection.destination));
                let (encrypting, others): (BTreeSet<_>, _) = all
                    .iter()
                    .copied()
                    .partition(|it| self.would_encrypt(&connection, it));
                if others.is_empty() {
                    encrypting
                } else {
                    others
                }
            });
            self.connections.unmoved.insert(connection, endpoints);
        }
        self.publish();
    }

    fn try_move_nat_entries_into_pod(&self) -> io::Result<Vec<SocketPair>> {
        let open = TcpSockets::list()?.open;
        let is_to_service = |it: &SocketPair| self.tcp_endpoints(it.destination).is_some();
        let is_with_member = |it: &SocketPair| {
            (self.replicas.values()).any(|group| group.contains_member(it.destination.ip()))
        };
        let untranslated =
            open_connections::select_tracked(open.iter().copied().filter(is_to_service), |it| {
                !it.has_nat()
            })?;
        let hosts = BTreeSet::from_iter(
            open.iter()
                .map(|it| it.destination.ip())
                .filter(|it| self.host_for(*it).is_some()),
        );
        let is_needed = !hosts.is_empty()
            || open
                .iter()
                .any(|it| is_to_service(it) || is_with_member(it));
        let Some(pod) = self.pod.uid_on_node.clone().filter(|_| is_needed) else {
            return Ok(untranslated);
        };
        let services = untranslated.iter().map(|it| it.destination).collect();
        let request = Request::AdoptConnections {
            pod,
            services,
            hosts,
        };
        Ok(
            agent_api::call_node_agent(&request, ADOPTION_TIMEOUT).unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot take over the pod's open connections from the node");
                untranslated
            }),
        )
    }

    /// Resets the unmoved connections that may lead to an endpoint to which this pod now encrypts.
    /// Unless `openConnections` is `Reset`, a migration waits until there is none.
    pub(super) fn reset_unmoved_connections(&mut self) {
        let unmoved = self.connections.unmoved.iter();
        let exposed = unmoved.filter(|(connection, endpoints)| {
            endpoints
                .iter()
                .any(|it| self.would_encrypt(connection, it))
        });
        self.reset(exposed.map(|(connection, _)| *connection).collect());
    }

    /// Returns the former members' addresses if going to `step` ends their block. TCP would
    /// retransmit to them for 15 minutes, unencrypted even if the pod is protected again.
    pub(super) fn list_unblocked_by(&self, step: MigrationStep) -> BTreeSet<IpAddr> {
        if step > InboundOnly || self.rules.step == InboundOnly {
            return BTreeSet::new();
        }
        let peers = self.elements.peers.iter();
        let former = peers.filter(|(_, it)| *it == Peer::Former);
        former.map(|it| it.0).collect()
    }

    /// Resets the connections that are left from the former members at `addresses`. Their mark is
    /// not enough, because conntrack forgets a half-closed connection after a minute.
    pub(super) fn reset_connections_to(&mut self, addresses: &BTreeSet<IpAddr>) {
        let addresses = addresses | &std::mem::take(&mut self.connections.vacated);
        if addresses.is_empty() || self.rules.step == InboundOnly {
            return;
        }
        let is_left_over = |(connection, mark): &(SocketPair, u32)| {
            let peer = connection.destination.ip();
            addresses.contains(&peer)
                && self.step_with(peer).is_none()
                && mark & (ENCRYPTED_FLOW | NEW_OWNER_FLOW) != NEW_OWNER_FLOW
        };
        match open_connections::list_on_wire() {
            Ok(all) => self.reset(
                all.into_iter()
                    .filter(is_left_over)
                    .map(|it| it.0)
                    .collect(),
            ),
            Err(error) => {
                tracing::warn!(%error, "cannot list the connections to former members; retrying");
                self.connections.vacated = addresses;
            }
        }
    }

    fn reset(&mut self, connections: Vec<SocketPair>) {
        for connection in connections {
            self.connections.unmoved.remove(&connection);
            if Arc::make_mut(&mut self.elements.resets).insert(connection) {
                let SocketPair {
                    source,
                    destination,
                } = connection;
                tracing::info!(%source, %destination, "resetting a connection that cannot be encrypted");
            }
        }
    }

    /// Forgets the connections that have been reset, and makes the idle ones send a packet, to
    /// which the kernel responds with the reset.
    pub(super) fn finish_resets(&mut self) {
        self.reset_connections_to(&BTreeSet::new());
        if !self.elements.resets.is_empty()
            && let Ok(open) = open_connections::list_on_wire()
        {
            Arc::make_mut(&mut self.elements.resets).retain(|it| open.contains_key(it));
            // Without its rule, the packet would make the peer's address look like a member's.
            let applied = self
                .running
                .as_ref()
                .and_then(|it| it.kernel.status().applied.clone());
            if let Some(applied) = applied {
                self.trigger_acks(|it| applied.elements.resets.contains(&it));
            }
            self.publish();
        }
    }

    /// Nodes cannot track a connection while it is encrypted. If connections may switch to
    /// plaintext, keepalives make the nodes create conntrack entries for the idle ones.
    pub(super) fn schedule_keepalives(&mut self) {
        if self.steps.values().any(|it| *it == InboundOnly) {
            self.connections.remaining_keepalive_rounds = KEEPALIVE_ROUNDS;
        }
    }

    pub(super) fn send_keepalives(&mut self) {
        if let Some(rounds) = self.connections.remaining_keepalive_rounds.checked_sub(1) {
            self.connections.remaining_keepalive_rounds = rounds;
            self.trigger_acks(|it| self.step_with(it.destination.ip()) == Some(InboundOnly));
        }
    }

    fn trigger_acks(&self, is_selected: impl Fn(SocketPair) -> bool) {
        if let Some(running) = &self.running
            && let Err(error) =
                open_connections::trigger_acks(|packet| running.tun.write(packet), is_selected)
        {
            tracing::debug!(%error, "cannot send keepalives on the pod's open connections");
        }
    }
}
