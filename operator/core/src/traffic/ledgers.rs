//! Keeps the ledger of each GroupMember, and decides when its period starts (ADR 25). All times are
//! Unix seconds.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use crds::feed::Treatment;
use crds::v1alpha1::{Edge, GroupMember, MigrationStep, TrafficStatus};

use super::edges::{Ledger, PERIOD_SECONDS};
use crate::workload::Identity;

/// Time by which a packet can seem more recent than it is, through rounding and a delayed message.
const MAX_DATING_ERROR_SECONDS: i64 = 5;

/// The ledgers by UID of their GroupMember.
#[derive(Default)]
pub struct Ledgers {
    /// When this replica of the operator began to lead.
    pub leading_since: i64,
    entries: HashMap<String, Entry>,
    /// The time of the last counts of each member, by UID.
    heard: HashMap<String, i64>,
}

#[derive(Default)]
struct Entry {
    ledger: Ledger,
    migration: Option<MigrationSpan>,
    last_used: i64,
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
    /// protected together would fail its report for an hour.
    ///
    /// A later migration never starts a period, so a tenant cannot hide that it stopped encrypting.
    pub fn restart_after_migrations(
        &mut self,
        member: &GroupMember,
        members_in_namespace: impl Fn(&str) -> Vec<Arc<GroupMember>>,
        now: i64,
    ) {
        let end = self.find_end_of_migrations(member, members_in_namespace, now);
        let ledger = self.open(member, now);
        if let (Some(end), Some(last)) = (end, ledger.last_unexplained())
            && last <= end + MAX_DATING_ERROR_SECONDS
        {
            ledger.restart(now);
        }
    }

    /// Records that the member with `uid` has sent counts.
    pub fn record_contact(&mut self, uid: &str, now: i64) {
        self.heard.insert(uid.to_owned(), now);
    }

    /// See [`Ledger::build_status`].
    pub fn build_status(
        &mut self,
        member: &GroupMember,
        running: &[&Identity],
        now: i64,
    ) -> TrafficStatus {
        let previous = member
            .status
            .as_ref()
            .and_then(|status| status.traffic.as_ref());
        let heard = std::mem::take(&mut self.heard);
        let status = self
            .open(member, now)
            .build_status(running, &heard, previous, now);
        self.heard = heard;
        status
    }

    /// Forgets the members and GroupMembers that have been gone for a period.
    pub fn prune(&mut self, now: i64) {
        self.heard.retain(|_, time| *time > now - PERIOD_SECONDS);
        self.entries
            .retain(|_, it| it.last_used > now - PERIOD_SECONDS);
    }

    /// Returns when the migrations of `member` and of its plaintext peers finished. Returns `None` if
    /// one has not, or if a peer had no migration that overlapped.
    fn find_end_of_migrations(
        &mut self,
        member: &GroupMember,
        members_in_namespace: impl Fn(&str) -> Vec<Arc<GroupMember>>,
        now: i64,
    ) -> Option<i64> {
        let own = self.update(member, now);
        let (own_end, mut namespaces) = (own.migration?.end?, BTreeSet::new());
        for edge in own.ledger.edges() {
            match peer_namespace(edge) {
                _ if !edge.treatment.is_unexplained() => {}
                Some(namespace) => _ = namespaces.insert(namespace.to_owned()),
                // A new pod sends before its status has the address.
                None if edge.treatment == Treatment::Migrating => {}
                None => return None,
            }
        }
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
        let mut start = self.leading_since.max(created);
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
        entry.ledger.advance(start, now);
        entry
    }
}

fn peer_namespace(edge: &Edge) -> Option<&str> {
    Some(edge.peer.split_once('/')?.0)
}
