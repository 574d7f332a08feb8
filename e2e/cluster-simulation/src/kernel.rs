//! A model of a pod's nftables rules and conntrack table. It follows `kernel/nftables/peers.rs` and
//! `kernel/conntrack.rs` of the member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Instant;

use crds::announcements::AnnouncementStep;
use crds::enrolment::WatchResponse;
use crds::feed::CountedFlow;
use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use crds::member_config::network_policies::NetworkPolicies;
use gm_core::feed::{
    DesiredState, Inherited, LEARNED_MEMBER_TIMEOUT, MemberFeed, OpenConnection, Peer,
};
use gm_core::ip::flow::SocketPair;

use crate::manifests::{GROUP_ID, parse};

#[derive(Default)]
pub(crate) struct Kernel {
    /// It outlasts the member's process.
    pub(crate) rules: Option<DesiredState>,
    /// Whether a policy has made the rules take effect.
    pub(crate) is_enforcing: bool,
    pub(crate) joins_inbound_only: bool,
    /// Whether any member of the pod has been ready.
    pub(crate) has_been_ready: bool,
    learned: BTreeMap<IpAddr, Instant>,
    pub(crate) connections: Vec<Connection>,
    /// The addresses that have exchanged packets with the pod.
    pub(crate) peers: BTreeSet<IpAddr>,
    /// When the pod last sent plaintext to each member.
    pub(crate) plaintext: BTreeMap<IpAddr, Instant>,
    /// When each outsider last connected. Only `settings.rs` records that.
    pub(crate) outsiders: BTreeMap<IpAddr, Instant>,
    /// The bytes of each flow, and the time of its last packet.
    pub(crate) counters: BTreeMap<CountedFlow, (u64, Instant)>,
}

/// How a pod's kernel filters decrypted flows.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Filters {
    pub(crate) announcements: Option<AnnouncementStep>,
    pub(crate) policies: Option<NetworkPolicies>,
}

impl Filters {
    pub(crate) fn from_response(response: &WatchResponse) -> Self {
        let settings = (response.feed.as_ref()).and_then(|feed| feed.announcements.as_ref());
        Self {
            announcements: settings.map(|settings| settings.step),
            policies: parse(response.configuration["networkPolicies"].clone()),
        }
    }
}

/// One end of a TCP connection.
pub(crate) struct Connection {
    pub(crate) pair: SocketPair,
    pub(crate) is_marked_encrypted: bool,
    pub(crate) is_with_new_owner: bool,
    pub(crate) history: History,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Plaintext,
    Encrypted,
    Reset,
}

impl Kernel {
    pub(crate) fn apply(&mut self, new: &DesiredState) {
        let old = self.rules.replace(new.clone());
        let releases_all =
            new.step == InboundOnly && old.as_ref().is_none_or(|old| old.step != InboundOnly);
        let mut released = BTreeSet::new();
        let mut blocked = BTreeSet::new();
        for (address, before, after) in old.unwrap_or_default().peers.diff(&new.peers) {
            if before.is_some() && !matches!(after, Some(Peer::Member(_))) {
                self.learned.remove(address);
            }
            match (before, after) {
                (Some(Peer::Former), _) => {}
                (None | Some(Peer::Released), Some(Peer::Former)) => _ = blocked.insert(*address),
                (_, Some(Peer::Member(InboundOnly) | Peer::Released))
                | (Some(Peer::Released), None) => _ = released.insert(*address),
                _ => {}
            }
        }
        for connection in &mut self.connections {
            connection.is_with_new_owner &= !blocked.contains(&connection.pair.destination.ip());
            connection.is_marked_encrypted &=
                !releases_all && !released.contains(&connection.pair.destination.ip());
        }
    }

    pub(crate) fn remove_rules(&mut self) {
        let mut connections = std::mem::take(&mut self.connections);
        // `unprotect` has then skipped the member, which never saw the step `InboundOnly`.
        let was_skipped = self.rules.as_ref().is_some_and(|rules| rules.step > InboundOnly);
        for connection in &mut connections {
            connection.is_marked_encrypted = false;
            connection.history.is_protected &= !was_skipped;
        }
        *self = Self { connections, ..Self::default() };
    }

    pub(crate) fn read_inherited(&self) -> Option<Inherited> {
        let rules = self.rules.as_ref()?;
        let protected = rules
            .peers
            .iter()
            .filter(|(_, peer)| *peer >= Peer::Former && *peer != Peer::Member(InboundOnly));
        Some(Inherited {
            protected: protected.map(|(address, _)| *address).collect(),
            resets: (*rules.resets).clone(),
        })
    }

    pub(crate) fn list_connections(&self) -> Vec<OpenConnection> {
        let describe = |connection: &Connection| OpenConnection {
            on_wire: connection.pair,
            is_with_new_owner: connection.is_with_new_owner && !connection.is_marked_encrypted,
        };
        self.connections.iter().map(describe).collect()
    }

