//! Synchronizes a group's roster (the list of member pods) with the cluster state. Skips unchanged
//! namespaces.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::Instant;

use crds::feed::{JoinRequest, PortMapping};
use crds::v1alpha1::MigrationStep;
use ipnet::IpNet;

use super::contact::Contact;
use super::{ADDRESS_ACK_TIMEOUT, MemberPodEntry, MembershipTopic, PendingAddressAck, Subscriber};
use crate::feed::former_members::FormerMember;
use crate::feed::{AdmittedWorkload, ClusterState, NamespaceState};
use crate::objects::fingerprint;
use crate::workload::{Kind, Workload};

/// A group's member pods in one namespace.
#[derive(Debug, Default)]
pub(super) struct NamespaceMemberPods {
    revision: Option<u64>,
    pub(super) uids: BTreeSet<String>,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) host_ports: Vec<(String, PortMapping)>,
    /// The networks of the hosts, each with its host's step and address.
    host_networks: Vec<(MigrationStep, IpNet, IpAddr)>,
    /// Whether any pod in the namespace is still migrating to encryption, and so accepts plaintext
    /// from other members.
    pub(super) has_migrating_pods: bool,
}

/// Pending requests to join the group, keyed by pod UID. Each request is paired with the ID of the
/// stream that carried it.
type PendingJoins = HashMap<String, Vec<(u64, JoinRequest)>>;

impl MemberPodEntry {
    fn to_former_member(&self, uid: &str, now: Instant) -> FormerMember {
        FormerMember {
            uid: Some(uid.to_owned()),
            started_at: self.started_at,
            left_at: now,
            is_blocked: self.step > MigrationStep::InboundOnly,
        }
    }
}

impl MembershipTopic {
    /// Updates the list of member pods from `cluster` and processes pending join requests. Returns
    /// the UIDs of the removed pods.
    pub(super) fn update_member_pods(
        &mut self,
        cluster: &ClusterState,
        now: Instant,
    ) -> BTreeSet<String> {
        let mut old = std::mem::take(&mut self.namespaces);
        let mut joins = PendingJoins::new();
        let mut removed = BTreeSet::new();
        for ((id, uid), join) in std::mem::take(&mut self.joins) {
            if let Some(roster) = self.pods.get(&uid).and_then(|it| old.get_mut(&it.namespace)) {
                roster.revision = None;
            }
            joins.entry(uid).or_default().push((id, join));
        }
        for (name, namespace) in &cluster.namespaces {
            let mut roster = old.remove(name).unwrap_or_default();
            if roster.revision.is_none() || roster.revision != namespace.revision {
                let before = std::mem::take(&mut roster).uids;
                for pod in &namespace.pods {
                    self.update_pod(pod, namespace.is_released, &mut roster, &mut joins, now);
                }
                let listed = namespace.pods.iter().filter_map(|pod| {
                    let entry = self.pods.get(roster.uids.get(&pod.workload.uid)?)?;
                    Some((&pod.workload, entry.addresses.as_slice()))
                });
                self.peer_lists.set_namespace(name, namespace, listed);
                roster.revision = namespace.revision;
                removed.extend(&before - &roster.uids);
            }
            self.namespaces.insert(name.clone(), roster);
        }
        for (uid, waiting) in joins {
            self.joins.extend(waiting.into_iter().map(|(id, join)| ((id, uid.clone()), join)));
        }
        for name in old.keys() {
            self.peer_lists.set_namespace(name, &NamespaceState::default(), std::iter::empty());
        }
        removed.extend(old.into_values().flat_map(|it| it.uids));
        for uid in &removed {
            if let Some(entry) = self.pods.remove(uid) {
                for address in &entry.addresses {
                    self.former_members.insert(*address, entry.to_former_member(uid, now));
                }
                // The pod may be back before its agent has stopped the member, which joins only once.
                if let Some(id) = entry.stream {
                    let join = JoinRequest {
                        pod: uid.clone(),
                        addresses: entry.agent_addresses,
                        confirmed: false,
                        public_key: entry.public_key,
                    };
                    self.joins.insert((id, uid.clone()), join);
                }
            }
        }
        let migrating = self
            .pods
            .values()
            .filter(|it| it.step == MigrationStep::InboundOptional && !it.is_host)
            .map(|it| &*it.namespace);
        // A migration can skip that step, or take it under another leader.
        let encrypting = cluster
            .namespaces
            .iter()
            .filter(|(_, namespace)| namespace.encrypting_groups.contains(&self.group));
        let before = std::mem::replace(
            &mut self.encrypting_namespaces,
            encrypting.map(|(name, _)| name.clone()).collect(),
        );
        let begun = self.encrypting_namespaces.difference(&before).map(String::as_str);
        let newly_blocked = self.former_members.insert_earlier_pods(
            &migrating.chain(begun).collect(),
            &cluster.vacant_addresses,
            &cluster.outsiders,
        );
        // Announce the step again, so that its migration waits until the members have the block.
        let rosters = newly_blocked.into_iter().filter_map(|name| self.namespaces.get(name));
        let uids = rosters.flat_map(|roster| &roster.uids);
        self.changed.extend(uids.map(|uid| (uid.clone(), false)));
        removed
    }

