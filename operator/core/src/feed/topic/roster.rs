//! Synchronizes a group's roster with the cluster state. Only namespaces that have changed are
//! processed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Instant;

use crds::feed::{Join, Port};
use crds::v1alpha1::MigrationStep;

use super::{BARRIER_TIMEOUT, Barrier, Entry, Subscriber, Topic};
use crate::feed::{Cluster, RosterPod};

/// The pods of one namespace that are on the roster.
#[derive(Debug, Default)]
pub(super) struct Listed {
    revision: Option<u64>,
    uids: BTreeSet<String>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) host_ports: Vec<(String, Port)>,
    /// Whether any pod in the namespace is at a migration step before `Bidirectional`.
    pub(super) has_steps: bool,
}

/// Pending join requests with their stream IDs, by pod UID.
type Joins = HashMap<String, Vec<(u64, Join)>>;

impl Topic {
    /// Updates the roster from the pods in `cluster` and the pending join requests. Returns the
    /// UIDs of the removed pods.
    pub(super) fn update_roster(&mut self, cluster: &Cluster, now: Instant) -> BTreeSet<String> {
        let (mut old, mut joins, mut gone) = (
            std::mem::take(&mut self.namespaces),
            Joins::new(),
            BTreeSet::new(),
        );
        for ((id, uid), join) in std::mem::take(&mut self.joins) {
            if let Some(listed) = self
                .pods
                .get(&uid)
                .and_then(|it| old.get_mut(&it.namespace))
            {
                listed.revision = None;
            }
            joins.entry(uid).or_default().push((id, join));
        }
        for (name, namespace) in &cluster.namespaces {
            let mut listed = old.remove(name).unwrap_or_default();
            if listed.revision.is_none() || listed.revision != namespace.revision {
                let before = std::mem::take(&mut listed).uids;
                for pod in &namespace.pods {
                    self.update_pod(pod, &mut listed, &mut joins, now);
                }
                listed.revision = namespace.revision;
                gone.extend(&before - &listed.uids);
            }
            self.namespaces.insert(name.clone(), listed);
        }
        for (uid, waiting) in joins {
            self.joins.extend(
                waiting
                    .into_iter()
                    .map(|(id, join)| ((id, uid.clone()), join)),
            );
        }
        gone.extend(old.into_values().flat_map(|it| it.uids));
        for uid in &gone {
            self.pods.remove(uid);
        }
        gone
    }

    fn update_pod(
        &mut self,
        pod: &RosterPod,
        listed: &mut Listed,
        joins: &mut Joins,
        now: Instant,
    ) {
        // A pod whose GroupMembers were deleted keeps its keys and its rules.
        let stays = pod.groups.is_empty() && self.pods.contains_key(&pod.uid);
        let of_group = pod.groups.iter().filter(|(group, _)| *group == self.group);
        let step = of_group
            .map(|(_, step)| MigrationStep::Bidirectional.min(*step))
            .max();
        if step.is_none() && !stays {
            return;
        }
        let entry = self.pods.entry(pod.uid.clone()).or_insert_with(|| Entry {
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            ..Entry::default()
        });
        for (id, join) in joins.remove(&pod.uid).unwrap_or_default() {
            if matches!(self.streams.get(&id), Some(Subscriber::Agent { node }) if *node != pod.node)
            {
                continue;
            }
            entry.leave(&self.publisher);
            (entry.stream, entry.claimed) = (Some(id), join.addresses);
            if !join.confirmed {
                let due = now + BARRIER_TIMEOUT;
                self.barriers
                    .insert(pod.uid.clone(), Barrier { due, behind: None });
            }
        }
        let claimed = entry
            .claimed
            .iter()
            .filter(|it| !pod.addresses.contains(it));
        let addresses: Vec<IpAddr> = pod.addresses.iter().chain(claimed).copied().collect();
        let (step, has_new_address) = (
            step.unwrap_or(entry.step),
            addresses.iter().any(|it| !entry.addresses.contains(it)),
        );
        if has_new_address || step != entry.step {
            self.changed.push((pod.uid.clone(), has_new_address));
        }
        listed.uids.insert(pod.uid.clone());
        listed.addresses.extend(&addresses);
        listed.host_ports.extend_from_slice(&pod.host_ports);
        listed.has_steps |= step < MigrationStep::Bidirectional;
        (entry.addresses, entry.step, entry.is_terminating) = (addresses, step, pod.is_terminating);
    }

    /// Returns the migration step of each address that has not reached `Bidirectional`. If a new
    /// pod and an old pod share an address, the later step wins.
    pub(super) fn steps(&self) -> BTreeMap<IpAddr, MigrationStep> {
        let all = || {
            self.pods
                .values()
                .flat_map(|pod| pod.addresses.iter().map(|it| (*it, pod.step)))
        };
        let mut steps: BTreeMap<_, _> = all()
            .filter(|(_, step)| *step < MigrationStep::Bidirectional)
            .collect();
        for (address, step) in all() {
            steps.entry(address).and_modify(|it| *it = step.max(*it));
        }
        steps.retain(|_, step| *step < MigrationStep::Bidirectional);
        steps
    }
}
