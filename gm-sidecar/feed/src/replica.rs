//! A pod's local copy of its group's member list and Services, streamed from the operator.
//!
//! Updates reach pods at different times. Four rules ensure that pods still recognize each other as
//! members:
//!
//! 1. A new pod starts only after it has applied a member list that includes itself. That list also
//!    contains all existing pods.
//! 2. The operator waits for existing pods to acknowledge the new list, and reports any that lag.
//!    The new pod sends those pods empty encrypted datagrams (hellos) until they catch up.
//! 3. The kernel treats the sender of any authenticated packet, such as a hello, as a member for
//!    [`LEARNED_MEMBER_TIMEOUT`].
//! 4. Losing the connection to the operator never removes a member. An address that leaves the list
//!    becomes a [`Peer::Former`], not an outsider, and stays one while the feed is stale.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{
    FORMER_MEMBER_TIMEOUT, FeedState, MigrationStep, PeerListId, Response, SubscriptionSettings,
    Update,
};
use ipnet::IpNet;

use super::{GroupState, SharedMap};

/// The UDP port for connectivity probes and hellos.
///
/// A hello is an empty encrypted datagram that a new pod sends to announce itself. The receiver
/// records the sender as a group member and discards the datagram.
pub const HELLO_PORT: u16 = crds::pod::HELLO_PORT;

/// How long an unknown address is treated as a group member after it sends an authenticated packet.
pub const LEARNED_MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of hello datagrams that a new pod sends to each lagging member before the pod starts.
///
/// A member is lagging if the operator's update about the new pod has not reached it yet.
const INITIAL_HELLO_ROUNDS: u8 = 3;
const INITIAL_HELLO_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between the hello datagrams that announce a running pod to lagging members.
///
/// A lagging member has not yet received the operator's update about the pod. It forgets the pod
/// [`LEARNED_MEMBER_TIMEOUT`] after a hello. This interval is much shorter than that timeout, to
/// tolerate packet loss.
const HELLO_INTERVAL: Duration = Duration::from_secs(2);

/// Time by which the expiry of a departed member is delayed, so that one pass handles many.
const EXPIRY_BATCH_DELAY: Duration = Duration::from_secs(15);

/// What an address is to this pod. If groups disagree, the greater value counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Peer {
    /// An outsider that has just left the roster at `InboundOnly`. Its flows continue unencrypted.
    Released,
    /// The address of a member that left while it encrypted. It gets no plaintext until the feed
    /// names a new owner, or [`FORMER_MEMBER_TIMEOUT`] has passed.
    Former,
    Member(MigrationStep),
}

/// A local copy of one group's member list and Services, kept up to date by the operator.
#[derive(Debug, Default)]
pub struct GroupReplica {
    state: Option<GroupState>,
    /// This pod's namespace.
    namespace: String,
    /// The addresses that this pod saw leave the feed, with their expiry times.
    departed: BTreeMap<IpAddr, (Peer, Instant)>,
    next_expiry: Option<Instant>,
    /// This pod's last known [`MigrationStep`], by pod IP. The step determines whether the pod
    /// sends and accepts plaintext.
    ///
    /// The step normally comes from the operator's member list. During startup and shutdown, the
    /// pod is not on that list and uses this field instead.
    own: BTreeMap<IpAddr, MigrationStep>,
    /// The members that have not yet acknowledged the update that adds this pod to the group.
    /// `None` until the operator has responded to the pod's join request.
    behind: Option<Vec<IpAddr>>,
    rounds: u8,
    next_round: Option<Instant>,
    /// Whether the pod began at `InboundOnly`, and has had only stale states since. These may still
    /// have the step of an earlier membership.
    is_joining: bool,
    /// The peer lists that the feed no longer updates. They stay while a policy names them, because
    /// the next configuration may be late.
    retired_lists: BTreeSet<PeerListId>,
}

/// The parts of the local group state that an update from the feed changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplicaChanges {
    /// Whether the whole group state must be treated as changed.
    pub everything: bool,
    /// The addresses whose [`Peer`] may have changed.
    pub peers: BTreeSet<IpAddr>,
    /// The networks whose public key may have changed, in addition to `peers`.
    pub keys: BTreeSet<IpNet>,
    /// The addresses whose entries in peer lists changed.
    pub listed: BTreeSet<IpAddr>,
    /// Whether a whole peer list was replaced.
    pub lists: bool,
    /// The identifiers of the Service ports that changed.
    pub ports: BTreeSet<String>,
    /// Whether a Service port gained or lost a frontend. If not, only endpoints changed.
    pub frontends: bool,
    /// Whether any of the following changed:
    ///
    /// * the node addresses,
    /// * the Service networks,
    /// * the cluster IPs of Services whose endpoints are all outside the group,
    /// * the cluster's addresses that look public.
    pub addresses: bool,
}

