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
//! 4. Losing the connection to the operator never removes a member. A member that is missing from a
//!    full snapshot is removed only after a grace period, because a newly elected operator leader
//!    may not know every pod yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{FeedState, MigrationStep, Response};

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

/// Delay before removing a member that is missing from the operator's full member list.
const MEMBER_REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// A local copy of one group's member list and Services, kept up to date by the operator.
#[derive(Debug, Default)]
pub struct GroupReplica {
    items: Option<FeedState>,
    /// Members that are missing from the operator's latest full member list, with their scheduled
    /// removal times.
    retained: BTreeMap<IpAddr, Instant>,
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
}

/// The parts of the local group state that an operator update changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplicaChanges {
    /// Whether the whole group state must be treated as changed. If set, ignore the other fields.
    pub everything: bool,
    /// The addresses of members that joined or left the group.
    pub members: BTreeSet<IpAddr>,
    /// The identifiers of the Service ports that changed.
    pub ports: BTreeSet<String>,
    /// Whether a Service port gained or lost a frontend. If not, only endpoints changed.
    pub frontends: bool,
    /// Whether any of the following changed:
    ///
    /// * the node addresses,
    /// * the Service networks,
    /// * the cluster IPs of Services whose endpoints are all outside the group.
    pub addresses: bool,
}

impl ReplicaChanges {
    pub fn new_full_resync() -> Self {
        Self {
            everything: true,
            ..Self::default()
        }
    }
}

impl GroupReplica {
    /// Creates an empty copy of the group state. `addresses` are this pod's IP addresses.
    ///
    /// `step` is the pod's initial migration step, which determines whether the pod sends and
    /// accepts plaintext. It applies until the operator assigns a step.
    pub fn new(addresses: &[IpAddr], step: MigrationStep) -> Self {
        Self {
            own: addresses.iter().map(|it| (*it, step)).collect(),
            ..Self::default()
        }
    }

    /// Applies a message from the operator and returns the changes, if any. The caller must write
    /// the changes to the kernel, then acknowledge the message.
    pub fn handle_response(&mut self, response: Response, now: Instant) -> Option<ReplicaChanges> {
        let changes = self.apply_response(response, now)?;
        let items = self.items.as_ref()?;
        for (address, step) in &mut self.own {
            if items.members.contains(address) {
                *step = items.steps.get(address).copied().unwrap_or_default();
            }
        }
        Some(changes)
    }

