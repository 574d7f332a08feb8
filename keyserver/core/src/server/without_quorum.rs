//! Degraded registration while there is no Raft quorum (ADR 10).
//!
//! Without a quorum, a member receives only data that is already committed: the policy, the
//! unexpired traffic keys and previously reserved Sender-IDs. The member gets no Rekey SA, because
//! that would change the replicated key tree. Its IKE SA stays up instead. When the quorum returns,
//! the key server deletes the IKE SA, and the member re-registers.
//!
//! A member's first attempt is always rejected, because another key server may still have a quorum.
//! The member comes back only if it finds no such key server.
//!
//! The use of reserved Sender-IDs is tracked only in memory. After a restart or a snapshot restore,
//! the key server therefore discards the remaining IDs and reserves new ones.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use crds_base::policy::WithoutQuorum;
use gikev2::Entropy;
use gikev2::responder::{
    IkeSaHandle, RegistrationHandle, RegistrationRequest, RegistrationResponse,
};
use gikev2::wire::SaPolicy;

use super::raft_proposals::ProposalQueue;
use super::{KeyServer, Role};
use crate::audit::{AuditEvent, RejectionCause};
use crate::identity::MemberIdentity;
use crate::log_time::LogTime;
use crate::outcome::Outcome;
use crate::registration;
use crate::state::State;
use crate::state::command::{Action, CommandKey};
use crate::state::group::Group;
use crate::state::sender_id::{MAX_SENDER_IDS_PER_REGISTRATION, SenderIdAllocator};

/// Delay between losing the Raft quorum and accepting registrations without it.
///
/// A member that registers without a quorum must register again when the quorum returns. To avoid
/// this during a normal failover, the delay is longer than a failover takes.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a key server without a Raft quorum remembers that it rejected a member.
///
/// The key server rejects a member's first attempt, so that the member tries the other key servers.
/// If the member comes back within this window, it may register. The window is long enough for the
/// member to time out on every other key server.
const REGISTRATION_RETRY_WINDOW: Duration = Duration::from_secs(600);
/// Maximum number of open IKE SAs for each member that registered without a quorum. The limit stops
/// a crash-looping member from crowding out other members.
const MAX_IKE_SAS_PER_MEMBER: usize = 4;

/// Number of Sender-IDs to reserve per member, for registrations without a Raft quorum. A member
/// needs one Sender-ID per packet queue. During an outage, every member may register with this key
/// server, possibly several times.
const RESERVED_SENDER_IDS_PER_MEMBER: u32 = 16;
/// Number of Sender-IDs to reserve for a small group.
const SMALL_GROUP_RESERVED_SENDER_IDS: u32 = 256;
/// Divisor that limits one Sender-ID reservation to 1/256 of the group's Sender-ID space.
const SENDER_ID_RESERVATION_LIMIT_DIVISOR: u64 = 256;
/// Minimum number of Sender-IDs in a reservation. If a group's Sender-ID space is too small for
/// this minimum, nothing is reserved.
const MIN_RESERVED_SENDER_IDS: u32 = 16;

/// State for operating without a Raft quorum. Holds the reserved Sender-IDs and the members that
/// registered during the outage.
pub(super) struct DegradedMode {
    quorum: Quorum,
    blocks: BTreeMap<u32, SenderIdBlock>,
    /// Sender-ID reservations that are proposed but not applied yet, keyed by group ID.
    pending_reservations: BTreeMap<u32, CommandKey>,
    /// The time of each member's last rejected registration, keyed by group ID and member identity.
    rejected_at: BTreeMap<(u32, MemberIdentity), Instant>,
    /// Members that registered without a quorum, keyed by IKE SA. These IKE SAs are deleted when
    /// the quorum returns.
    members: BTreeMap<IkeSaHandle, DegradedRegistration>,
}

#[derive(Clone, Copy, PartialEq)]
enum Quorum {
    Present,
    /// A normal failover would end by this time.
    Missing(Instant),
    Lost,
}

