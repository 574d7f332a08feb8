//! The parts of the feed that apply only between namespaces.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crds::feed::{ExposureReason, FeedState, TrafficReport};
use crds::v1alpha1::MigrationStep::{Bidirectional, InboundOnly};

use super::{MemberPodEntry, MembershipTopic};
use crate::feed::ClusterState;
use crate::feed::former_members::FormerMember;
use crate::resources::opt_out::UnencryptedNamespaces;
use crate::workload::Workload;

#[derive(Debug, Default)]
pub(super) struct Tenants {
    /// See [`crate::resources::opt_out::locked_namespaces`].
    pub(super) locked: BTreeSet<String>,
    /// The pods without a member that have opted out of the group or are in a locked namespace.
    outsiders: HashMap<IpAddr, Arc<Workload>>,
    unencrypted: UnencryptedNamespaces,
}

impl MembershipTopic {
    /// Sets the result of [`crate::resources::opt_out::locked_namespaces`] for the next [`Self::publish`].
    pub fn set_locked_namespaces(&mut self, locked: BTreeSet<String>) {
        self.tenants.locked = locked;
    }

    /// Sets `held_back` and `must_encrypt` in `items`, which already list the members.
    pub(super) fn add_tenant_rules(
        &mut self,
        items: &mut FeedState,
        cluster: &ClusterState,
        participants: &BTreeSet<String>,
        now: Instant,
    ) {
        self.update_outsiders(items, cluster, participants, now);
        let locked = &self.tenants.locked;
        let mut found = UnencryptedNamespaces::default();
        for (address, owner) in &self.tenants.outsiders {
            if locked.contains(&owner.namespace) {
                items.must_encrypt.insert(*address, owner.namespace.clone());
            } else {
                found.sent.insert(owner.namespace.clone());
            }
        }
        let mut encrypting = BTreeSet::new();
        for (name, roster) in &self.namespaces {
            if !roster.has_migrating_pods {
                encrypting.extend((!roster.addresses.is_empty()).then_some(name));
                continue;
            }
            for pod in roster.uids.iter().filter_map(|it| self.pods.get(it)) {
                encrypting.extend((pod.step > InboundOnly).then_some(name));
                if locked.contains(name) && pod.step < Bidirectional {
                    let addresses = pod.addresses.iter();
                    items.must_encrypt.extend(addresses.map(|it| (*it, name.clone())));
                } else if pod.step == InboundOnly {
                    found.sent.insert(name.clone());
                }
            }
        }
        for (name, namespace) in cluster.namespaces.iter().filter(|it| !locked.contains(it.0)) {
            for (_, held) in namespace.held_back.iter().filter(|it| it.0 == self.group) {
                for (viewer, peer) in [(name, &held.namespace), (&held.namespace, name)] {
                    let steps = items.held_back.entry(viewer.clone()).or_default();
                    for address in self.namespaces.get(peer).iter().flat_map(|it| &it.addresses) {
                        let step = steps.entry(*address).or_insert(held.step);
                        *step = held.step.min(*step);
                    }
                    found.sent.extend((held.step == InboundOnly).then(|| peer.clone()));
                }
            }
        }
        found.sent.retain(|name| encrypting.iter().any(|it| *it != name));
        found.dropped = items.must_encrypt.values().cloned().collect();
        self.tenants.unencrypted = found;
    }

    fn update_outsiders(
        &mut self,
        items: &FeedState,
        cluster: &ClusterState,
        participants: &BTreeSet<String>,
        now: Instant,
    ) {
        let locked = &self.tenants.locked;
        let mut outsiders = HashMap::<IpAddr, Arc<Workload>>::new();
        for owner in cluster.outsiders.iter().filter(|it| {
            locked.contains(&it.namespace)
                || (it.has_opted_out() && participants.contains(&it.namespace))
        }) {
            for address in owner.addresses.iter().filter(|it| !items.members.contains(it)) {
                if outsiders.get(address).is_none_or(|it| it.started_at < owner.started_at) {
                    outsiders.insert(*address, Arc::clone(owner));
                }
            }
        }
        // A stale Pod object must not block the pod that has its address now.
        for owner in cluster.outsiders.iter().take_while(|_| !locked.is_empty()) {
            for address in &owner.addresses {
                if outsiders.get(address).is_some_and(|it| it.started_at < owner.started_at) {
                    outsiders.remove(address);
                }
            }
        }
        // A pod can outlive its Pod object.
        for (address, owner) in &self.tenants.outsiders {
            if locked.contains(&owner.namespace) && !outsiders.contains_key(address) {
                let former = FormerMember {
                    uid: Some(owner.uid.clone()),
                    started_at: owner.started_at,
                    left_at: now,
                    is_blocked: true,
                };
                self.former_members.insert(*address, former);
            }
        }
        self.tenants.outsiders = outsiders;
    }

    /// Returns the namespaces that keep any traffic between namespaces from being encrypted.
    pub fn unencrypted_namespaces(&self) -> UnencryptedNamespaces {
        let mut found = self.tenants.unencrypted.clone();
        let reports = self.reports.values().flatten();
        let mut receivers = HashMap::<IpAddr, BTreeSet<&str>>::new();
        for (uid, (report, _)) in reports {
            for sender in &report.plaintext_senders {
                let namespace = self.pods.get(uid).map(|it| it.namespace.as_str());
                receivers.entry(*sender).or_default().extend(namespace);
            }
        }
        let is_dropped_elsewhere = |pod: &&MemberPodEntry| {
            let receivers = pod.addresses.iter().filter_map(|it| receivers.get(it));
            receivers.flatten().any(|it| *it != pod.namespace)
        };
        let senders = self.pods.values().filter(is_dropped_elsewhere);
        found.dropped.extend(senders.map(|it| it.namespace.clone()));
        found
    }

    /// Returns the other namespaces that keep traffic of `namespace` from being encrypted.
    /// `reports` come from its pods.
    pub fn unencrypted_peer_namespaces(
        &self,
        namespace: &str,
        reports: &[&TrafficReport],
    ) -> UnencryptedNamespaces {
        let mut found = UnencryptedNamespaces::default();
        let tenants = &self.tenants;
        let mut migrating = BTreeSet::new();
        for (flow, _) in reports.iter().flat_map(|it| &it.flows) {
            match flow.reason {
                ExposureReason::Migrating => drop(migrating.insert(flow.peer)),
                ExposureReason::Outsider => {
                    let owner = tenants.outsiders.get(&flow.peer);
                    found.sent.extend(owner.map(|it| it.namespace.clone()));
                }
                _ => {}
            }
        }
        found.sent.extend(self.find_namespaces(&migrating));
        found.sent.retain(|it| it != namespace && tenants.unencrypted.sent.contains(it));
        let senders = reports.iter().flat_map(|it| &it.plaintext_senders);
        found.dropped = self.find_namespaces(&senders.copied().collect());
        found.dropped.extend(tenants.unencrypted.dropped.iter().cloned());
        found.dropped.remove(namespace);
        found
    }

    fn find_namespaces(&self, members: &BTreeSet<IpAddr>) -> BTreeSet<String> {
        let all = self.namespaces.iter().take_while(|_| !members.is_empty());
        all.filter(|(_, it)| it.addresses.iter().any(|it| members.contains(it)))
            .map(|(name, _)| name.clone())
            .collect()
    }
}
