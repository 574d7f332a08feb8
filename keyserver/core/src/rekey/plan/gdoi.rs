//! Builds the GROUPKEY-PUSH message of a planned rekey for GDOI members (RFC 6407 §4).
//!
//! The message carries only new keys, because a router that receives a key twice may reset its IV
//! counter.

use crds_base::policy::{Action, GroupPolicy};
use gdoi::push::sender::{self, PushMessage};
use gdoi::wire::Delete;
use gikev2::Entropy;
use gikev2::wire::{RekeySpi, Spi};

use super::RekeyPlanner;
use crate::error::PlanError;
use crate::gdoi_policy::{self, GdoiPayloads};
use crate::group_policy;
use crate::state::command::{Rekey, RekeyReason};
use crate::state::group::Group;
use crate::state::membership::Member;
use crate::state::traffic_key::GroupSaTable;

/// Builds the GROUPKEY-PUSH datagram for `rekey`. `associations` are the group's SAs after the
/// rekey. With `force_reregistration`, all GDOI members must re-register.
///
/// Returns `None` if the group does not use GDOI or there is nothing to send.
pub(super) fn build_groupkey_push(
    planner: &RekeyPlanner<'_>,
    group: &Group,
    associations: &GroupSaTable,
    rekey: &Rekey,
    sequence: u32,
    force_reregistration: bool,
    entropy: &mut dyn Entropy,
) -> Result<Option<Vec<u8>>, PlanError> {
    let (Some(gdoi), Some(current_sa), Some(signing_key)) =
        (&group.policy.registration.gdoi, &group.rekey_sa, &group.signing_key)
    else {
        return Ok(None);
    };
    // Send nothing if there is no GDOI KEK yet, as in a group that has just enabled GDOI.
    let Some(kek) = gdoi_policy::extract_kek(current_sa) else {
        return Ok(None);
    };
    let signer = gdoi_policy::load_rekey_signer(signing_key, gdoi).ok_or(PlanError::SigningKey)?;
    let policy = rekey.policy.as_deref().unwrap_or(&group.policy);
    let force_reregistration = force_reregistration
        || policy.registration.gdoi.is_none()
        || may_move_traffic_between_sas(&group.policy, policy)
        // A GROUPKEY-PUSH cannot change the activation time of a key that members already have.
        || !rekey.rescheduled.is_empty()
        || removes_member_with_gdoi_kek(group, rekey);
    let (deletes, payloads) = if force_reregistration || rekey.reason == RekeyReason::Epoch {
        // Delete all keys, which makes every GDOI member re-register. This is the only way to lock
        // a GDOI member out.
        //
        // The keys must also be deleted when Sender-ID allocation restarts (`Epoch`). A router may
        // then get a Sender-ID that another router still holds, and both could use it with the same
        // old TEK.
        let all_teks = Delete::Teks(vec![Spi::ZERO]);
        (vec![all_teks, Delete::Keks(vec![RekeySpi::ZERO])], None)
    } else {
        let retired: Vec<Spi> = rekey.retired.iter().map(|(spi, _)| (*spi).into()).collect();
        let deletes = Some(retired).filter(|spis| !spis.is_empty());
        let payloads = build_payloads(planner, group, associations, rekey)?;
        (deletes.map(Delete::Teks).into_iter().collect(), payloads)
    };
    if deletes.is_empty() && payloads.is_none() {
        return Ok(None);
    }
    let message = PushMessage {
        sequence,
        deletes: &deletes,
        update: payloads.as_ref().map(|payloads| (&payloads.policy, &payloads.keys)),
    };
    let datagram = sender::build_datagram(&message, &kek, &signer, entropy);
    datagram.map(Some).map_err(PlanError::Push)
}

/// Returns whether a policy change can move traffic from one SA to another. A GROUPKEY-PUSH cannot
/// express that, because members learn the order of the SAs only at registration.
fn may_move_traffic_between_sas(old: &GroupPolicy, new: &GroupPolicy) -> bool {
    let [old, new] = [old, new].map(|policy| {
        let rules = policy
            .security_associations
            .iter()
            .flat_map(|sa| sa.rules.iter().map(|rule| (sa.order, rule)));
        rules.filter(|(_, rule)| rule.action == Action::Permit).collect::<Vec<_>>()
    });
    let all = || old.iter().chain(&new);
    let mut changed = all().filter(|it| old.contains(it) != new.contains(it));
    changed.any(|one| {
        all().any(|other| {
            let networks =
                [(one.1.source, other.1.source), (one.1.destination, other.1.destination)];
            one != other && networks.iter().all(|(a, b)| a.contains(b) || b.contains(a))
        })
    })
}

/// Returns whether the rekey removes a member that might know the GDOI KEK.
///
/// A remote port of 0 marks an identity that was evicted while it was not registered. Such an
/// identity may have used GDOI in the past, so it is assumed to know the KEK.
fn removes_member_with_gdoi_kek(group: &Group, rekey: &Rekey) -> bool {
    let mut excluded = rekey.excluded_members();
    let may_know_kek = |id| group.members.get(id).is_some_and(Member::may_know_gdoi_kek);
    excluded.any(|it| it.remote.port() == 0 || may_know_kek(it.registration_id))
}

fn build_payloads(
    planner: &RekeyPlanner<'_>,
    group: &Group,
    associations: &GroupSaTable,
    rekey: &Rekey,
) -> Result<Option<GdoiPayloads>, PlanError> {
    let policy = rekey.policy.as_deref().unwrap_or(&group.policy);
    let time = planner.time;
    let mut payloads = GdoiPayloads::default();
    if let Some(sa) = &rekey.rekey_sa {
        let next = group.next_signing_key.as_ref();
        let next = next.filter(|_| rekey.adopts_signing_key);
        let signing_key = next.or(group.signing_key.as_ref());
        let signing_key = signing_key.ok_or(PlanError::NotEstablished)?;
        payloads
            .add_kek(policy, &sa.to_rekey_sa(time), signing_key, time)
            .ok_or(PlanError::SigningKey)?;
    }
    let mut new = group_policy::current_and_staged_keys(associations, time);
    new.retain(|entry| rekey.adds_traffic_key(entry.key.spi));
    let mut first_activation_ms = None;
    for entry in new {
        payloads.add_tek(&entry, policy.direction, time);
        let activates = entry.key.activates.millis_since(time);
        first_activation_ms = Some(first_activation_ms.unwrap_or(activates).min(activates));
    }
    if let Some(first_activation_ms) = first_activation_ms {
        // GDOI signals one activation delay for all new keys, so use the shortest. Members may then
        // send with some keys early. This is safe, because receivers accept a key even before it
        // activates.
        let first_activation_ms = u32::try_from(first_activation_ms).unwrap_or(u32::MAX);
        // Keep this delay even if the policy specifies a longer one. After a late rekey, the longer
        // delay would let the old keys expire before the new keys activate.
        let delay = first_activation_ms.max(1);
        payloads.set_key_rollover_delays(delay, policy.deactivation_delay_ms);
    }
    let has_keys = payloads.policy.kek.is_some() || !payloads.policy.teks.is_empty();
    Ok(has_keys.then_some(payloads))
}
