//! A member's copy of one group's feed. These rules keep the roster safe:
//!
//! 1. A new pod knows all existing pods, because it starts only after applying the feed up to its
//!    own entry.
//! 2. Existing pods know the new pod. The operator waits for their acknowledgements and lists the
//!    members that lag behind. The new pod sends hellos to these members until they catch up.
//! 3. The kernel adds the source of any authenticated packet, such as a hello, to the roster for
//!    [`LEARNED_TIMEOUT`].
//! 4. A feed outage never removes an address. A snapshot removes addresses only after a grace
//!    period, because a new leader may not know every pod yet.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{Items, Response};
use crds::v1alpha1::MigrationStep;

/// The UDP port of hellos and probes. Hellos are empty, and the receiver drops them after it has
/// learned their source.
pub const HELLO_PORT: u16 = 10_849;

/// How long the source of an authenticated packet is treated as a member although it is not on the
/// roster.
pub const LEARNED_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of hello rounds that a new pod sends before it starts.
const INITIAL_HELLO_ROUNDS: u8 = 3;
const INITIAL_HELLO_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between hellos after the initial rounds. Short enough to tolerate several lost hellos
/// within [`LEARNED_TIMEOUT`].
const HELLO_INTERVAL: Duration = Duration::from_secs(2);

/// How long an address that is missing from a snapshot stays on the roster.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(15);

/// A member's copy of one group's feed state.
#[derive(Debug, Default)]
pub struct Replica {
    items: Option<Items>,
    /// Addresses missing from a snapshot, with the end of their grace period.
    retained: BTreeMap<IpAddr, Instant>,
    /// The pod's own addresses with their last known migration step. Needed because the member runs
    /// briefly before and after the roster lists the pod.
    own: BTreeMap<IpAddr, MigrationStep>,
    /// The members that may not know this pod. `None` until the operator has admitted it.
    behind: Option<Vec<IpAddr>>,
    rounds: u8,
    next_round: Option<Instant>,
}

/// The parts of a replica that a message changed.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Whether anything may have changed, regardless of the other fields.
    pub everything: bool,
    /// Addresses that joined or left the roster.
    pub members: BTreeSet<IpAddr>,
    /// Keys of the Service ports that changed.
    pub ports: BTreeSet<String>,
    /// Whether the node addresses, the Service networks or the addresses in `Items::passed`
    /// changed.
    pub addresses: bool,
}

impl Changes {
    pub fn everything() -> Self {
        Self {
            everything: true,
            ..Self::default()
        }
    }
}

impl Replica {
    /// Creates the replica for a pod with `addresses`. The pod uses the migration step `step` until
    /// the roster lists it.
    pub fn new(addresses: &[IpAddr], step: MigrationStep) -> Self {
        Self {
            own: addresses.iter().map(|it| (*it, step)).collect(),
            ..Self::default()
        }
    }

    /// Applies a message. If it returns changes, the caller writes them to the kernel and then
    /// acknowledges the message.
    pub fn handle(&mut self, response: Response, now: Instant) -> Option<Changes> {
        let changes = self.apply(response, now)?;
        let items = self.items.as_ref()?;
        for (address, step) in &mut self.own {
            if items.members.contains(address) {
                *step = items.steps.get(address).copied().unwrap_or_default();
            }
        }
        Some(changes)
    }

