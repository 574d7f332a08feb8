//! Keeps the ledger of each GroupMember, and decides when its period starts (ADR 25). All times are
//! Unix seconds.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use crds::feed::{TrafficCounts, Treatment};
use crds::v1alpha1::{
    Edge, Evidence, GroupMember, MigrationStep, Relation, TrafficStatus, VersionCount,
};

use super::completeness::{Completeness, Contact, Counter};
use super::edges::{Ledger, PERIOD_SECONDS, earliest_start};
use super::exposure::TIMESTAMP_REFRESH_INTERVAL_SECONDS;
use super::findings::Findings;
use super::{MAX_DATING_ERROR_SECONDS, to_time};
use crate::workload::Identity;

const MAX_SILENT_NAMES: usize = 64;
/// Time for which the counts of a member are accepted after it was last seen.
const SENDER_TIMEOUT_SECONDS: i64 = 300;
/// Time within which members find a new leader.
const RECONNECT_SECONDS: i64 = 30;
/// Time after which a stalled watch has timed out and caught up.
const MAX_WATCH_LAG_SECONDS: i64 = 300;
/// Maximum number of peers outside the scope that a GroupMember checks again.
const MAX_BORDER_FLOWS: usize = 256;

/// The ledgers by UID of their GroupMember.
#[derive(Default)]
pub struct Ledgers {
    /// When this replica of the operator began to lead.
    pub leading_since: i64,
    entries: HashMap<String, Entry>,
    /// By UID of the member.
    contacts: HashMap<String, Contact>,
    /// Each member by UID, and when it was last seen. Its last counts can arrive after its pod
    /// has left the index.
    senders: HashMap<String, (Identity, i64)>,
}

#[derive(Default)]
struct Entry {
    ledger: Ledger,
    findings: Findings,
    completeness: Completeness,
    migration: Option<MigrationSpan>,
    /// The value of [`Ledgers::leading_since`] when it was last used.
    term: Option<i64>,
    /// Whether `findings` has those of the stored status, which the index does not keep.
    is_restored: bool,
    last_used: i64,
    /// Before this time, a selected pod may have sent traffic that nothing counted.
    uncounted_until: i64,
    /// The last flow with each peer outside the scope.
    border: BTreeMap<IpAddr, BorderFlow>,
}

/// Plaintext with an address that belonged to no known pod in scope.
#[derive(Clone)]
pub struct BorderFlow {
    pub peer: IpAddr,
    pub edge: Edge,
    pub seen: i64,
}

/// The running pods that match a GroupMember, or its host.
#[derive(Default)]
pub struct Scope<'a> {
    pub members: Vec<Counter<'a>>,
    pub left_out: Vec<&'a str>,
    /// The pods that may run, although their unready node has not reported an address.
    pub unreported: Vec<&'a str>,
    pub host_network: Vec<&'a str>,
    pub opted_out: Vec<&'a str>,
    pub versions: Vec<VersionCount>,
    /// When a member last failed open. It counts nothing until it has a policy.
    pub last_exposure: Option<i64>,
}

/// The time in which a GroupMember's pods last sent plaintext to other members by design.
#[derive(Clone, Copy)]
struct MigrationSpan {
    start: i64,
    end: Option<i64>,
}

impl Ledgers {
    /// Returns the ledger of `member`. Each of its migration steps starts a new period.
    pub fn open(&mut self, member: &GroupMember, now: i64) -> &mut Ledger {
        &mut self.update(member, now).ledger
    }

    /// Starts a new period if all unexplained plaintext of `member` comes from migrations that
    /// overlapped with its own and have finished. Otherwise, the faster of two namespaces that are
    /// protected together would fail its report for an hour. For the findings, plaintext across
    /// the border does not prevent that.
    ///
    /// A later migration never starts a period, so a tenant cannot hide that it stopped encrypting.
    pub fn restart_after_migrations(
        &mut self,
        member: &GroupMember,
        members_in_namespace: impl Fn(&str) -> Vec<Arc<GroupMember>>,
        now: i64,
    ) {
        let entry = self.update(member, now);
        let edges = entry.ledger.edges().filter(|edge| edge.treatment.is_unexplained());
        let edges = list_namespaces(edges.map(|edge| (&edge.peer, Some(edge.treatment))));
        let findings = entry.findings.plaintext().iter();
        let last_finding = findings.clone().map(|found| found.last_time.0.as_second()).max();
        let findings = list_namespaces(findings.map(|found| (&found.peer, found.treatment)));
        let [last_edge, last_finding] =
            [(edges, entry.ledger.last_unexplained()), (findings, last_finding)].map(
                |(namespaces, last)| {
                    let last = last?;
                    let end = self.find_end_of_migrations(
                        member,
                        namespaces?,
                        &members_in_namespace,
                        now,
                    );
                    (last <= end? + MAX_DATING_ERROR_SECONDS).then_some(last)
                },
            );
        let entry = self.update(member, now);
        if last_edge.is_some() {
            entry.ledger.restart(now);
        }
        if let Some(last) = last_finding {
            entry.findings.forget_before(last + 1);
        }
    }