impl ReplicaChanges {
    pub fn new_full_resync() -> Self {
        Self { everything: true, ..Self::default() }
    }
}

impl GroupReplica {
    /// Creates an empty copy of the group state.
    ///
    /// `step` is the pod's initial migration step, which determines whether the pod sends and
    /// accepts plaintext. It applies until the operator assigns a step.
    pub fn new(settings: &SubscriptionSettings, step: MigrationStep) -> Self {
        Self {
            namespace: settings.namespace.clone(),
            own: settings.addresses.iter().map(|it| (*it, step)).collect(),
            is_joining: step == MigrationStep::InboundOnly,
            ..Self::default()
        }
    }

    /// Applies a message from the operator and returns the changes, if any. The caller must write
    /// the changes to the kernel, then acknowledge the message.
    pub fn handle_response(&mut self, response: Response, now: Instant) -> Option<ReplicaChanges> {
        let changes = self.apply_response(response, now)?;
        let items = &self.state.as_ref()?.items;
        self.is_joining &= items.is_stale;
        for (address, step) in &mut self.own {
            if items.members.contains(address) && !self.is_joining {
                *step = items.steps.get(address).copied().unwrap_or_default();
            }
        }
        Some(changes)
    }

    fn apply_response(&mut self, response: Response, now: Instant) -> Option<ReplicaChanges> {
        match response {
            Response::Snapshot(items) => {
                self.retired_lists = items.peer_lists.keys().copied().collect();
                let state = self.state.get_or_insert_default();
                let old = &mut state.items;
                let departed = old.members.difference(&items.members);
                let departed: Vec<_> =
                    departed.map(|address| (*address, old.steps.get(address).copied())).collect();
                let had_to_encrypt = std::mem::take(&mut old.must_encrypt);
                state.replace(items);
                for (address, step) in departed {
                    self.record_departure(address, step, now);
                }
                self.record_releases(&had_to_encrypt, now);
                self.forget_reused(self.departed.keys().copied().collect::<Vec<_>>());
                Some(ReplicaChanges::new_full_resync())
            }
            Response::Update(update) if update.changes_peer_lists() => {
                self.apply_peer_lists(update)
            }
            Response::Update(update) => {
                self.state.as_mut()?.apply(&update);
                for address in &update.remove.members {
                    self.record_departure(*address, update.remove.steps.get(address).copied(), now);
                }
                self.record_releases(&update.remove.must_encrypt, now);
                let mut changes = ReplicaChanges::default();
                for mut items in [update.remove, update.add] {
                    changes.addresses |= !(items.nodes.is_empty()
                        && items.service_networks.is_empty()
                        && items.passed.is_empty()
                        && items.internal.is_empty());
                    changes.keys.extend(items.keys.into_keys().chain(items.hosts.into_keys()));
                    let peers =
                        [items.members, items.former_members, items.reassigned, items.nodes];
                    changes.peers.extend(peers.into_iter().flatten());
                    let held_back = items.held_back.remove(&self.namespace).unwrap_or_default();
                    changes.peers.extend(held_back.into_keys());
                    changes.peers.extend(items.steps.into_keys());
                    changes.peers.extend(items.must_encrypt.into_keys());
                    changes.frontends |= items.ports.values().any(|it| !it.frontends.is_empty());
                    changes.ports.extend(items.ports.into_keys());
                }
                self.forget_reused(changes.peers.iter().copied());
                Some(changes)
            }
            Response::Admitted { behind, .. } => {
                if behind.is_empty() {
                    self.rounds = INITIAL_HELLO_ROUNDS;
                }
                self.next_round = (!behind.is_empty()).then_some(self.next_round.unwrap_or(now));
                self.behind = Some(behind);
                None
            }
            Response::Configured { .. } => None,
        }
    }

    fn apply_peer_lists(&mut self, mut update: Update) -> Option<ReplicaChanges> {
        let mut changes = ReplicaChanges::default();
        update.remove.peer_lists.retain(|id, removed| {
            if !removed.is_empty() {
                true
            } else if update.add.peer_lists.contains_key(id) {
                self.retired_lists.remove(id);
                changes.lists = true;
                true
            } else {
                self.retired_lists.insert(*id);
                false
            }
        });
        self.state.as_mut()?.apply(&update);
        if !changes.lists {
            let lists = update.remove.peer_lists.values().chain(update.add.peer_lists.values());
            changes.listed = lists.flatten().map(|peer| peer.address).collect();
        }
        Some(changes)
    }

