//! Removes members whose certificate has expired (RFC 4301 §4.4.2.1).
//!
//! A member normally re-registers with a renewed certificate long before the old one expires. If it
//! does not, the key server removes it from the group and replaces all keys.
//!
//! Unlike an eviction, this does not ban the member from registering again. It can rejoin as soon
//! as it has a new certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use gikev2::Entropy;

use super::clock::ServerClock;
use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::rekey::plan::KeyChange;
use crate::state::State;
use crate::state::command::{Action, Command, ExcludedMember, RegisterParams, Rekey, RekeyReason};

/// Grace period after a certificate expires, to allow for clock skew and registrations in progress.
const CERTIFICATE_EXPIRY_GRACE_MS: u64 = 10_000;
/// Minimum time between two removals of expired members. Certificates that expire in between are
/// batched into one key change.
const MIN_MEMBER_REMOVAL_INTERVAL: Duration = Duration::from_secs(60);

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
    /// Groups that need a rekey, because a member with an expired certificate still holds their
    /// keys. Every key server tracks these groups, so that a new primary can finish the rekey.
    pending_rekeys: BTreeMap<u32, PendingRekey>,
}

#[derive(Debug, Default)]
struct PendingRekey {
    knows_gdoi_kek: bool,
    kek_replaced: bool,
}

impl CertificateExpiries {
    pub(super) fn new(enforced: bool) -> Self {
        Self { ignored: !enforced, ..Self::default() }
    }

    /// Returns the time of the next check for expired member certificates.
    pub(super) fn next_check(&self, now: Instant, clock: &ServerClock) -> Option<Instant> {
        let (expiry_ms, ..) = self.upcoming.first()?;
        let remaining_ms = expiry_ms.saturating_add(CERTIFICATE_EXPIRY_GRACE_MS);
        let remaining_ms = remaining_ms.saturating_sub(clock.unix_ms_at(now));
        let due = now + Duration::from_millis(remaining_ms);
        let not_before = self.not_before;
        Some(not_before.map_or(due, |at| at.max(due)))
    }

    /// Rebuilds the list of certificate expiry times if this key server became the primary.
    /// Otherwise clears the list.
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

    /// Updates `pending_rekeys` after a rekey is committed.
    ///
    /// Locking out a member with an expired certificate takes two rekeys: first the KEK, then the
    /// traffic keys. The group stays pending until both are done.
    pub(super) fn track_rekey(&mut self, rekey: &Rekey) {
        let Some(pending) = self.pending_rekeys.get_mut(&rekey.group_id) else {
            return;
        };
        pending.kek_replaced |=
            matches!(rekey.reason, RekeyReason::KeyEncryptionKey | RekeyReason::Epoch);
        if pending.kek_replaced
            && matches!(rekey.reason, RekeyReason::Replaced | RekeyReason::Epoch)
        {
            self.pending_rekeys.remove(&rekey.group_id);
        }
    }

    pub(super) fn track_registration(
        &mut self,
        role: &Role,
        register: &RegisterParams,
        registration_id: u64,
    ) {
        let expiry_ms = register.other_names.iter().find_map(|it| it.certificate_expiry_ms());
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
    /// Proposes the removal of members whose certificate has expired. Runs on the primary.
    pub(super) fn remove_expired_members(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.certificate_expiries.next_check(now, &self.clock).is_none_or(|due| due > now) {
            return;
        }
        let cutoff_ms = self.clock.unix_ms_at(now).saturating_sub(CERTIFICATE_EXPIRY_GRACE_MS);
        let expiries = &mut self.certificate_expiries;
        let unexpired = expiries.upcoming.split_off(&(cutoff_ms.saturating_add(1), 0, 0));
        let mut expired: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
        for (_, group_id, registration_id) in std::mem::replace(&mut expiries.upcoming, unexpired) {
            let group = self.state.group(group_id);
            if group.is_some_and(|group| group.members.get(registration_id).is_some()) {
                expired.entry(group_id).or_default().push(registration_id);
            }
        }
        if !expired.is_empty() {
            expiries.not_before = Some(now + MIN_MEMBER_REMOVAL_INTERVAL);
        }
        for (group_id, registration_ids) in expired {
            let group = self.group_name(group_id);
            let state = self.state.group(group_id);
            let members = registration_ids.iter();
            let members = members.filter_map(|id| state.and_then(|group| group.members.get(*id)));
            let mut excluded = Vec::new();
            for member in members {
                excluded.push(ExcludedMember::from(member));
                self.audit.push_back(AuditEvent::CertificateExpired {
                    group: group.clone(),
                    identity: member.identity.to_string(),
                    remote: member.remote,
                });
            }
            self.propose_member_removal(now, group_id, registration_ids, entropy);
            let work = self.work.entry(group_id).or_default();
            work.expired.extend(excluded);
        }
    }

    /// Schedules a rekey if `command` removes members with expired certificates. Call this before the
    /// command is applied.
    pub(super) fn track_expired_member_removal(&mut self, command: &Command) {
        let Action::RemoveMembers { group_id, registration_ids } = &command.action else {
            return;
        };
        let members =
            registration_ids.iter().filter_map(|id| self.state.group(*group_id)?.members.get(*id));
        let expired: Vec<_> = members
            .filter(|it| it.certificate_expiry_ms().is_some_and(|at| at <= command.unix_ms))
            .collect();
        if expired.is_empty() || self.certificate_expiries.ignored {
            return;
        }
        let pending = self.certificate_expiries.pending_rekeys.entry(*group_id).or_default();
        pending.knows_gdoi_kek |= expired.iter().any(|it| it.may_know_gdoi_kek());
        pending.kek_replaced = false;
        if self.role == Role::Primary {
            self.queue_rekey_for_expired_certificate(*group_id);
        }
    }

    /// Queues the rekeys that the previous primary did not finish after removing expired members.
    pub(super) fn resume_rekeys_for_expired_certificates(&mut self) {
        for group_id in self.certificate_expiries.pending_rekeys.keys().copied().collect::<Vec<_>>()
        {
            self.queue_rekey_for_expired_certificate(group_id);
        }
    }

    fn queue_rekey_for_expired_certificate(&mut self, group_id: u32) {
        let pending = self.certificate_expiries.pending_rekeys.get(&group_id);
        let kek_change = if pending.is_some_and(|it| it.knows_gdoi_kek) {
            KeyChange::RotateKekAndResetGdoi
        } else {
            KeyChange::RotateKek
        };
        for change in [kek_change, KeyChange::Trigger { replace: true }] {
            self.queue_key_change(group_id, change, None);
        }
    }
}
