//! The plaintext that `docs/reference/plaintext.md` allows between migrated namespaces. Each case
//! is as narrow as its entry there, and `tests/seeds.rs` limits how often it occurs.

use std::net::IpAddr;

use crds::feed::FORMER_MEMBER_TIMEOUT;
use crds::feed::MigrationStep::InboundOnly;
use gm_feed::Peer;
use operator_core::workload::Kind;

use crate::World;
use crate::pod::{Phase, Pod};

/// Time within which the next hello arrives.
const HELLO_SECONDS: u64 = 3;
/// Time within which members reconnect to a new leader.
const TAKEOVER_SECONDS: u64 = 5;

/// What a packet is sent to. A pod is an index into `World::pods`.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    Service,
    Server(usize),
    Client(usize),
}

impl Route {
    pub(crate) fn peer(self) -> Option<usize> {
        match self {
            Self::Service => None,
            Self::Server(peer) | Self::Client(peer) => Some(peer),
        }
    }
}

impl World {
    /// Returns the entry that allows a packet.
    pub(crate) fn find_exception(
        &self,
        from: usize,
        namespace: usize,
        to: IpAddr,
        route: Route,
    ) -> Option<&'static str> {
        let peer = route.peer();
        let sender = &self.pods[from];
        let holders = || self.pods.iter().filter(|pod| pod.address == to);
        let recency = |pod: &&Pod| (pod.has_network(), pod.phase_since);
        let last_owner = holders().max_by_key(recency)?;
        let endpoints = || holders().filter(|pod| pod.namespace == namespace);
        // A sender without the feed still means the endpoint that it knew.
        let outdated =
            endpoints().filter(|pod| pod.kind == Kind::Outsider && !self.has_fresh_feed(sender));
        let receiver = match peer {
            Some(peer) => &self.pods[peer],
            None => outdated.max_by_key(recency).or_else(|| endpoints().max_by_key(recency))?,
        };
        let is_gone = receiver.phase == Phase::Stopped;
        let is_behind = !self.has_fresh_feed(sender) || !self.has_settled_leader();
        // What only a new leader has seen takes a moment to reach the sender.
        let mut leader = self.operator.leader.iter();
        let is_new = leader.any(|leader| !self.cx.has_passed(leader.elected_at, TAKEOVER_SECONDS));
        let previous = self.operator.seen_by_previous_leader.iter().filter(|_| is_new);
        let mut leaders = previous.chain([&self.operator.seen_by_leader]);
        let is_forgotten = self.cx.now >= receiver.phase_since + FORMER_MEMBER_TIMEOUT
            || leaders.any(|seen| !seen.borrow().contains(&receiver.name.uid));
        let mut neighbours = self.pods.iter().filter(|pod| pod.namespace == namespace);
        let is_empty = neighbours.all(|pod| pod.phase != Phase::Running || pod.is_abandoned);
        let listed = sender.kernel.peer(to);
        let was_unencrypted = !receiver.kernel.encrypts();
        let keys_from = sender.member.as_ref().and_then(|member| member.keys_from);
        let misses_hellos = keys_from.is_none_or(|since| !self.cx.has_passed(since, HELLO_SECONDS));
        if sender.is_abandoned_unencrypted || receiver.is_abandoned_unencrypted {
            Some("allowed: an unencrypted pod was deleted on an unready node")
        } else if !self.is_migrated(last_owner.namespace) || (is_gone && receiver.has_lost_address)
        {
            Some("allowed: another pod has got the address")
        } else if is_gone && matches!(route, Route::Client(_)) && listed == Some(Peer::Former) {
            Some("allowed: an outsider has connected from an address that was still blocked")
        } else if is_gone && was_unencrypted && (is_behind || is_empty) {
            Some("allowed: the sender has not yet learned that an unencrypted pod has gone")
        } else if is_gone && is_forgotten && (peer.is_some() || receiver.kind != Kind::Outsider) {
            Some("allowed: the leader did not see the pod leave")
        } else if sender.was_skipped
            && (sender.namespace != receiver.namespace || sender.is_abandoned)
        {
            Some("allowed: a migration has skipped the sender")
        } else if sender.fresh_at < receiver.phase_since
            && listed == Some(Peer::Member(InboundOnly))
        {
            Some("allowed: the sender still lists the address for an earlier member at InboundOnly")
        } else if !is_gone
            && (sender.down_since.is_some_and(|since| since <= receiver.phase_since)
                || (misses_hellos && sender.fresh_at < receiver.phase_since))
            && !self.has_fresh_feed(sender)
        {
            Some("allowed: the sender's member is down, and has not had the receiver on its roster")
        } else if receiver.down_since.is_some() && !self.has_fresh_feed(sender) && listed.is_none()
        {
            Some("allowed: the receiver's member has restarted, and sends no hellos")
        } else if receiver.phase == Phase::HasNetwork {
            Some("allowed: the receiver is still starting")
        } else {
            None
        }
    }
}