    pub fn has_peer_list(&self, id: PeerListId) -> bool {
        self.group_state().is_some_and(|items| items.peer_lists.contains_key(&id))
    }

    /// Returns whether the feed has sent the list, and still updates it.
    pub fn follows_peer_list(&self, id: PeerListId) -> bool {
        self.has_peer_list(id) && !self.retired_lists.contains(&id)
    }

    /// Removes the lists that the feed no longer updates, except for those in `used`.
    pub fn remove_retired_lists(&mut self, used: &BTreeSet<PeerListId>) {
        for id in self.retired_lists.extract_if(.., |id| !used.contains(id)) {
            if let Some(state) = &mut self.state {
                state.items.peer_lists.remove(&id);
            }
        }
    }

    /// Returns the group's state without its Service ports, or `None` until the operator has sent it.
    pub fn group_state(&self) -> Option<&FeedState> {
        self.state.as_ref().map(|state| &state.items)
    }

    /// Like [`Self::group_state`], with the Service ports.
    pub fn whole_state(&self) -> Option<&GroupState> {
        self.state.as_ref()
    }

    /// Returns whether the stream from the operator is interrupted.
    pub fn is_stale(&self) -> bool {
        self.group_state().is_some_and(|it| it.is_stale)
    }

    /// Treats `addresses` as former members unless the feed names their owner. A new process passes
    /// the addresses that its predecessor protected.
    pub fn inherit(&mut self, addresses: &BTreeSet<IpAddr>, now: Instant) {
        for address in addresses {
            self.record_departure(*address, None, now);
        }
        self.forget_reused(addresses.iter().copied());
    }

    fn record_departure(&mut self, address: IpAddr, step: Option<MigrationStep>, now: Instant) {
        let (peer, until) = match step {
            _ if self.contains_member(address) => return,
            Some(MigrationStep::InboundOnly) => (Peer::Released, now + LEARNED_MEMBER_TIMEOUT),
            _ => (Peer::Former, now + FORMER_MEMBER_TIMEOUT),
        };
        self.departed.insert(address, (peer, until));
        self.next_expiry = self.next_expiry.into_iter().chain([until]).min();
    }

    /// Lets flows continue unencrypted with the outsiders in `listed` that no longer must encrypt.
    fn record_releases(&mut self, listed: &BTreeMap<IpAddr, String>, now: Instant) {
        for (address, namespace) in listed {
            if *namespace != self.namespace {
                let is_former = |it: &FeedState| it.former_members.contains(address);
                let is_blocked = self.group_state().is_some_and(is_former);
                let step = (!is_blocked).then_some(MigrationStep::InboundOnly);
                self.record_departure(*address, step, now);
            }
        }
    }

    /// Forgets the departure of those `addresses` that have had a new owner since.
    fn forget_reused(&mut self, addresses: impl IntoIterator<Item = IpAddr>) {
        for address in addresses {
            let is_former = matches!(self.departed.get(&address), Some((Peer::Former, _)));
            let is_outdated = if is_former {
                self.has_outside_owner(address)
            } else {
                self.group_state().into_iter().any(|items| items.former_members.contains(&address))
            };
            if self.contains_member(address) || is_outdated {
                self.departed.remove(&address);
            }
        }
    }

    fn has_outside_owner(&self, address: IpAddr) -> bool {
        let items = self.group_state();
        items.is_some_and(|it| it.reassigned.contains(&address) || it.nodes.contains(&address))
    }

    /// Returns what `address` is to this group, or `None` for an outsider.
    pub fn peer(&self, address: IpAddr) -> Option<Peer> {
        let items = self.group_state()?;
        let owner = items.must_encrypt.get(&address);
        if owner.is_some_and(|it| *it != self.namespace) {
            Some(Peer::Member(MigrationStep::Bidirectional))
        } else if items.members.contains(&address) {
            let held_back = self.held_back().and_then(|it| it.get(&address));
            let steps = items.steps.get(&address).into_iter().chain(held_back);
            Some(Peer::Member(steps.min().copied().unwrap_or_default()))
        } else if items.former_members.contains(&address) && !self.has_outside_owner(address) {
            Some(Peer::Former)
        } else {
            self.departed.get(&address).map(|(peer, _)| *peer)
        }
    }

    fn held_back(&self) -> Option<&BTreeMap<IpAddr, MigrationStep>> {
        self.group_state()?.held_back.get(&self.namespace)
    }