struct DegradedRegistration {
    identity: MemberIdentity,
    groups: BTreeSet<u32>,
}

/// A range of Sender-IDs that this key server reserved, so that it can register members without a
/// Raft quorum. The range expires when the group restarts Sender-ID allocation (a new epoch).
struct SenderIdBlock {
    epoch: u64,
    remaining: Range<u32>,
    /// Whether reserving more Sender-IDs has failed. No more are reserved until the group's
    /// Sender-ID counter restarts.
    is_last: bool,
}

impl DegradedMode {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            quorum: Quorum::Missing(now + QUORUM_LOSS_TIMEOUT),
            blocks: BTreeMap::new(),
            pending_reservations: BTreeMap::new(),
            rejected_at: BTreeMap::new(),
            members: BTreeMap::new(),
        }
    }

    /// Discards all reserved Sender-IDs, because a state restore may have invalidated them.
    pub(super) fn discard_reservations(&mut self, proposals: &mut ProposalQueue) {
        self.blocks.clear();
        for key in std::mem::take(&mut self.pending_reservations).values() {
            proposals.withdraw(key);
        }
    }

    /// Discards the reserved Sender-IDs of a deleted group.
    ///
    /// If the group is recreated with the same group ID, its Sender-ID counter restarts. The old
    /// Sender-IDs could then be assigned twice.
    pub(super) fn remove_group(&mut self, group_id: u32) {
        self.blocks.remove(&group_id);
        self.pending_reservations.remove(&group_id);
    }

    pub(super) fn handle_ike_sa_closed(&mut self, ike_sa: IkeSaHandle) {
        self.members.remove(&ike_sa);
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        match self.quorum {
            Quorum::Missing(deadline) => Some(deadline),
            _ => None,
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) -> Option<AuditEvent> {
        self.poll_timeout().filter(|due| *due <= now)?;
        self.quorum = Quorum::Lost;
        Some(AuditEvent::QuorumLost)
    }

    pub(super) fn handle_role_change(&mut self, now: Instant, role: &Role) -> Option<AuditEvent> {
        if *role == Role::NoQuorum {
            self.quorum = Quorum::Missing(now + QUORUM_LOSS_TIMEOUT);
            return None;
        }
        self.rejected_at.clear();
        let before = std::mem::replace(&mut self.quorum, Quorum::Present);
        let members = self.members.len();
        (before == Quorum::Lost).then_some(AuditEvent::QuorumRestored { members })
    }

    /// Stores the result of a Sender-ID reservation. Ignores reservations made by other key
    /// servers.
    pub(super) fn handle_reservation_outcome(
        &mut self,
        state: &State,
        group_id: u32,
        key: &CommandKey,
        outcome: &Outcome,
    ) {
        if self.pending_reservations.get(&group_id) != Some(key) {
            return;
        }
        self.pending_reservations.remove(&group_id);
        let Some(epoch) = state.group(group_id).map(|group| group.epoch) else {
            return;
        };
        let previous = self.blocks.remove(&group_id);
        let previous = previous.filter(|block| block.epoch == epoch);
        let (remaining, is_last) = match outcome {
            Outcome::SenderIdsSetAside { first, count } => {
                (*first..first.saturating_add(*count), false)
            }
            // The reservation failed, so do not attempt another in this epoch. Keep the unused
            // Sender-IDs of the previous reservation, if it is still valid.
            _ => (previous.map_or(0..0, |block| block.remaining), true),
        };
        let block = SenderIdBlock { epoch, remaining, is_last };
        self.blocks.insert(group_id, block);
    }

    /// Returns the number of unused reserved Sender-IDs for a group. Returns zero if the group's
    /// Sender-ID counter has restarted since the reservation.
    pub(super) fn sender_ids_left(&self, group_id: u32, epoch: u64) -> u32 {
        self.blocks
            .get(&group_id)
            .filter(|block| block.epoch == epoch)
            .map_or(0, |block| block.remaining.end.saturating_sub(block.remaining.start))
    }

    /// Returns the number of group members that registered without a quorum and have not
    /// re-registered.
    pub(super) fn count_members_registered_without_quorum(&self, group_id: u32) -> usize {
        let entries = self.members.values();
        let in_group = entries.filter(|entry| entry.groups.contains(&group_id));
        let identities: BTreeSet<_> = in_group.map(|entry| &entry.identity).collect();
        identities.len()
    }

    /// Records a registration attempt. Returns whether the same member was rejected within
    /// `REGISTRATION_RETRY_WINDOW`.
    fn record_registration_attempt(
        &mut self,
        now: Instant,
        group_id: u32,
        identity: &MemberIdentity,
    ) -> bool {
        self.rejected_at
            .retain(|_, at| now.saturating_duration_since(*at) < REGISTRATION_RETRY_WINDOW);
        let member = (group_id, identity.clone());
        self.rejected_at.insert(member, now).is_some()
    }

    /// Records a registration that was accepted without a quorum. If the member now has too many
    /// IKE SAs, returns an older one to delete.
    fn record_registration(
        &mut self,
        ike_sa: IkeSaHandle,
        group_id: u32,
        identity: &MemberIdentity,
    ) -> Option<IkeSaHandle> {
        self.rejected_at.remove(&(group_id, identity.clone()));
        let entry = self.members.entry(ike_sa).or_insert_with(|| DegradedRegistration {
            identity: identity.clone(),
            groups: BTreeSet::new(),
        });
        entry.groups.insert(group_id);
        let same_member = self.members.iter();
        let same_member = same_member.filter(|(_, entry)| entry.identity == *identity);
        let mut newest_first = same_member.map(|(ike_sa, _)| *ike_sa).rev();
        newest_first.nth(MAX_IKE_SAS_PER_MEMBER)
    }

    /// Takes `requested` Sender-IDs from the range that this key server reserved for the group.
    ///
    /// A key server that has had no Raft quorum since startup may have a wrong clock. It then
    /// cannot know which keys have expired. A reservation proves that the key server has had a
    /// quorum. This function therefore returns `None` if there is no reservation, even if
    /// `requested` is zero.
    fn take_sender_ids(&mut self, group_id: u32, epoch: u64, requested: u32) -> Option<Vec<u32>> {
        let requested = requested.min(MAX_SENDER_IDS_PER_REGISTRATION);
        let block = self.blocks.get_mut(&group_id)?;
        let end = block.remaining.start.checked_add(requested)?;
        if block.epoch != epoch || end > block.remaining.end {
            return None;
        }
        let granted = (block.remaining.start..end).collect();
        block.remaining.start = end;
        Some(granted)
    }
}

