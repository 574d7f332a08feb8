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
use crate::rekey::plan::KeyChange;
use crate::state::State;
use crate::state::command::{ExcludedMember, RegisterParams};

/// Grace period after a certificate expires, to allow for clock skew and registrations in progress.
const CERTIFICATE_EXPIRY_GRACE_MS: u64 = 10_000;
/// Minimum time between two removals of expired members. Certificates that expire in between are
/// batched into one key change.
const MIN_REMOVAL_INTERVAL: Duration = Duration::from_secs(60);

/// Upcoming expiry times of member certificates. Only the primary tracks them.
#[derive(Debug, Default)]
pub(super) struct CertificateExpiries {
    /// Whether certificate expiry is ignored. If so, a member stays in the group while it
    /// acknowledges rekeys.
    ignored: bool,
    /// Entries of `(expiry in UNIX milliseconds, group ID, registration ID)`. Some registrations
    /// may no longer exist.
    upcoming: BTreeSet<(u64, u32, u64)>,
    not_before: Option<Instant>,
}

impl CertificateExpiries {
    pub(super) fn new(enforced: bool) -> Self {
        Self {
            ignored: !enforced,
            ..Self::default()
        }
    }

    /// Rebuilds the expiry set if this key server became the primary, and clears the set otherwise.
    pub(super) fn handle_role_change(&mut self, role: &Role, state: &State) {
        self.upcoming.clear();
        if self.ignored || *role != Role::Primary {
            return;
        }
        for (group_id, group) in state.groups() {
            let expiries = group.members.iter();
            let expiries = expiries.filter_map(|it| {
                Some((it.certificate_expiry_ms()?, *group_id, it.registration_id))
            });
            self.upcoming.extend(expiries);
        }
    }

    pub(super) fn track_registration(
        &mut self,
        role: &Role,
        register: &RegisterParams,
        registration_id: u64,
    ) {
        let expiry_ms = register
            .other_names
            .iter()
            .find_map(|it| it.certificate_expiry_ms());
        if let Some(expiry_ms) = expiry_ms
            && !self.ignored
            && *role == Role::Primary
        {
            let group_id = register.group_id;
            self.upcoming.insert((expiry_ms, group_id, registration_id));
        }
    }
}

impl KeyServer {
    /// Returns the time of the next check for expired member certificates.
    pub(super) fn next_certificate_check_time(&self, now: Instant) -> Option<Instant> {
        let (expiry_ms, ..) = self.certificate_expiries.upcoming.first()?;
        let remaining_ms = expiry_ms.saturating_add(CERTIFICATE_EXPIRY_GRACE_MS);
        let remaining_ms = remaining_ms.saturating_sub(self.unix_clock.unix_ms_at(now));
        let due = now + Duration::from_millis(remaining_ms);
        let not_before = self.certificate_expiries.not_before;
        Some(not_before.map_or(due, |at| at.max(due)))
    }

    /// Proposes the removal of members whose certificate has expired. Runs on the primary.
    pub(super) fn remove_expired_members(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self
            .next_certificate_check_time(now)
            .is_none_or(|due| due > now)
        {
            return;
        }
        let cutoff_ms = self
            .unix_clock
            .unix_ms_at(now)
            .saturating_sub(CERTIFICATE_EXPIRY_GRACE_MS);
        let expiries = &mut self.certificate_expiries;
        let unexpired = expiries
            .upcoming
            .split_off(&(cutoff_ms.saturating_add(1), 0, 0));
        let mut expired: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for (_, group_id, registration_id) in std::mem::replace(&mut expiries.upcoming, unexpired) {
            let group = self.state.group(group_id);
            if group.is_some_and(|group| group.members.get(registration_id).is_some()) {
                expired.entry(group_id).or_default().push(registration_id);
            }
        }
        if !expired.is_empty() {
            expiries.not_before = Some(now + MIN_REMOVAL_INTERVAL);
        }
        for (group_id, registration_ids) in expired {
            let (group, state) = (self.group_name(group_id), self.state.group(group_id));
            let members = registration_ids.iter();
            let members = members.filter_map(|id| state.and_then(|group| group.members.get(*id)));
            let mut excluded = Vec::new();
            let mut knows_gdoi_kek = false;
            for member in members {
                knows_gdoi_kek |= member.may_know_gdoi_kek();
                excluded.push(ExcludedMember::from(member));
                self.audit.push_back(AuditEvent::CertificateExpired {
                    group: group.clone(),
                    identity: member.identity.to_string(),
                    remote: member.remote,
                });
            }
            let key = self.propose_member_removal(now, group_id, registration_ids, entropy);
            let work = self.work.entry(group_id).or_default();
            work.expiry_command = Some(key);
            work.expired.extend(excluded);
            work.expired_knows_gdoi_kek |= knows_gdoi_kek;
        }
    }

    /// Queues the replacement of the KEK and all traffic keys after members with expired
    /// certificates were removed.
    pub(super) fn rekey_after_certificate_expiry(&mut self, group_id: u32) {
        let work = self.work.entry(group_id).or_default();
        let kek_change = if std::mem::take(&mut work.expired_knows_gdoi_kek) {
            KeyChange::RotateKekAndResetGdoi
        } else {
            KeyChange::RotateKek
        };
        for change in [kek_change, KeyChange::Trigger { replace: true }] {
            self.queue_key_change(group_id, change, None);
        }
    }
}