    /// Updates `peers`, which combines all `replicas`, after `changes` to one of them.
    pub fn update_peers(
        replicas: &[&Self],
        changes: &ReplicaChanges,
        peers: &mut SharedMap<IpAddr, Peer>,
    ) {
        let mut addresses: Vec<_> = changes.peers.iter().copied().collect();
        if changes.everything {
            addresses.extend(peers.iter().map(|(address, _)| address));
            for replica in replicas {
                let listed = replica
                    .group_state()
                    .into_iter()
                    .flat_map(|it| [&it.members, &it.former_members]);
                addresses.extend(listed.flatten().chain(replica.departed.keys()));
                addresses.extend(
                    replica.group_state().into_iter().flat_map(|it| it.must_encrypt.keys()),
                );
            }
        }
        for address in addresses {
            peers.set(address, replicas.iter().filter_map(|it| it.peer(address)).max());
        }
    }

    pub fn contains_member(&self, address: IpAddr) -> bool {
        let items = self.group_state();
        items.is_some_and(|it| it.members.contains(&address))
    }

    /// Returns the [`MigrationStep`] of the member at `address`, which determines whether that
    /// member sends and accepts plaintext. `address` may be one of this pod's own.
    pub fn migration_step(&self, address: IpAddr) -> Option<MigrationStep> {
        match self.peer(address) {
            Some(Peer::Member(step)) if !(self.is_joining && self.own.contains_key(&address)) => {
                Some(step)
            }
            _ => self.own.get(&address).copied(),
        }
    }

    /// Returns the members that still accept plaintext from other members, each with its
    /// [`MigrationStep`].
    ///
    /// Encryption is enabled in steps, and these members have not reached `Bidirectional`. For a
    /// member of several groups, the strictest step counts.
    pub fn migrating_members(replicas: &[&Self]) -> BTreeMap<IpAddr, MigrationStep> {
        let addresses = replicas.iter().flat_map(|replica| {
            let listed = replica.group_state().into_iter().flat_map(|it| it.steps.keys());
            let held_back = replica.held_back().into_iter().flat_map(BTreeMap::keys);
            listed.chain(held_back).chain(replica.own.keys()).copied()
        });
        let highest = |address| {
            Some((address, replicas.iter().filter_map(|it| it.migration_step(address)).max()?))
        };
        let steps = addresses.filter_map(highest);
        steps.filter(|(_, step)| *step < MigrationStep::Bidirectional).collect()
    }

    /// Returns whether this pod may start.
    ///
    /// The other members must first learn that the pod has joined. Normally, each member
    /// acknowledges an update from the operator. If a member does not, the pod sends it
    /// `INITIAL_HELLO_ROUNDS` hello datagrams before starting.
    pub fn can_pod_start(&self) -> bool {
        self.rounds >= INITIAL_HELLO_ROUNDS
    }

    /// Records that the pod started under an earlier process, so it need not be admitted again.
    pub fn set_started(&mut self) {
        self.rounds = INITIAL_HELLO_ROUNDS;
    }

    /// Returns whether all members have acknowledged that this pod joined.
    pub fn is_known_to_all_members(&self) -> bool {
        self.behind.as_ref().is_some_and(Vec::is_empty)
    }

    /// Forgets the members that left long enough ago. Does nothing while the feed is stale, because
    /// a new member may have the address by now.
    pub fn remove_expired_members(&mut self, now: Instant) -> Vec<IpAddr> {
        if self.is_stale() {
            return Vec::new();
        }
        let expired = self.departed.extract_if(.., |_, (_, until)| *until <= now);
        let expired = expired.map(|(address, _)| address).collect();
        self.next_expiry = self.departed.values().map(|(_, until)| *until).min();
        expired
    }

    /// Returns the time at which [`Self::remove_expired_members`] must next be called.
    pub fn next_member_expiry(&self) -> Option<Instant> {
        let expiry = self.next_expiry.filter(|_| !self.is_stale());
        expiry.map(|it| it + EXPIRY_BATCH_DELAY)
    }

    /// Returns the members that are due a hello: an empty encrypted datagram that announces this
    /// pod as a new member. Call this only while the pod can encrypt.
    pub fn poll_hello_recipients(&mut self, now: Instant) -> Vec<IpAddr> {
        if self.next_round.is_none_or(|due| due > now) {
            return Vec::new();
        }
        self.rounds = self.rounds.saturating_add(1);
        let interval = if self.can_pod_start() { HELLO_INTERVAL } else { INITIAL_HELLO_INTERVAL };
        self.next_round = Some(now + interval);
        let behind = self.behind.iter().flatten().copied();
        behind.filter(|address| self.peer(*address) >= Some(Peer::Former)).collect()
    }

    /// Returns the time at which [`Self::poll_hello_recipients`] must next be called.
    pub fn next_hello_deadline(&self) -> Option<Instant> {
        self.next_round
    }
}

#[cfg(test)]
mod tests;
