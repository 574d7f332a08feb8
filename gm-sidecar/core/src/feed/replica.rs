//! A member's copy of the group state that the operator streams. These rules keep pods from missing
//! each other in the member list:
//!
//! 1. A new pod knows all existing pods. It starts only after it has applied the update that adds
//!    the pod itself.
//! 2. Existing pods know the new pod. The operator waits for them to acknowledge the update and
//!    reports any that do not. The new pod announces itself to those pods with empty encrypted
//!    datagrams (hellos) until they catch up.
//! 3. The kernel treats the sender of any authenticated packet as a member for
//!    [`LEARNED_MEMBER_TIMEOUT`].
//! 4. Losing the connection to the operator never removes a member. A full snapshot removes members
//!    only after a grace period, because a new operator leader may not know every pod yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{FeedState, Response};
use crds::v1alpha1::MigrationStep;

/// The UDP port for connectivity probes and hellos. A hello is an empty datagram that announces a
/// new pod. The receiver records the source address and drops the datagram.
pub const HELLO_PORT: u16 = 10_849;

/// How long an unknown address counts as a group member after it sends an authenticated packet.
pub const LEARNED_MEMBER_TIMEOUT: Duration = Duration::from_secs(10);

/// How many times a new pod announces itself to other members before it may start.
const INITIAL_HELLO_ROUNDS: u8 = 3;
const INITIAL_HELLO_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between a new pod's announcement datagrams (hellos), after the initial burst. It is
/// well below [`LEARNED_MEMBER_TIMEOUT`], so several datagrams can be lost without harm.
const HELLO_INTERVAL: Duration = Duration::from_secs(2);

/// Grace period before a member is removed because the operator's snapshot no longer lists it.
const MEMBER_REMOVAL_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// A local copy of one group's member list and Services, kept up to date by the operator.
#[derive(Debug, Default)]
pub struct GroupReplica {
    items: Option<FeedState>,
    /// The scheduled removal time of each member that the operator's snapshot no longer lists.
    retained: BTreeMap<IpAddr, Instant>,
    /// The last known encryption migration step for each of this pod's addresses. Used at startup
    /// and shutdown, when the operator's member list does not include this pod.
    own: BTreeMap<IpAddr, MigrationStep>,
    /// The members that have not yet acknowledged that this pod joined. `None` until the operator
    /// answers the pod's join request.
    behind: Option<Vec<IpAddr>>,
    rounds: u8,
    next_round: Option<Instant>,
}

/// The parts of the local group state that an operator update changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ReplicaChanges {
    /// Whether a full resync is needed. If set, ignore the other fields.
    pub everything: bool,
    /// The addresses of members that joined or left the group.
    pub members: BTreeSet<IpAddr>,
    /// The identifiers of the Service ports that changed.
    pub ports: BTreeSet<String>,
    /// Whether any of these changed: node addresses, Service networks, or cluster IPs of Services
    /// without member endpoints.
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
    /// Creates an empty replica for a pod with the given IP addresses. `step` is the pod's
    /// encryption migration step until the operator reports one.
    pub fn new(addresses: &[IpAddr], step: MigrationStep) -> Self {
        Self {
            own: addresses.iter().map(|it| (*it, step)).collect(),
            ..Self::default()
        }
    }

    /// Applies a message from the operator and returns the changes, if any. The caller must write
    /// the changes to the kernel, then acknowledge the message.
    pub fn handle_response(&mut self, response: Response, now: Instant) -> Option<ReplicaChanges> {
        let changes = self.apply(response, now)?;
        let items = self.items.as_ref()?;
        for (address, step) in &mut self.own {
            if items.members.contains(address) {
                *step = items.steps.get(address).copied().unwrap_or_default();
            }
        }
        Some(changes)
    }

    fn apply(&mut self, response: Response, now: Instant) -> Option<ReplicaChanges> {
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

    /// Returns the group's members and Services, or `None` before the operator's first snapshot.
    pub fn group_state(&self) -> Option<&FeedState> {
        self.items.as_ref()
    }

    /// Returns the IP addresses of the group's members.
    pub fn members(&self) -> impl Iterator<Item = IpAddr> {
        let listed = self.items.iter().flat_map(|items| &items.members);
        listed.chain(self.retained.keys()).copied()
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        let items = self.items.as_ref();
        items.is_some_and(|it| it.members.contains(&address))
            || self.retained.contains_key(&address)
    }

    /// Returns the encryption migration step for `address`, which may belong to this pod or to
    /// another member.
    fn migration_step(&self, address: IpAddr) -> Option<MigrationStep> {
        let listed = self.items.as_ref().and_then(|it| it.steps.get(&address));
        let known = listed.or(self.own.get(&address)).copied();
        known.or_else(|| {
            self.contains(address)
                .then_some(MigrationStep::Bidirectional)
        })
    }

    /// Returns the migration step of each member that has not yet reached full encryption
    /// (`Bidirectional`). If a member is in several groups, its most advanced step applies.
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

    /// Returns whether this pod may start. Either all members have acknowledged the new pod, or the
    /// pod has announced itself directly to the rest.
    pub fn can_pod_start(&self) -> bool {
        self.rounds >= INITIAL_HELLO_ROUNDS
    }

    /// Returns whether all members have acknowledged that this pod joined.
    pub fn is_known_to_all_members(&self) -> bool {
        self.behind.as_ref().is_some_and(Vec::is_empty)
    }

    /// Removes members whose grace period has ended. The period starts when an operator snapshot
    /// omits the member.
    pub fn expire(&mut self, now: Instant) -> ReplicaChanges {
        let expired = self.retained.extract_if(.., |_, until| *until <= now);
        ReplicaChanges {
            members: expired.map(|(address, _)| address).collect(),
            ..ReplicaChanges::default()
        }
    }

    /// Returns when to call [`Self::expire`] next.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.retained.values().min().copied()
    }

    /// Returns the members that are due an announcement datagram (hello) from this pod. Call this
    /// only while the pod can encrypt.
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
        behind.filter(|address| self.contains(*address)).collect()
    }

    /// Returns when to call [`Self::poll_hello_recipients`] next.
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