    /// Returns the member with `uid`, even if it has just gone.
    pub fn find_sender(&self, uid: &str) -> Option<&Identity> {
        Some(&self.senders.get(uid)?.0)
    }

    /// Records that `sender` has sent `counts`, whose flows are `edges` with the times of their
    /// last packets. Only the first of its GroupMembers sums them. Returns whether a status must
    /// change soon.
    pub fn add(
        &mut self,
        sender: &Identity,
        members: &[&GroupMember],
        counts: &TrafficCounts,
        edges: &[(Edge, i64)],
        now: i64,
    ) -> bool {
        let known = self.contacts.get(&sender.uid).filter(|known| !known.has_stopped(now));
        let first_time = known.map_or(now, |known| known.first_time);
        let contact = Contact {
            time: now,
            first_time,
            sends_last: counts.sends_last,
            is_last: counts.is_last,
        };
        self.contacts.insert(sender.uid.clone(), contact);
        self.senders.insert(sender.uid.clone(), (sender.clone(), now));
        let mut has_changed = false;
        for (index, member) in members.iter().enumerate() {
            let entry = self.update(member, now);
            has_changed |= entry.completeness.awaits(&sender.uid);
            for (edge, seen) in edges {
                has_changed |= entry.findings.add(edge, *seen);
                has_changed |= index == 0 && entry.ledger.add(edge.clone(), *seen);
            }
        }
        has_changed
    }

    /// Keeps `flows` for [`Self::recheck_border`].
    pub fn add_border_flows(&mut self, member: &GroupMember, flows: &[BorderFlow], now: i64) {
        let border = &mut self.update(member, now).border;
        for flow in flows {
            let is_kept = match border.get(&flow.peer) {
                Some(known) => known.seen < flow.seen,
                None => border.len() < MAX_BORDER_FLOWS,
            };
            if is_kept {
                border.insert(flow.peer, flow.clone());
            }
        }
    }

    /// Finds the plaintext with pods that were in scope before the index showed it. `name_if_in_scope`
    /// returns `NAMESPACE/WORKLOAD`.
    pub fn recheck_border(
        &mut self,
        member: &GroupMember,
        name_if_in_scope: impl Fn(&BorderFlow) -> Option<String>,
        now: i64,
    ) {
        let Entry { border, findings, .. } = self.update(member, now);
        border.retain(|_, flow| {
            let Some(peer) = name_if_in_scope(flow) else {
                return flow.seen > now - MAX_WATCH_LAG_SECONDS;
            };
            let edge = Edge { peer, relation: Some(Relation::InScope), ..flow.edge.clone() };
            findings.add(&edge, flow.seen);
            false
        });
    }

    /// Returns the previous status if it is recent and only bytes and times differ, to spare the
    /// API server.
    pub fn build_status(
        &mut self,
        member: &GroupMember,
        scope: Scope<'_>,
        now: i64,
    ) -> TrafficStatus {
        for pod in scope.members.iter().map(|counter| counter.workload) {
            match self.senders.get_mut(&pod.uid) {
                Some((_, seen)) => *seen = now,
                None => _ = self.senders.insert(pod.uid.clone(), (pod.identity.clone(), now)),
            }
        }
        let last_join = self.find_last_join(&scope.members);
        let contacts = std::mem::take(&mut self.contacts);
        let entry = self.update(member, now);
        if !std::mem::replace(&mut entry.is_restored, true) {
            match stored_status(member).and_then(|status| status.evidence.as_ref()) {
                Some(evidence) => entry.findings.restore(evidence),
                None => entry.findings.forget_before(entry.ledger.since()),
            }
        }
        // Pods that ran without a member went unnoticed while the GroupMember was not accepted.
        if stored_status(member).is_none() || !scope.unreported.is_empty() {
            entry.uncounted_until = now;
        }
        entry.uncounted_until =
            entry.uncounted_until.max(last_join).max(scope.last_exposure.unwrap_or_default());
        if entry.findings.is_empty() {
            entry.findings.forget_before(entry.uncounted_until);
        }
        entry.findings.add_left_out(&scope.left_out, now);
        let since = entry.ledger.since().max(entry.findings.since());
        let mut summary = entry.completeness.update(&scope.members, &contacts, since, now);
        summary.missing.extend(scope.unreported.iter().map(|name| ((*name).to_owned(), now)));

        let list = |names: &[&str]| {
            let first = names.iter().take(Evidence::MAX_LIST_LEN);
            first.map(|name| (*name).to_owned()).collect::<Vec<_>>()
        };
        let mut evidence = entry.findings.build_evidence(summary.missing, summary.until);
        evidence.host_network = list(&scope.host_network);
        evidence.opted_out = list(&scope.opted_out);
        evidence.versions = scope.versions;
        let silent = i32::try_from(summary.silent.len()).unwrap_or(i32::MAX);
        summary.silent.truncate(MAX_SILENT_NAMES);
        let status = TrafficStatus {
            since_time: to_time(entry.ledger.since()),
            update_time: to_time(now),
            reporting: i32::try_from(summary.reporting).unwrap_or(i32::MAX),
            silent,
            silent_names: summary.silent,
            edges: entry.ledger.sum_edges(),
            evidence: Some(evidence),
        };
        self.contacts = contacts;
        let is_current = |previous: &&TrafficStatus| {
            now - previous.update_time.0.as_second() < TIMESTAMP_REFRESH_INTERVAL_SECONDS
                && shape(previous) == shape(&status)
        };
        stored_status(member).filter(is_current).cloned().unwrap_or(status)
    }