    fn apply_response(&mut self, response: Response, now: Instant) -> Option<ReplicaChanges> {
        match response {
            Response::Snapshot(items) => {
                let old = self.items.take().unwrap_or_default();
                self.retained.retain(|it, _| !items.members.contains(it));
                let missing = old.members.difference(&items.members);
                let missing =
                    missing.filter(|it| old.steps.get(it) != Some(&MigrationStep::InboundOnly));
                self.retained
                    .extend(missing.map(|address| (*address, now + MEMBER_REMOVAL_GRACE_PERIOD)));
                self.items = Some(items);
                Some(ReplicaChanges::new_full_resync())
            }
            Response::Update(update) => {
                self.items.as_mut()?.apply(&update);
                let mut changes = ReplicaChanges::default();
                for items in [update.remove, update.add] {
                    changes.addresses |= !(items.nodes.is_empty()
                        && items.service_networks.is_empty()
                        && items.passed.is_empty());
                    changes.members.extend(items.members);
                    changes.frontends |= items.ports.values().any(|it| !it.frontends.is_empty());
                    changes.ports.extend(items.ports.into_keys());
                }
                self.retained.retain(|it, _| !changes.members.contains(it));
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
        }
    }

    /// Returns the group's members and Services, or `None` until the operator has sent them.
    pub fn group_state(&self) -> Option<&FeedState> {
        self.items.as_ref()
    }

    /// Returns the IP addresses of the group's members.
    pub fn members(&self) -> impl Iterator<Item = IpAddr> {
        let listed = self.items.iter().flat_map(|items| &items.members);
        listed.chain(self.retained.keys()).copied()
    }

    pub fn contains_member(&self, address: IpAddr) -> bool {
        let items = self.items.as_ref();
        items.is_some_and(|it| it.members.contains(&address))
            || self.retained.contains_key(&address)
    }

    /// Returns the [`MigrationStep`] of the member at `address`, which determines whether that
    /// member sends and accepts plaintext. `address` may be one of this pod's own.
    fn migration_step(&self, address: IpAddr) -> Option<MigrationStep> {
        let listed = self.items.as_ref().and_then(|it| it.steps.get(&address));
        let known = listed.or(self.own.get(&address)).copied();
        known.or_else(|| {
            self.contains_member(address)
                .then_some(MigrationStep::Bidirectional)
        })
    }

    /// Returns the members that still accept plaintext from other members, each with its
    /// [`MigrationStep`].
    ///
    /// Encryption is enabled in steps, and these members have not reached `Bidirectional`. For a
    /// member of several groups, the strictest step counts.
    pub fn migrating_members(replicas: &[&Self]) -> BTreeMap<IpAddr, MigrationStep> {
        let addresses = replicas.iter().flat_map(|replica| {
            let listed = replica.items.iter().flat_map(|it| it.steps.keys());
            listed.chain(replica.own.keys()).copied()
        });
        let highest = |address| {
            Some((
                address,
                replicas
                    .iter()
                    .filter_map(|it| it.migration_step(address))
                    .max()?,
            ))
        };
        let steps = addresses.filter_map(highest);
        steps
            .filter(|(_, step)| *step < MigrationStep::Bidirectional)
            .collect()
    }

    /// Returns whether this pod may start.
    ///
    /// The other members must first learn that the pod has joined. Normally, each member
    /// acknowledges an update from the operator. If a member does not, the pod sends it
    /// `INITIAL_HELLO_ROUNDS` hello datagrams before starting.
    pub fn can_pod_start(&self) -> bool {
        self.rounds >= INITIAL_HELLO_ROUNDS
    }

    /// Returns whether all members have acknowledged that this pod joined.
    pub fn is_known_to_all_members(&self) -> bool {
        self.behind.as_ref().is_some_and(Vec::is_empty)
    }

    /// Removes members that the operator no longer lists, once their grace period has ended.
    pub fn remove_expired_members(&mut self, now: Instant) -> ReplicaChanges {
        let expired = self.retained.extract_if(.., |_, until| *until <= now);
        ReplicaChanges {
            members: expired.map(|(address, _)| address).collect(),
            ..ReplicaChanges::default()
        }
    }

    /// Returns the time at which [`Self::remove_expired_members`] must next be called.
    pub fn next_member_expiry(&self) -> Option<Instant> {
        self.retained.values().min().copied()
    }

    /// Returns the members that are due a hello: an empty encrypted datagram that announces this
    /// pod as a new member. Call this only while the pod can encrypt.
    pub fn poll_hello_recipients(&mut self, now: Instant) -> Vec<IpAddr> {
        if self.next_round.is_none_or(|due| due > now) {
            return Vec::new();
        }
        self.rounds = self.rounds.saturating_add(1);
        let interval = if self.can_pod_start() {
            HELLO_INTERVAL
        } else {
            INITIAL_HELLO_INTERVAL
        };
        self.next_round = Some(now + interval);
        let behind = self.behind.iter().flatten().copied();
        behind
            .filter(|address| self.contains_member(*address))
            .collect()
    }

    /// Returns the time at which [`Self::poll_hello_recipients`] must next be called.
    pub fn next_hello_deadline(&self) -> Option<Instant> {
        self.next_round
    }
}

#[cfg(test)]
mod tests {
    use MigrationStep::{InboundOnly, InboundOptional};

    use super::*;

    const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 1));

    fn apply_snapshot(replica: &mut GroupReplica, members: &[IpAddr], step: Option<MigrationStep>) {
        let items = FeedState {
            members: members.iter().copied().collect(),
            steps: step.map(|it| (OWN, it)).into_iter().collect(),
            ..FeedState::default()
        };
        replica.handle_response(Response::Snapshot(items), Instant::now());
    }

    #[test]
    fn a_pod_keeps_its_step_while_the_roster_does_not_list_it() {
        let mut replica = GroupReplica::new(&[OWN], InboundOnly);
        apply_snapshot(&mut replica, &[], None);
        assert_eq!(
            GroupReplica::migrating_members(&[&replica]),
            [(OWN, InboundOnly)].into()
        );
        for step in [Some(InboundOptional), None, Some(InboundOnly)] {
            apply_snapshot(&mut replica, &[OWN], step);
            apply_snapshot(&mut replica, &[], None);
            assert_eq!(
                GroupReplica::migrating_members(&[&replica]).remove(&OWN),
                step
            );
        }
    }

    #[test]
    fn the_migration_of_one_group_does_not_lower_the_step_in_another() {
        let (mut migrating, mut complete) = (GroupReplica::default(), GroupReplica::default());
        apply_snapshot(&mut migrating, &[OWN], Some(InboundOnly));
        assert_eq!(
            GroupReplica::migrating_members(&[&migrating, &complete]).len(),
            1
        );
        apply_snapshot(&mut complete, &[OWN], None);
        assert_eq!(
            GroupReplica::migrating_members(&[&migrating, &complete]).len(),
            0
        );
    }
}
