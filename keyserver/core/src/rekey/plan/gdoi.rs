//! Builds the GROUPKEY-PUSH message of a planned rekey for GDOI members (RFC 6407 §4).
//!
//! The message carries only new keys, because a router that receives a key twice may reset its IV
//! counter.

use gdoi::push::sender::{self, PushMessage};
use gdoi::wire::Delete;
use gikev2::Entropy;
use gikev2::wire::{RekeySpi, Spi};

use super::Planner;
use crate::error::PlanError;
use crate::gdoi_policy::{self, Told};
use crate::group_policy;
use crate::state::command::{Rekey, RekeyReason};
use crate::state::group::Group;
use crate::state::membership::Member;
use crate::state::traffic_key::Associations;

/// Builds the GROUPKEY-PUSH datagram for `rekey`. `associations` are the group's SAs after the
/// rekey. With `force_reregistration`, all GDOI members must re-register.
///
/// Returns `None` if the group does not use GDOI or there is nothing to send.
pub(super) fn build(
    planner: &Planner<'_>,
    group: &Group,
    associations: &Associations,
    rekey: &Rekey,
    sequence: u32,
    shuts_out: bool,
    entropy: &mut dyn Entropy,
) -> Result<Option<Vec<u8>>, PlanError> {
    let (Some(gdoi), Some(carrier), Some(signing_key)) = (
        &group.policy.registration.gdoi,
        &group.rekey_sa,
        &group.signing_key,
    ) else {
        return Ok(None);
    };
    // A group that has only just enabled GDOI has no GDOI KEK yet.
    let Some(kek) = gdoi_policy::kek(carrier) else {
        return Ok(None);
    };
    let signer = gdoi_policy::signer(signing_key, gdoi).ok_or(PlanError::SigningKey)?;
    let policy = rekey.policy.as_deref().unwrap_or(&group.policy);
    let shuts_out = shuts_out || policy.registration.gdoi.is_none() || excludes_one(group, rekey);
    let (deletes, told) = if shuts_out || rekey.reason == RekeyReason::Epoch {
        // Delete all keys, because the only way to exclude a GDOI member is to make all other GDOI
        // members re-register. A new epoch needs the same, because Sender-IDs restart. A router
        // that kept a TEK could use it with a Sender-ID that another member had before.
        let all_teks = Delete::Teks(vec![Spi::ZERO]);
        (vec![all_teks, Delete::Keks(vec![RekeySpi::ZERO])], None)
    } else {
        let retired: Vec<Spi> = rekey.retired.iter().map(|(spi, _)| (*spi).into()).collect();
        let deletes = Some(retired).filter(|spis| !spis.is_empty());
        let told = told(planner, group, associations, rekey)?;
        (deletes.map(Delete::Teks).into_iter().collect(), told)
    };
    if deletes.is_empty() && told.is_none() {
        return Ok(None);
    }
    let message = PushMessage {
        sequence,
        deletes: &deletes,
        update: told.as_ref().map(|told| (&told.policy, &told.keys)),
    };
    let datagram = sender::build(&message, &kek, &signer, entropy);
    datagram.map(Some).map_err(PlanError::Push)
}

/// Returns whether the rekey excludes a member that may know the GDOI KEK. An unregistered member
/// counts too, because it may have used GDOI earlier.
fn excludes_one(group: &Group, rekey: &Rekey) -> bool {
    let mut excluded = rekey.excluded();
    let speaks = |id| group.members.get(id).is_some_and(Member::may_know_gdoi_kek);
    excluded.any(|it| it.remote.port() == 0 || speaks(it.registration_id))
}

fn told(
    planner: &Planner<'_>,
    group: &Group,
    associations: &Associations,
    rekey: &Rekey,
) -> Result<Option<Told>, PlanError> {
    let policy = rekey.policy.as_deref().unwrap_or(&group.policy);
    let time = planner.time;
    let mut told = Told::default();
    if let Some(sa) = &rekey.rekey_sa {
        let next = group.next_signing_key.as_ref();
        let next = next.filter(|_| rekey.adopts_signing_key);
        let signing_key = next.or(group.signing_key.as_ref());
        let signing_key = signing_key.ok_or(PlanError::NotEstablished)?;
        told.add_kek(policy, &sa.begun(time), signing_key, time)
            .ok_or(PlanError::SigningKey)?;
    }
    let mut new = group_policy::current_and_staged(associations, time);
    new.retain(|entry| rekey.brings(entry.key.spi));
    let mut first = None;
    for entry in new {
        told.add_tek(&entry, policy.direction, time);
        let activates = entry.key.activates.millis_since(time);
        first = Some(first.unwrap_or(activates).min(activates));
    }
    if let Some(first) = first {
        // GDOI has one activation delay for all keys, so use the earliest. Receivers also accept
        // packets under a key that has not activated yet.
        let first = u32::try_from(first).unwrap_or(u32::MAX);
        let delay = first.max(policy.activation_delay_ms);
        told.set_delays(delay, policy.deactivation_delay_ms);
    }
    let says_something = told.policy.kek.is_some() || !told.policy.teks.is_empty();
    Ok(says_something.then_some(told))
}
