//! Stores the status reports from a group's pods. Also tracks which membership updates each pod has
//! applied.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crds::feed::{PathReport, PlaintextReport, TrafficReport};
use crds::v1alpha1::MigrationStep;

use super::MembershipTopic;
use super::contact::SILENCE_THRESHOLD;

/// A snapshot of a member pod, including its addresses, migration step and latest status report.
#[derive(Clone, Copy, Debug, Default)]
pub struct PodState<'a> {
    pub uid: &'a str,
    pub namespace: &'a str,
    pub name: &'a str,
    pub node: &'a str,
    pub addresses: &'a [IpAddr],
    /// Whether this is a gateway or VM. Its `uid` and `name` are those of its GroupMember.
    pub is_host: bool,
    pub is_terminating: bool,
    /// The pod's step in the migration from plaintext to encryption, as published to other members.
    /// The `Strict` step affects only non-members, so it is published as `Bidirectional`.
    pub step: MigrationStep,
    /// Sequence number of the membership update that first announced the pod's addresses.
    pub addresses_since: u64,
    /// Sequence number of the membership update that first announced the pod's migration step.
    pub step_since: u64,
    /// Sequence number of the last membership update that the pod applied.
    pub applied: u64,
    /// The pod's latest status report and the report's age. Reports from earlier connections to the
    /// operator are ignored.
    pub report: Option<(&'a TrafficReport, Duration)>,
    /// Whether any of its reports has shown a round of probes, which needs keys.
    pub has_probed: bool,
    /// Time since the last acknowledgement from the pod's sidecar or node agent.
    pub silent_for: Duration,
    /// Time for which acknowledgements had arrived regularly before the last one.
    pub in_contact_for: Duration,
}

impl PodState<'_> {
    /// Returns whether the member has missed a heartbeat.
    pub fn is_silent(&self) -> bool {
        self.silent_for > SILENCE_THRESHOLD
    }
}

fn list_named_peers(report: &TrafficReport) -> impl Iterator<Item = IpAddr> {
    report.paths.iter().flat_map(|paths| paths.peers())
}

impl MembershipTopic {
    pub(super) fn handle_report(
        &mut self,
        id: u64,
        uid: String,
        report: TrafficReport,
        now: Instant,
    ) {
        let entry = self.pods.get(&uid);
        let has_joined = entry.is_some_and(|it| it.stream == Some(id))
            || self.joins.contains_key(&(id, uid.clone()));
        if !has_joined
            || report.flows.len().max(report.problems.len()) > TrafficReport::MAX_LIST_LEN
            || report.denied_flows.len().max(report.plaintext_senders.len())
                > TrafficReport::MAX_SAMPLES
            || list_named_peers(&report).count() > 2 * PathReport::MAX_LIST_LEN
            || report.plaintext.iter().any(|limit| limit.blocked.len() > PlaintextReport::MAX_FLOWS)
        {
            return;
        }
        if let Some(entry) = self.pods.get_mut(&uid) {
            entry.has_probed |= report.probe_rounds > 0;
        }
        let reports = self.reports.entry(id).or_default();
        let old = reports.get(&uid).map(|(old, _)| old);
        let mut named = BTreeSet::new();
        if old.is_none_or(|old| !old.has_same_flows(&report)) {
            self.new_flows.insert(uid.clone());
            named.extend(old.into_iter().chain([&report]).flat_map(list_named_peers));
        }
        if list_named_peers(&report).next().is_some() {
            self.with_path_problems.insert(uid.clone(), id);
        }
        reports.insert(uid, (report, now));
        if !named.is_empty() {
            let pods = &self.pods;
            let peers =
                pods.iter().filter(|(_, pod)| pod.addresses.iter().any(|own| named.contains(own)));
            self.new_flows.extend(peers.map(|(uid, _)| uid.clone()));
            // The pod's entry may not know its stream yet.
            self.with_path_problems.retain(|uid, id| {
                let report = self.reports.get(id).and_then(|reports| reports.get(uid));
                report.is_some_and(|(report, _)| list_named_peers(report).next().is_some())
            });
        }
    }

    /// Returns the members that currently report a peer, each with that report.
    pub fn list_path_reports(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (PodState<'_>, &PathReport)> {
        self.with_path_problems.keys().filter_map(move |uid| {
            let pod = self.pod_state(uid, now).filter(|pod| !pod.is_silent())?;
            Some((pod, pod.report?.0.paths.as_deref()?))
        })
    }

    /// Returns the member that has `address`.
    pub fn find_by_address(&self, address: IpAddr, now: Instant) -> Option<PodState<'_>> {
        let namespace = self.namespaces.values().find(|pods| pods.addresses.contains(&address))?;
        let mut pods = namespace.uids.iter().filter_map(|uid| self.pod_state(uid, now));
        pods.find(|pod| pod.addresses.contains(&address))
    }

    /// Returns the UID of each pod whose reported traffic flows have changed since the
    /// previous call.
    pub fn take_pods_with_changed_flows(&mut self) -> BTreeSet<String> {
        std::mem::take(&mut self.new_flows)
    }

    /// Returns the state of a member pod, or `None` if the pod is unknown or has no address.
    pub fn pod_state(&self, uid: &str, now: Instant) -> Option<PodState<'_>> {
        let (uid, entry) =
            self.pods.get_key_value(uid).filter(|(_, it)| !it.addresses.is_empty())?;
        let report = entry.stream.and_then(|id| self.reports.get(&id)?.get(uid));
        let contact = entry.last_contact(&self.contacts)?;
        Some(PodState {
            uid,
            namespace: &entry.namespace,
            name: &entry.name,
            node: &entry.node,
            addresses: &entry.addresses,
            is_host: entry.is_host,
            is_terminating: entry.is_terminating,
            step: entry.step,
            addresses_since: entry.addresses_since,
            step_since: entry.step_since,
            applied: entry.last_applied_sequence(&self.publisher),
            report: report
                .map(|(report, arrived)| (report, now.saturating_duration_since(*arrived))),
            has_probed: entry.has_probed,
            silent_for: now.saturating_duration_since(contact.last),
            in_contact_for: contact.last.saturating_duration_since(contact.first),
        })
    }

    pub fn pod_count(&self) -> usize {
        self.pods.len()
    }

    /// Returns the states of the pods that take part in migrations, sorted by name. Released pods,
    /// and pods whose GroupMember is deleted or refused, do not. They may never confirm a step.
    pub fn pod_states(&self, now: Instant) -> Vec<PodState<'_>> {
        let mut pods: Vec<_> = self
            .pods
            .iter()
            .filter(|(_, it)| !it.is_withdrawn && !it.is_released)
            .filter_map(|(uid, _)| self.pod_state(uid, now))
            .collect();
        pods.sort_unstable_by_key(|it| (it.namespace, it.name));
        pods
    }
}