    fn update_pod(
        &mut self,
        admitted: &AdmittedWorkload,
        is_namespace_released: bool,
        roster: &mut NamespaceMemberPods,
        joins: &mut PendingJoins,
        now: Instant,
    ) {
        let pod = &*admitted.workload;
        let is_released = (is_namespace_released || admitted.is_let_go) && pod.kind != Kind::Host;
        let memberships = admitted.groups.iter().filter(|(group, _)| *group == self.group);
        let step = memberships.map(|(_, step)| MigrationStep::Bidirectional.min(*step)).max();
        // A pod that encrypts stays, also if the group's status has not recorded it yet.
        let stays = self.pods.get(&pod.uid).is_some_and(|known| {
            known.step > MigrationStep::InboundOnly
                || admitted.groups.is_empty()
                || pod.is_leaving()
        });
        if step.is_none() && !stays && !admitted.withdrawn_groups.contains(&self.group) {
            return;
        }
        let entry = self.pods.entry(pod.uid.clone()).or_insert_with(|| MemberPodEntry {
            namespace: pod.namespace.clone(),
            name: pod.name.clone(),
            owner: fingerprint::owner(&pod.uid).0,
            is_host: pod.kind == Kind::Host,
            contact: Some(Contact::new(now)),
            ..MemberPodEntry::default()
        });
        for (id, join) in joins.remove(&pod.uid).unwrap_or_default() {
            if matches!(self.streams.get(&id), Some(Subscriber::Agent { node }) if Some(node) != pod.node.as_ref())
            {
                continue;
            }
            entry.detach_stream(&self.publisher, &self.contacts);
            entry.contact = Some(Contact::new(now));
            (entry.stream, entry.agent_addresses) = (Some(id), join.addresses);
            entry.public_key = join.public_key;
            if let Some(key) = join.public_key
                && entry.last_key.replace(key).is_some_and(|last| last != key)
                && let Some(keys) = &mut self.keys
            {
                keys.warn_of_replaced_key((&pod.uid, entry));
            }
            if !join.confirmed {
                let due = now + ADDRESS_ACK_TIMEOUT;
                self.pending_address_acks
                    .insert(pod.uid.clone(), PendingAddressAck { due, behind: None });
            }
        }
        let claimed = entry.agent_addresses.iter().filter(|it| !pod.addresses.contains(it));
        let mut addresses: Vec<IpAddr> = pod.addresses.iter().chain(claimed).copied().collect();
        // Without a GroupMember and without encryption, nothing tells the pod from an outsider.
        let is_outsider = step.is_none()
            && entry.step == MigrationStep::InboundOnly
            && !(pod.is_leaving() || is_released || entry.leaving_since.is_some());
        addresses.retain(|_| !is_outsider);
        let has_new_address = addresses.iter().any(|it| !entry.addresses.contains(it));
        for address in entry.addresses.iter().filter(|it| !addresses.contains(it)) {
            self.former_members.insert(*address, entry.to_former_member(&pod.uid, now));
        }
        if has_new_address {
            entry.claimed_at = Some(now);
        }
        entry.networks.clone_from(&pod.networks);
        entry.node = pod.node.clone().unwrap_or_default();
        (entry.is_withdrawn, entry.is_released) = (step.is_none(), is_released);
        let step = match step {
            _ if pod.is_leaving() || is_released => MigrationStep::InboundOnly,
            Some(step) => step,
            None if entry.leaving_since.is_some() => MigrationStep::Bidirectional,
            None => entry.step,
        };
        entry.leaving_since = pod.is_leaving().then(|| entry.leaving_since.unwrap_or(now));
        entry.started_at = entry.started_at.max(pod.started_at);
        if has_new_address || step != entry.step {
            self.changed.push((pod.uid.clone(), has_new_address));
        }
        roster.uids.insert(pod.uid.clone());
        roster.addresses.extend(&addresses);
        roster.host_ports.extend(admitted.host_ports.iter().filter(|_| !is_outsider).cloned());
        roster.host_networks.extend(pod.networks.iter().filter_map(|network| {
            let own = addresses.iter().find(|it| it.is_ipv4() == network.addr().is_ipv4());
            Some((step, *network, *own?))
        }));
        roster.has_migrating_pods |= step < MigrationStep::Bidirectional;
        (entry.addresses, entry.step, entry.is_terminating) = (addresses, step, pod.is_terminating);
    }

    /// Returns the unencrypted pods whose addresses members will have to block once they stop.
    pub(crate) fn terminating_outsiders(&self) -> impl Iterator<Item = &Workload> {
        self.former_members
            .terminating
            .values()
            .map(AsRef::as_ref)
            .filter(|pod| pod.holds_addresses())
    }

    /// Returns `FeedState::hosts`. A network with two gateways follows the one at the later step, so
    /// that adding or removing the other one releases no traffic.
    pub(super) fn list_host_networks(&self) -> BTreeMap<IpNet, IpAddr> {
        let by_step: BTreeSet<_> =
            self.namespaces.values().flat_map(|it| &it.host_networks).collect();
        by_step.into_iter().map(|(_, network, host)| (*network, *host)).collect()
    }

    /// Returns the migration step of each pod that is still moving from plaintext to encryption,
    /// keyed by pod address. If two pods share an address, the more advanced step is used.
    pub(super) fn migration_steps_by_address(&self) -> BTreeMap<IpAddr, MigrationStep> {
        let all =
            || self.pods.values().flat_map(|pod| pod.addresses.iter().map(|it| (*it, pod.step)));
        let mut steps: BTreeMap<_, _> =
            all().filter(|(_, step)| *step < MigrationStep::Bidirectional).collect();
        for (address, step) in all() {
            steps.entry(address).and_modify(|it| *it = step.max(*it));
        }
        steps.retain(|_, step| *step < MigrationStep::Bidirectional);
        steps
    }
}