    pub(crate) fn enforced(&self) -> Option<&DesiredState> {
        self.rules.as_ref().filter(|_| self.is_enforcing)
    }

    fn is_member(&self, rules: &DesiredState, address: IpAddr, now: Instant) -> bool {
        matches!(rules.peers.get(&address), Some(Peer::Member(_)))
            || self.learned.get(&address).is_some_and(|until| now < *until)
    }

    pub(crate) fn knows_member(&self, address: IpAddr, now: Instant) -> bool {
        (self.rules.as_ref()).is_some_and(|rules| self.is_member(rules, address, now))
    }

    /// Decides how a packet leaves. `connection` is `None` for the first packet of a flow.
    pub(crate) fn send(&mut self, to: IpAddr, connection: Option<usize>, now: Instant) -> Verdict {
        let Some(rules) = self.enforced() else {
            return Verdict::Plaintext;
        };
        let known = connection.map(|index| &self.connections[index]);
        let peer = rules.peers.get(&to).copied();
        let is_member = self.is_member(rules, to, now);
        let is_new_at_stale_host = rules.is_stale_host && known.is_none();
        let verdict = match known {
            Some(known) if rules.resets.contains(&known.pair) => Verdict::Reset,
            _ if rules.step == InboundOnly => Verdict::Plaintext,
            Some(known) if known.is_marked_encrypted => Verdict::Encrypted,
            _ if is_new_at_stale_host => Verdict::Encrypted,
            _ if peer == Some(Peer::Member(InboundOnly)) => Verdict::Plaintext,
            _ if is_member => Verdict::Encrypted,
            Some(known) if known.is_with_new_owner => Verdict::Plaintext,
            _ if peer == Some(Peer::Former) => Verdict::Encrypted,
            _ => Verdict::Plaintext,
        };
        if is_member {
            self.peers.insert(to);
            match (verdict, connection) {
                (Verdict::Plaintext, _) => _ = self.plaintext.insert(to, now),
                (Verdict::Encrypted, Some(index)) => {
                    self.connections[index].is_marked_encrypted = true
                }
                _ => {}
            }
        }
        verdict
    }

    pub(crate) fn accepts_plaintext(&self, from: IpAddr, now: Instant) -> bool {
        self.enforced().is_none_or(|rules| {
            let is_migrating =
                matches!(rules.peers.get(&from), Some(Peer::Member(step)) if *step < Bidirectional);
            rules.step < Bidirectional || is_migrating || !self.is_member(rules, from, now)
        })
    }

    /// Handles a packet that the member has decrypted. Returns whether its flow gets the mark.
    pub(crate) fn receive_encrypted(&mut self, from: IpAddr, now: Instant) -> bool {
        let Some(rules) = &self.rules else {
            return false;
        };
        let peer = rules.peers.get(&from);
        if !matches!(peer, Some(Peer::Member(_))) {
            self.learned.insert(from, now + LEARNED_MEMBER_TIMEOUT);
        }
        rules.step > InboundOnly && peer != Some(&Peer::Member(InboundOnly))
    }
}

/// What the checks know about one end of a connection.
pub(crate) struct History {
    /// Index of the pod at the other end.
    pub(crate) peer: usize,
    pub(crate) next_packet: Instant,
    pub(crate) last_delivered: Instant,
    pub(crate) is_half_closed: bool,
    /// Whether it was encrypted, and no migration step has released it since.
    pub(crate) is_protected: bool,
    pub(crate) was_on_roster: bool,
    /// Whether the peer has left the roster while it was protected. Nothing releases it then.
    pub(crate) has_lost_peer: bool,
}

impl Kernel {
    /// Follows what the operator has published about the peer of each connection.
    pub(crate) fn observe_roster(&mut self, feed: &MemberFeed) {
        let Some((state, settings)) = feed.group_state(GROUP_ID).zip(feed.settings()) else {
            return;
        };
        let is_inbound_only = |address: &IpAddr| {
            let held_back =
                state.held_back.get(&settings.namespace).and_then(|steps| steps.get(address));
            [state.steps.get(address), held_back].contains(&Some(&InboundOnly))
        };
        for Connection { pair, history, .. } in &mut self.connections {
            let peer = pair.destination.ip();
            let is_listed = state.members.contains(&peer);
            history.has_lost_peer |= history.is_protected && history.was_on_roster && !is_listed;
            history.was_on_roster |= is_listed;
            // The connection follows the steps of a member that has got the address.
            history.has_lost_peer &=
                !is_listed || is_inbound_only(&peer) || is_inbound_only(&pair.source.ip());
            if !history.has_lost_peer
                && (is_inbound_only(&peer) || is_inbound_only(&pair.source.ip()))
            {
                history.is_protected = false;
            }
        }
    }
}
