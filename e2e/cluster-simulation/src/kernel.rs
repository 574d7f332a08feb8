//! A pod's kernel: the member's real nftables rules in the tracer, and the pod's TCP connections.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crds::announcements::AnnouncementStep;
use crds::enrolment::WatchResponse;
use crds::feed::MigrationStep::{self, InboundOnly};
use crds::feed::Verdict;
use crds::member_config::network_policies::NetworkPolicies;
use gm_core::ip::flow::SocketPair;
use gm_core::ip::protocol::TCP;
use gm_feed::{FlowCounter, Inherited, MemberFeed, OpenConnection, Peer};
use gm_firewall::Ruleset;
use gm_firewall::layout::{ENCRYPTED_FLOW, NEW_OWNER_FLOW};
use gm_firewall::roster_sets::RosterSets;
use gm_firewall::rules::flow_sets::FlowSet;
use gm_firewall::trace::Tracer;

use crate::manifests::{GROUP_ID, parse};

#[derive(Default)]
pub(crate) struct Kernel {
    /// It outlasts the member's process, and has no tables before the first policy.
    pub(crate) tracer: Tracer,
    pub(crate) joins_inbound_only: bool,
    /// Whether any member of the pod has been ready.
    pub(crate) has_been_ready: bool,
    pub(crate) connections: Vec<Connection>,
}

/// How a pod's kernel filters decrypted flows.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Filters {
    pub(crate) announcements: Option<AnnouncementStep>,
    pub(crate) policies: Option<NetworkPolicies>,
}

impl Filters {
    pub(crate) fn from_response(response: &WatchResponse) -> Self {
        let settings = response.feed.as_ref().and_then(|feed| feed.announcements.as_ref());
        Self {
            announcements: settings.map(|settings| settings.step),
            policies: parse(response.configuration["networkPolicies"].clone()),
        }
    }
}

/// One end of a TCP connection.
pub(crate) struct Connection {
    pub(crate) pair: SocketPair,
    pub(crate) history: History,
}

impl Kernel {
    pub(crate) fn ruleset(&self) -> Option<&Ruleset> {
        self.tracer.ruleset()
    }

    /// Returns `None` until a policy has made the rules take effect.
    pub(crate) fn step(&self) -> Option<MigrationStep> {
        Some(self.ruleset()?.rules.pod.step)
    }

    pub(crate) fn encrypts(&self) -> bool {
        self.step() > Some(InboundOnly)
    }

    pub(crate) fn peer(&self, address: IpAddr) -> Option<Peer> {
        self.ruleset()?.elements.peers.get(&address).copied()
    }

    /// Brings the tables up to date with `feed`, if there are any.
    pub(crate) fn follow(&mut self, feed: &MemberFeed) {
        if let Some(ruleset) = self.ruleset().cloned() {
            self.install(ruleset, feed);
        }
    }

    pub(crate) fn install(&mut self, mut ruleset: Ruleset, feed: &MemberFeed) {
        let (Some(desired), Some(settings)) = (feed.desired_state(), feed.settings()) else {
            return;
        };
        let mut pod = ruleset.rules.pod.clone();
        pod.set_settings(settings);
        pod.follow(desired, &mut ruleset.elements);
        if pod != ruleset.rules.pod {
            Arc::make_mut(&mut ruleset.rules).pod = pod;
        }
        if self.ruleset() != Some(&ruleset) {
            self.tracer.install(&ruleset);
        }
    }

    pub(crate) fn remove_rules(&mut self) {
        // `unprotect` has then skipped the member, which never saw the step `InboundOnly`.
        let was_skipped = self.encrypts();
        for connection in &mut self.connections {
            connection.history.is_protected &= !was_skipped;
        }
        self.tracer.uninstall();
        self.joins_inbound_only = false;
        self.has_been_ready = false;
    }

    pub(crate) fn read_inherited(&self, now: Instant) -> Option<Inherited> {
        let mut sets = self.tracer.roster_sets(now);
        let open = self.connections.iter().map(|connection| connection.pair);
        Some(Inherited {
            protected: sets.read_protected_addresses().ok()?,
            resets: sets.read_resets(open).ok()?,
        })
    }

    pub(crate) fn read_counters(&self, now: Instant) -> Vec<FlowCounter> {
        self.tracer.roster_sets(now).read_counters(FlowSet::all()).unwrap_or_default()
    }

    /// Returns the addresses that have exchanged packets with the pod.
    pub(crate) fn read_peers(&self, now: Instant) -> BTreeSet<IpAddr> {
        let mut sets = self.tracer.roster_sets(now);
        let mut peers = sets.read_peer_addresses().unwrap_or_default();
        if self.step() == Some(MigrationStep::Bidirectional) {
            let plaintext =
                FlowSet::all().filter(|set| set.treatment.verdict() == Verdict::Plaintext);
            let counters = sets.read_counters(plaintext).unwrap_or_default();
            peers.extend(counters.iter().filter_map(|counter| counter.flow.peer));
        }
        peers
    }

    pub(crate) fn list_connections(&self) -> Vec<OpenConnection> {
        let describe = |connection: &Connection| {
            let mark = self.tracer.find_flow(TCP, connection.pair).map_or(0, |entry| entry.mark);
            OpenConnection {
                on_wire: connection.pair,
                is_with_new_owner: mark & (NEW_OWNER_FLOW | ENCRYPTED_FLOW) == NEW_OWNER_FLOW,
            }
        };
        self.connections.iter().map(describe).collect()
    }

    /// Closes a connection, or ends an attempt.
    pub(crate) fn close(&mut self, pair: SocketPair) {
        self.connections.retain(|connection| connection.pair != pair);
        self.tracer.forget_flow(TCP, pair);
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