impl KeyServer {
    /// Reserves Sender-IDs for the given groups, for use if the Raft quorum is lost later. Also
    /// makes members re-register if they joined during an earlier loss of quorum.
    ///
    /// Does nothing while there is no quorum.
    pub(super) fn prepare_for_lost_quorum(
        &mut self,
        now: Instant,
        groups: &[u32],
        entropy: &mut dyn Entropy,
    ) {
        for (ike_sa, _) in std::mem::take(&mut self.degraded.members) {
            self.responder.delete_ike_sa(now, ike_sa, entropy);
        }
        for &group_id in groups {
            let pending = self.degraded.pending_reservations.get(&group_id);
            if !pending.is_some_and(|key| self.proposals.contains(key))
                && let Some(group) = self.state.group(group_id)
                && let Some(count) =
                    sender_ids_to_reserve(group, self.degraded.blocks.get(&group_id))
            {
                let key = self.propose_action(
                    now,
                    Action::SetSenderIdsAside { group_id, count },
                    entropy,
                );
                self.degraded.pending_reservations.insert(group_id, key);
            }
        }
    }

    /// Registers a member using only committed state, if the group's policy allows registration
    /// without a quorum.
    pub(super) fn register_without_quorum(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        group_id: u32,
        identity: &MemberIdentity,
        request: &RegistrationRequest,
        entropy: &mut dyn Entropy,
    ) -> Result<(), RejectionCause> {
        let time = self.clock.timestamp(now, &self.role);
        let ike_sa = handle.ike_sa();
        let is_retry = self.degraded.record_registration_attempt(now, group_id, identity);
        let known = self.degraded.members.get(&ike_sa);
        let group = self.state.group(group_id).ok_or(RejectionCause::GroupNotFound)?;
        // While there is no quorum, a member may register for each group only once on the same IKE
        // SA. To register again, it must look for a key server that has a quorum.
        if self.degraded.quorum != Quorum::Lost
            || !is_retry
            || group.policy.registration.without_quorum == WithoutQuorum::Refuse
            || known.is_some_and(|entry| entry.groups.contains(&group_id))
            || !all_sas_have_active_key(group, time)
        {
            return Err(RejectionCause::NoQuorum);
        }
        let requested = request.sender_ids.map_or(0, |requested| requested.max(1));
        let sender_ids = self
            .degraded
            .take_sender_ids(group_id, group.epoch, requested)
            .ok_or(RejectionCause::NoQuorum)?;
        let grant = registration::build_response_without_rekey_sa(group, sender_ids.clone(), time);
        let until = now + max_key_lifetime(&grant);
        let group = group.policy.name.clone();
        self.registrations.rate_limiter.record_registration(time, group_id, identity);
        // Track the registration only if the response was sent. Sending fails if the member has
        // abandoned the exchange. The allocated Sender-IDs are not reused in that case.
        if self.responder.accept(now, handle, grant, entropy).is_ok() {
            self.responder.keep_ike_sa_open_until(ike_sa, until);
            if let Some(oldest) = self.degraded.record_registration(ike_sa, group_id, identity) {
                self.responder.delete_ike_sa(now, oldest, entropy);
            }
            self.audit.push_back(AuditEvent::RegisteredWithoutQuorum {
                group,
                identity: identity.to_string(),
                remote: request.remote,
                sender_ids,
            });
        }
        Ok(())
    }
}

