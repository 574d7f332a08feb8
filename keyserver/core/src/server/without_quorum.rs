//! Registrations while no quorum can be reached (ADR 10).
//!
//! Nothing can be committed then, so a member gets only what is committed already: the policy, the traffic keys that
//! live, and Sender-IDs that were set aside for this key server before. It gets no Rekey SA, since the key tree is
//! replicated state. Its IKE SA stays up instead, and ends when there is a quorum again: a member without a Rekey SA
//! registers again then.
//!
//! Nobody is admitted who comes for the first time: it may reach a key server that has a quorum, where it gets everything.
//! Only who found none comes back.
//!
//! Which of the Sender-IDs set aside were granted is known to this process alone, which is enough: after a start, or when
//! the state was replaced, the others are given up and new ones are set aside.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use crds::policy::WithoutQuorum;
use gikev2::Entropy;
use gikev2::responder::{Grant, IkeSaHandle, RegistrationHandle, RegistrationRequest};
use gikev2::wire::SaPolicy;

use super::{KeyServer, Role};
use crate::audit::{AuditEvent, RefusalCause};
use crate::identity::MemberIdentity;
use crate::log_time::LogTime;
use crate::outcome::Outcome;
use crate::registration;
use crate::state::command::{Action, CommandKey};
use crate::state::group::Group;
use crate::state::sender_id::{MAXIMUM_PER_REGISTRATION, SenderIds};

/// How long a quorum is waited for before this key server admits members by itself. Another primary is there sooner, and a
/// member that it admits has to register only once.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long a member is remembered that was turned away. It asks the others, of which each may be silent, before it comes
/// back.
const COMES_BACK: Duration = Duration::from_secs(600);
/// IKE SAs kept up for one member. One that starts again and again must not take the place of others.
const IKE_SAS_PER_MEMBER: usize = 4;

/// Sender-IDs set aside for each member of a group: all may have to register here, some of them several times, and one with
/// several queues takes one for each.
const PER_MEMBER: u32 = 16;
/// Sender-IDs set aside for a small group.
const SMALL_GROUP: u32 = 256;
/// The part of an epoch that is set aside at a time at most, as a divisor.
const LARGEST_PART: u64 = 256;
/// A group of which that part has fewer Sender-IDs sets none aside.
const FEWEST: u32 = 16;

/// What this key server holds ready for the loss of the quorum, and what it did since.
pub(super) struct Emergency {
    /// Since when there is no quorum.
    since: Option<Instant>,
    /// Whether the audit trail knows.
    told: bool,
    blocks: BTreeMap<u32, Block>,
    /// Blocks on their way through the log.
    asked: BTreeMap<u32, CommandKey>,
    /// When members were turned away, by group.
    turned_away: BTreeMap<(u32, MemberIdentity), Instant>,
    /// Who registered without a quorum, by the IKE SA that tells it when there is one again.
    members: BTreeMap<IkeSaHandle, Guest>,
}

/// A member that registered without a quorum.
struct Guest {
    identity: MemberIdentity,
    groups: BTreeSet<u32>,
}

/// Sender-IDs of one epoch that nobody else grants.
struct Block {
    epoch: u64,
    left: Range<u32>,
    /// Whether the epoch can set no more aside.
    last: bool,
}

