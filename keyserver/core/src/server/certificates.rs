//! A membership ends with the certificate that proved it (RFC 4301 §4.4.2.1).
//!
//! A member registers again as soon as its certificate was renewed, long before the old one ends. Who did not is taken out of
//! the group here, and all keys are replaced. It is not evicted: with another certificate it may come back at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::rekey::plan::Change;
use crate::state::State;
use crate::state::command::{Excluded, Register};

/// Time for clocks that differ, and for registrations under way.
const GRACE_MS: u64 = 10_000;
/// Time between two exclusions: what ends meanwhile goes together, with one change of keys.
const PERIOD: Duration = Duration::from_secs(60);

/// Which certificates end next. Only the primary keeps count.
#[derive(Debug, Default)]
pub(super) struct CertificateEnds {
    /// Whether members stay for as long as they acknowledge rekeys.
    ignored: bool,
    /// Ends in milliseconds of UNIX time, with the group and the registration; some of these are gone.
    coming: BTreeSet<(u64, u32, u64)>,
    not_before: Option<Instant>,
}

impl CertificateEnds {
    pub(super) fn new(enforced: bool) -> Self {
        Self {
            ignored: !enforced,
            ..Self::default()
        }
    }

    /// This key server leads from now on, or not any more.
    pub(super) fn take_role(&mut self, role: &Role, state: &State) {
        self.coming.clear();
        if self.ignored || *role != Role::Primary {
            return;
        }
        for (group_id, group) in state.groups() {
            let ends = group.members.iter();
            let ends = ends.filter_map(|it| Some((it.until_ms()?, *group_id, it.registration_id)));
            self.coming.extend(ends);
        }
    }

    pub(super) fn note(&mut self, role: &Role, register: &Register, registration_id: u64) {
        let ends = register.other_names.iter().find_map(|it| it.until_ms());
        if let Some(ends) = ends
            && !self.ignored
            && *role == Role::Primary
        {
            let group_id = register.group_id;
            self.coming.insert((ends, group_id, registration_id));
        }
    }
}

impl KeyServer {
    /// When the next certificate of a member has ended.
    pub(super) fn certificate_due(&self, now: Instant) -> Option<Instant> {
        let (ends, ..) = self.certificate_ends.coming.first()?;
        let left = ends.saturating_add(GRACE_MS);
        let left = left.saturating_sub(self.unix.read(now));
        let due = now + Duration::from_millis(left);
        let not_before = self.certificate_ends.not_before;
        Some(not_before.map_or(due, |at| at.max(due)))
    }

    /// On the primary: takes members out whose certificates have ended.
    pub(super) fn exclude_expired(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.certificate_due(now).is_none_or(|due| due > now) {
            return;
        }
        let ended = self.unix.read(now).saturating_sub(GRACE_MS);
        let ends = &mut self.certificate_ends;
        let later = ends.coming.split_off(&(ended.saturating_add(1), 0, 0));
        let mut expired: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for (_, group_id, registration_id) in std::mem::replace(&mut ends.coming, later) {
            let group = self.state.group(group_id);
            if group.is_some_and(|group| group.members.get(registration_id).is_some()) {
                expired.entry(group_id).or_default().push(registration_id);
            }
        }
        if !expired.is_empty() {
            ends.not_before = Some(now + PERIOD);
        }
        for (group_id, registration_ids) in expired {
            let (group, state) = (self.group_name(group_id), self.state.group(group_id));
            let members = registration_ids.iter();
            let members = members.filter_map(|id| state.and_then(|group| group.members.get(*id)));
            let mut told = Vec::new();
            let mut knows_gdoi_kek = false;
            for member in members {
                knows_gdoi_kek |= member.may_know_gdoi_kek();
                told.push(Excluded::from(member));
                self.audit.push_back(AuditEvent::CertificateEnded {
                    group: group.clone(),
                    identity: member.identity.to_string(),
                    remote: member.remote,
                });
            }
            let key = self.propose_removal(now, group_id, registration_ids, entropy);
            let work = self.work.entry(group_id).or_default();
            work.expiring = Some(key);
            work.expired.extend(told);
            work.expired_knows_gdoi_kek |= knows_gdoi_kek;
        }
    }

    /// The members are out of the table: now keys are made that they do not get.
    pub(super) fn replace_keys_of_expired(&mut self, group_id: u32) {
        let work = self.work.entry(group_id).or_default();
        let first = if std::mem::take(&mut work.expired_knows_gdoi_kek) {
            Change::KeyEncryptionKeyWithoutGdoi
        } else {
            Change::KeyEncryptionKey
        };
        for change in [first, Change::Trigger { replace: true }] {
            self.want(group_id, change, None);
        }
    }
}