    fn apply(&mut self, response: Response, now: Instant) -> Option<Changes> {
        match response {
            Response::Snapshot(items) => {
                let old = self.items.take().unwrap_or_default();
                self.retained.retain(|it, _| !items.members.contains(it));
                let missing = old.members.difference(&items.members);
                let missing =
                    missing.filter(|it| old.steps.get(it) != Some(&MigrationStep::InboundOnly));
                self.retained
                    .extend(missing.map(|address| (*address, now + SNAPSHOT_GRACE)));
                self.items = Some(items);
                Some(Changes::everything())
            }
            Response::Update(update) => {
                self.items.as_mut()?.apply(&update);
                let mut changes = Changes::default();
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

    /// Returns the state, once a snapshot has arrived.
    pub fn items(&self) -> Option<&Items> {
        self.items.as_ref()
    }

    /// Returns the addresses on the roster.
    pub fn members(&self) -> impl Iterator<Item = IpAddr> {
        let listed = self.items.iter().flat_map(|items| &items.members);
        listed.chain(self.retained.keys()).copied()
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        let items = self.items.as_ref();
        items.is_some_and(|it| it.members.contains(&address))
            || self.retained.contains_key(&address)
    }

    /// Returns the migration step of a member, or of the pod itself.
    fn step(&self, address: IpAddr) -> Option<MigrationStep> {
        let listed = self.items.as_ref().and_then(|it| it.steps.get(&address));
        let known = listed.or(self.own.get(&address)).copied();
        known.or_else(|| {
            self.contains(address)
                .then_some(MigrationStep::Bidirectional)
        })
    }

    /// Returns the addresses whose migration step is lower than `Bidirectional`. For a member of
    /// several groups, the highest step applies.
    pub fn steps(replicas: &[&Self]) -> BTreeMap<IpAddr, MigrationStep> {
        let addresses = replicas.iter().flat_map(|replica| {
            let listed = replica.items.iter().flat_map(|it| it.steps.keys());
            listed.chain(replica.own.keys()).copied()
        });
        let highest = |address| {
            Some((
                address,
                replicas.iter().filter_map(|it| it.step(address)).max()?,
            ))
        };
        let steps = addresses.filter_map(highest);
        steps
            .filter(|(_, step)| *step < MigrationStep::Bidirectional)
            .collect()
    }

    /// Returns whether the pod may start: every member has confirmed that it knows the pod, or has
    /// been sent hellos.
    pub fn is_admitted(&self) -> bool {
        self.rounds >= INITIAL_HELLO_ROUNDS
    }

    /// Returns whether every member has confirmed that it knows the pod.
    pub fn is_confirmed(&self) -> bool {
        self.behind.as_ref().is_some_and(Vec::is_empty)
    }

    /// Removes the addresses whose snapshot grace period has ended.
    pub fn expire(&mut self, now: Instant) -> Changes {
        let expired = self.retained.extract_if(.., |_, until| *until <= now);
        Changes {
            members: expired.map(|(address, _)| address).collect(),
            ..Changes::default()
        }
    }

    /// Returns when [`Self::expire`] is due.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.retained.values().min().copied()
    }

    /// Returns the members to send a hello to now. Call it only while the member can encrypt.
    pub fn hellos(&mut self, now: Instant) -> Vec<IpAddr> {
        if self.next_round.is_none_or(|due| due > now) {
            return Vec::new();
        }
        self.rounds = self.rounds.saturating_add(1);
        let interval = if self.is_admitted() {
            HELLO_INTERVAL
        } else {
            INITIAL_HELLO_INTERVAL
        };
        self.next_round = Some(now + interval);
        let behind = self.behind.iter().flatten().copied();
        behind.filter(|address| self.contains(*address)).collect()
    }

    /// Returns when [`Self::hellos`] is due.
    pub fn next_hello(&self) -> Option<Instant> {
        self.next_round
    }
}

#[cfg(test)]
mod tests {
    use MigrationStep::{InboundOnly, InboundOptional};

    use super::*;

    const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 1));

    fn apply_snapshot(replica: &mut Replica, members: &[IpAddr], step: Option<MigrationStep>) {
        let items = Items {
            members: members.iter().copied().collect(),
            steps: step.map(|it| (OWN, it)).into_iter().collect(),
            ..Items::default()
        };
        replica.handle(Response::Snapshot(items), Instant::now());
    }

    #[test]
    fn a_pod_keeps_its_step_while_the_roster_does_not_list_it() {
        let mut replica = Replica::new(&[OWN], InboundOnly);
        apply_snapshot(&mut replica, &[], None);
        assert_eq!(Replica::steps(&[&replica]), [(OWN, InboundOnly)].into());
        for step in [Some(InboundOptional), None, Some(InboundOnly)] {
            apply_snapshot(&mut replica, &[OWN], step);
            apply_snapshot(&mut replica, &[], None);
            assert_eq!(Replica::steps(&[&replica]).remove(&OWN), step);
        }
    }

    #[test]
    fn the_migration_of_one_group_does_not_lower_the_step_in_another() {
        let (mut migrating, mut complete) = (Replica::default(), Replica::default());
        apply_snapshot(&mut migrating, &[OWN], Some(InboundOnly));
        assert_eq!(Replica::steps(&[&migrating, &complete]).len(), 1);
        apply_snapshot(&mut complete, &[OWN], None);
        assert_eq!(Replica::steps(&[&migrating, &complete]).len(), 0);
    }
}