impl Emergency {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: Some(now),
            told: false,
            blocks: BTreeMap::new(),
            asked: BTreeMap::new(),
            turned_away: BTreeMap::new(),
            members: BTreeMap::new(),
        }
    }

    /// The state was replaced: whether the blocks are still this key server's is not known.
    pub(super) fn forget_blocks(&mut self) -> impl Iterator<Item = CommandKey> + use<> {
        self.blocks.clear();
        std::mem::take(&mut self.asked).into_values()
    }

    /// The group is gone. One that is made with its number later begins its Sender-IDs again.
    pub(super) fn forget_group(&mut self, group_id: u32) {
        self.blocks.remove(&group_id);
        self.asked.remove(&group_id);
    }

    pub(super) fn ike_sa_closed(&mut self, ike_sa: IkeSaHandle) {
        self.members.remove(&ike_sa);
    }

    /// When the loss of the quorum is more than a change of the primary.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.since
            .filter(|_| !self.told)
            .map(|since| since + PATIENCE)
    }

    /// Sender-IDs that can be granted in a group of this epoch.
    pub(super) fn sender_ids_left(&self, group_id: u32, epoch: u64) -> u32 {
        self.blocks
            .get(&group_id)
            .filter(|block| block.epoch == epoch)
            .map_or(0, |block| block.left.end.saturating_sub(block.left.start))
    }

    /// Members of a group that registered without a quorum and have not registered again.
    pub(super) fn members_of(&self, group_id: u32) -> usize {
        let guests = self.members.values();
        let of_group = guests.filter(|guest| guest.groups.contains(&group_id));
        let identities: BTreeSet<_> = of_group.map(|guest| &guest.identity).collect();
        identities.len()
    }

    /// Notes that a member asks for keys. Answers whether it was turned away not long ago.
    fn comes_back(&mut self, now: Instant, group_id: u32, identity: &MemberIdentity) -> bool {
        self.turned_away
            .retain(|_, at| now.saturating_duration_since(*at) < COMES_BACK);
        let member = (group_id, identity.clone());
        self.turned_away.insert(member, now).is_some()
    }

    /// Notes who registered over an IKE SA. Answers which older one of the same member has to go.
    fn admit(
        &mut self,
        ike_sa: IkeSaHandle,
        group_id: u32,
        identity: &MemberIdentity,
    ) -> Option<IkeSaHandle> {
        self.turned_away.remove(&(group_id, identity.clone()));
        let guest = self.members.entry(ike_sa).or_insert_with(|| Guest {
            identity: identity.clone(),
            groups: BTreeSet::new(),
        });
        guest.groups.insert(group_id);
        let own = self.members.iter();
        let own = own.filter(|(_, guest)| guest.identity == *identity);
        let mut newest_first = own.map(|(ike_sa, _)| *ike_sa).rev();
        newest_first.nth(IKE_SAS_PER_MEMBER)
    }

    /// Takes Sender-IDs from the group's block. Without a block nobody is admitted, not even who wants none: only a key server
    /// that had a quorum since its start knows the time, and so which keys have ended.
    fn take_sender_ids(&mut self, group_id: u32, epoch: u64, wanted: u32) -> Option<Vec<u32>> {
        let wanted = wanted.min(MAXIMUM_PER_REGISTRATION);
        let block = self.blocks.get_mut(&group_id)?;
        let end = block.left.start.checked_add(wanted)?;
        if block.epoch != epoch || end > block.left.end {
            return None;
        }
        let granted = (block.left.start..end).collect();
        block.left.start = end;
        Some(granted)
    }
}

impl KeyServer {
    /// Takes note of the role, which may be a new one.
    pub(super) fn watch_quorum(&mut self, now: Instant) {
        if self.role == Role::NoQuorum {
            self.emergency.since.get_or_insert(now);
            return;
        }
        self.emergency.turned_away.clear();
        if self.emergency.since.take().is_some() && std::mem::take(&mut self.emergency.told) {
            self.audit.push_back(AuditEvent::QuorumRestored {
                members: self.emergency.members.len(),
            });
        }
    }

    /// Tells the audit trail when the quorum has been gone for longer than a change of the primary takes.
    pub(super) fn notice_lost_quorum(&mut self, now: Instant) {
        if self.emergency.poll_timeout().is_some_and(|due| due <= now) {
            self.emergency.told = true;
            self.audit.push_back(AuditEvent::QuorumLost);
        }
    }

    /// With a quorum: holds Sender-IDs of these groups ready, and has members register that did so without one.
    pub(super) fn prepare_for_lost_quorum(
        &mut self,
        now: Instant,
        groups: &[u32],
        entropy: &mut dyn Entropy,
    ) {
        for (ike_sa, _) in std::mem::take(&mut self.emergency.members) {
            self.responder.delete_ike_sa(now, ike_sa, entropy);
        }
        for &group_id in groups {
            let asked = self.emergency.asked.get(&group_id);
            if !asked.is_some_and(|key| self.proposals.contains(key))
                && let Some(group) = self.state.group(group_id)
                && let Some(count) = lacks(group, self.emergency.blocks.get(&group_id))
            {
                let key = self.propose(now, Action::SetSenderIdsAside { group_id, count }, entropy);
                self.emergency.asked.insert(group_id, key);
            }
        }
    }