/// Returns how many Sender-IDs to reserve for a group now, or `None` if no reservation is needed.
fn sender_ids_to_reserve(group: &Group, block: Option<&SenderIdBlock>) -> Option<u32> {
    if group.rekey_sa.is_none() || group.policy.registration.without_quorum == WithoutQuorum::Refuse
    {
        return None;
    }
    let capacity = SenderIdAllocator::capacity(group.policy.sender_id_bits);
    let max_count =
        u32::try_from(capacity / SENDER_ID_RESERVATION_LIMIT_DIVISOR).unwrap_or(u32::MAX);
    let members = u32::try_from(group.members.len()).unwrap_or(u32::MAX);
    let desired = members
        .saturating_mul(RESERVED_SENDER_IDS_PER_MEMBER)
        .max(SMALL_GROUP_RESERVED_SENDER_IDS)
        .min(max_count);
    let enough = block.is_some_and(|block| {
        let remaining = block.remaining.end.saturating_sub(block.remaining.start);
        block.epoch == group.epoch && (block.is_last || remaining >= desired / 2)
    });
    (desired >= MIN_RESERVED_SENDER_IDS && !enough).then_some(desired)
}

/// Returns whether every active security association has a usable key at `time`.
fn all_sas_have_active_key(group: &Group, time: LogTime) -> bool {
    group
        .associations
        .chains()
        .filter(|(association, _, _)| !association.removed)
        .all(|(_, _, chain)| chain.active_key(time).is_some())
}

/// Returns the longest traffic key lifetime in a registration response.
fn max_key_lifetime(grant: &RegistrationResponse) -> Duration {
    let lifetimes = grant.gsa.policies.iter().filter_map(|policy| match policy {
        SaPolicy::Data(data) => data.lifetime_seconds,
        _ => None,
    });
    Duration::from_secs(lifetimes.max().unwrap_or(0).into())
}