    /// Returns when the last pod that ran before its member began to count. After a change of the
    /// leader, the members that have counted all along report at once.
    fn find_last_join(&self, members: &[Counter<'_>]) -> i64 {
        let adopted = members.iter().filter(|counter| counter.workload.member.is_adopted);
        let contacts = adopted.filter_map(|counter| self.contacts.get(&counter.workload.uid));
        let first_times = contacts.map(|contact| contact.first_time);
        let late = first_times.filter(|time| *time > self.leading_since + RECONNECT_SECONDS);
        late.max().unwrap_or_default()
    }

    /// Forgets the members and GroupMembers that are gone.
    pub fn prune(&mut self, now: i64) {
        self.contacts.retain(|_, contact| contact.time > now - PERIOD_SECONDS);
        self.senders.retain(|_, (_, seen)| *seen > now - SENDER_TIMEOUT_SECONDS);
        self.entries.retain(|_, entry| entry.last_used > now - PERIOD_SECONDS);
    }

    /// Returns when the migrations of `member` and of the `namespaces` finished. Returns `None` if
    /// one has not, or if a namespace had no migration that overlapped.
    fn find_end_of_migrations(
        &mut self,
        member: &GroupMember,
        namespaces: BTreeSet<String>,
        members_in_namespace: impl Fn(&str) -> Vec<Arc<GroupMember>>,
        now: i64,
    ) -> Option<i64> {
        let own_end = self.update(member, now).migration?.end?;
        let mut end = own_end;
        for namespace in namespaces {
            let peers = members_in_namespace(&namespace);
            let spans = peers.iter().filter_map(|it| self.update(it, now).migration);
            let overlapping = spans.filter(|it| it.start <= own_end);
            let ends: Option<Vec<_>> = overlapping.map(|it| it.end).collect();
            end = end.max(ends?.into_iter().max()?);
        }
        Some(end)
    }

    fn update(&mut self, member: &GroupMember, now: i64) -> &mut Entry {
        let uid = member.metadata.uid.clone().unwrap_or_default();
        let entry = self.entries.entry(uid).or_default();
        let created = member.metadata.creation_timestamp.as_ref();
        let created = created.map_or(0, |it| it.0.as_second());
        let mut start = created;
        if let Some(status) = member.migration() {
            let step_time = status.since_time.0.as_second();
            let encrypts =
                status.step >= MigrationStep::Bidirectional && status.held_back.is_empty();
            let span = entry.migration.get_or_insert(MigrationSpan {
                start: created,
                end: encrypts.then_some(step_time),
            });
            match span.end {
                None if encrypts => span.end = Some(now),
                // An outdated copy of the GroupMember has an earlier step time.
                Some(end) if !encrypts && step_time > end => {
                    (span.start, span.end) = (step_time, None);
                }
                _ => {}
            }
            start = start.max(step_time);
        }
        entry.last_used = now;
        entry.ledger.advance(start.max(self.leading_since), now);
        if entry.term.replace(self.leading_since) != Some(self.leading_since) {
            entry.completeness = Completeness::default();
            entry.findings = Findings::default();
            entry.is_restored = false;
        }
        entry.findings.forget_before(start.max(earliest_start(now)));
        entry
    }
}

fn stored_status(member: &GroupMember) -> Option<&TrafficStatus> {
    member.status.as_ref()?.traffic.as_ref()
}

/// Returns the part of a status whose change is written at once.
fn shape(status: &TrafficStatus) -> impl PartialEq {
    let evidence = status.evidence.as_ref().map(|evidence| {
        let since = (&evidence.since_time).max(&status.since_time);
        let versions = evidence.versions.iter();
        (
            (since.clone(), evidence.until_time > *since),
            [&evidence.left_out, &evidence.plaintext, &evidence.missing].map(Vec::len),
            [&evidence.host_network, &evidence.opted_out].map(Vec::len),
            versions.map(|count| count.version.clone()).collect::<Vec<_>>(),
        )
    });
    let counts = (status.silent > 0, status.edges.len());
    (status.since_time.clone(), counts, evidence)
}

/// Returns the namespaces of the peers of plaintext, or `None` if a migration cannot explain one.
fn list_namespaces<'a>(
    plaintext: impl Iterator<Item = (&'a String, Option<Treatment>)>,
) -> Option<BTreeSet<String>> {
    let mut namespaces = BTreeSet::new();
    for (peer, treatment) in plaintext {
        match peer.split_once('/') {
            _ if treatment == Some(Treatment::Exception) => return None,
            Some((namespace, _)) => _ = namespaces.insert(namespace.to_owned()),
            // A new pod sends before its status has the address.
            None if treatment == Some(Treatment::Migrating) => {}
            None => return None,
        }
    }
    Some(namespaces)
}