    /// Sender-IDs were set aside, for this key server or for another.
    pub(super) fn take_set_aside(&mut self, group_id: u32, key: &CommandKey, outcome: &Outcome) {
        if self.emergency.asked.get(&group_id) != Some(key) {
            return;
        }
        self.emergency.asked.remove(&group_id);
        let Some(epoch) = self.state.group(group_id).map(|group| group.epoch) else {
            return;
        };
        let before = self.emergency.blocks.remove(&group_id);
        let before = before.filter(|block| block.epoch == epoch);
        let (left, last) = match outcome {
            Outcome::SenderIdsSetAside { first, count } => {
                (*first..first.saturating_add(*count), false)
            }
            // What is left of the block before, if it is of this epoch, is all there will be.
            _ => (before.map_or(0..0, |block| block.left), true),
        };
        let block = Block { epoch, left, last };
        self.emergency.blocks.insert(group_id, block);
    }

    /// Admits a member with what is committed, if the group's policy lets it.
    pub(super) fn register_without_quorum(
        &mut self,
        now: Instant,
        handle: RegistrationHandle,
        group_id: u32,
        identity: &MemberIdentity,
        request: &RegistrationRequest,
        entropy: &mut dyn Entropy,
    ) -> Result<(), RefusalCause> {
        let time = self.group_time(now);
        let ike_sa = handle.ike_sa();
        let comes_back = self.emergency.comes_back(now, group_id, identity);
        let known = self.emergency.members.get(&ike_sa);
        let group = self.state.group(group_id).ok_or(RefusalCause::Group)?;
        let since = self.emergency.since;
        let gone = since.is_some_and(|since| now.saturating_duration_since(since) >= PATIENCE);
        // Whoever has what there is, and wants more, must ask another key server.
        if !gone
            || !comes_back
            || group.policy.registration.without_quorum == WithoutQuorum::Refuse
            || known.is_some_and(|guest| guest.groups.contains(&group_id))
            || !has_current_keys(group, time)
        {
            return Err(RefusalCause::NoQuorum);
        }
        let wanted = request.sender_ids.map_or(0, |wanted| wanted.max(1));
        let sender_ids = self
            .emergency
            .take_sender_ids(group_id, group.epoch, wanted)
            .ok_or(RefusalCause::NoQuorum)?;
        let grant = registration::traffic_grant(group, sender_ids.clone(), time);
        let until = now + longest_life(&grant);
        let group = group.policy.name.clone();
        self.registrations.pace.count(time, group_id, identity);
        // A stale handle means that the member has given up. Its Sender-IDs are not granted again.
        if self.responder.accept(now, handle, grant, entropy).is_ok() {
            self.responder.keep_ike_sa(ike_sa, until);
            if let Some(oldest) = self.emergency.admit(ike_sa, group_id, identity) {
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

/// How many Sender-IDs should be set aside for a group now.
fn lacks(group: &Group, block: Option<&Block>) -> Option<u32> {
    if group.rekey_sa.is_none() || group.policy.registration.without_quorum == WithoutQuorum::Refuse
    {
        return None;
    }
    let capacity = SenderIds::capacity(group.policy.sender_id_bits);
    let most = u32::try_from(capacity / LARGEST_PART).unwrap_or(u32::MAX);
    let members = u32::try_from(group.members.len()).unwrap_or(u32::MAX);
    let wanted = members
        .saturating_mul(PER_MEMBER)
        .max(SMALL_GROUP)
        .min(most);
    let enough = block.is_some_and(|block| {
        let left = block.left.end.saturating_sub(block.left.start);
        block.epoch == group.epoch && (block.last || left >= wanted / 2)
    });
    (wanted >= FEWEST && !enough).then_some(wanted)
}

/// Whether a key of every security association of the policy can be used now.
fn has_current_keys(group: &Group, time: LogTime) -> bool {
    group
        .associations
        .chains()
        .filter(|(association, _, _)| !association.removed)
        .all(|(_, _, chain)| chain.current(time).is_some())
}

/// How long the last key of a grant lives.
fn longest_life(grant: &Grant) -> Duration {
    let lives = grant.gsa.policies.iter().filter_map(|policy| match policy {
        SaPolicy::Data(data) => data.lifetime_seconds,
        _ => None,
    });
    Duration::from_secs(lives.max().unwrap_or(0).into())
}
