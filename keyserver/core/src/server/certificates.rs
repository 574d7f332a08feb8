//! Removes members whose certificate has expired (RFC 4301 §4.4.2.1).
//!
//! A member normally re-registers as soon as its certificate is renewed, long before the old
//! certificate expires. Otherwise the member is removed from the group and all keys are replaced.
//! The member is not evicted, so it can rejoin immediately with a new certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::rekey::plan::Change;
use crate::state::State;
use crate::state::command::{Excluded, Register};

/// Grace period after a certificate expires, to allow for clock skew and registrations in progress.
const GRACE_MS: u64 = 10_000;
/// Minimum time between two removals of expired members. Certificates that expire in between are
/// batched into one key change.
const PERIOD: Duration = Duration::from_secs(60);

/// Upcoming expiry times of member certificates. Only the primary tracks them.
#[derive(Debug, Default)]
pub(super) struct CertificateEnds {
    /// Whether certificate expiry is ignored, so that members stay for as long as they acknowledge
    /// rekeys.
    ignored: bool,
    /// Entries of `(expiry in UNIX milliseconds, group ID, registration ID)`. Some registrations
    /// may no longer exist.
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

    /// Rebuilds the expiry set if this key server became the primary, and clears the set otherwise.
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
    /// Returns when to check next for members with an expired certificate.
    pub(super) fn certificate_due(&self, now: Instant) -> Option<Instant> {
        let (ends, ..) = self.certificate_ends.coming.first()?;
        let left = ends.saturating_add(GRACE_MS);
        let left = left.saturating_sub(self.unix.read(now));
        let due = now + Duration::from_millis(left);
        let not_before = self.certificate_ends.not_before;
        Some(not_before.map_or(due, |at| at.max(due)))
    }

    /// Proposes the removal of members whose certificate has expired. Runs on the primary.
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

    /// Queues the replacement of the KEK and all traffic keys after members with expired
    /// certificates were removed.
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
