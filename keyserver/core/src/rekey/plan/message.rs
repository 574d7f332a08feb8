//! Builds the GSA_REKEY message of a planned rekey (RFC 9838 §2.4.1).

use gikev2::Secret;
use gikev2::rekey::key_tree::KeyTreeError;
use gikev2::rekey::sender::{self, KeyUpdate, NewRekeyKey, RekeyMessage};
use gikev2::wire::{Delete, ProtocolId, Spi, WrappedKey};

use super::Planner;
use crate::error::PlanError;
use crate::group_policy::{self, GroupWide};
use crate::keying_material;
use crate::rekey::signing;
use crate::state::command::{NewRekeySa, Rekey, RekeyReason};
use crate::state::group::Group;
use crate::state::traffic_key::Associations;

/// Maximum number of SPIs in one Delete payload.
const SPIS_PER_DELETE: usize = 256;

/// The kind of member exclusion in a rekey, which determines how the new Rekey SA's key is
/// distributed.
enum Exclusion {
    None,
    /// The new key is wrapped under key tree keys that only the remaining members hold.
    Wrapped {
        sa_keys: Vec<WrappedKey>,
        wrap_keys: Vec<WrappedKey>,
    },
    Everybody,
}

/// Builds the GSA_REKEY datagrams for `rekey`. `associations` are the group's SAs after the rekey.
pub(super) fn build(
    planner: &Planner<'_>,
    group: &Group,
    associations: &Associations,
    rekey: &Rekey,
    message_id: u32,
) -> Result<Vec<Vec<u8>>, PlanError> {
    let carrier = group.rekey_sa.as_ref().ok_or(PlanError::NotEstablished)?;
    let signing_key = group.signing_key.as_ref();
    let signing_key = signing_key.ok_or(PlanError::NotEstablished)?;
    let (time, begins_epoch) = (planner.time, rekey.reason == RekeyReason::Epoch);
    let announced = rekey.rekey_sa.as_ref().filter(|_| !begins_epoch);
    let exclusion = announced.map_or(Ok(Exclusion::None), |sa| exclusion(group, sa))?;

    let mut entries = group_policy::current_and_staged(associations, time);
    let minimal = is_minimal(planner, rekey.reason);
    entries.retain(|entry| {
        announces_traffic_keys(rekey.reason) && (!minimal || rekey.brings(entry.key.spi))
    });
    let policy = rekey.policy.as_deref().unwrap_or(&group.policy);
    let of_sa = |sa: &NewRekeySa| group_policy::rekey_policy(&sa.begun(time), policy, time, None);
    let data = entries.iter().map(|it| group_policy::data_policy(it, time));
    let policies = announced.map(of_sa).into_iter().chain(data).collect();
    let group_wide = group_policy::group_wide(&GroupWide {
        policy,
        revision: group
            .policy_revision
            .saturating_add(u64::from(rekey.policy.is_some())),
        transport: &group.policy.rekey.transport,
        associations,
        pseudotime_ms: group.pseudotime_ms(time),
        sender: false,
        // The access list makes up most of a message, so include it only if some member may lack
        // it.
        complete: rekey.policy.is_some() || !(planner.all_have_list || minimal),
        next_signing_key: group
            .announced_signing_key()
            .filter(|_| !rekey.adopts_signing_key),
    });
    let gsa = group_policy::payload(policies, group_wide);

    let excludes_all = begins_epoch || matches!(exclusion, Exclusion::Everybody);
    let deletes = match rekey.reason {
        // All members re-register and keep their traffic keys until the new epoch's keys activate.
        RekeyReason::Epoch => vec![Delete::exclusion()],
        _ if excludes_all => vec![Delete::all_data(), Delete::exclusion()],
        _ => deletes(rekey),
    };
    let secrets: Vec<(Spi, Secret)> = entries
        .iter()
        .map(|entry| (entry.key.spi.into(), entry.key.keying_material.to_secret()))
        .collect();
    let new_sa_key = announced.map(|sa| (sa.spi, keying_material::own(&sa.keying_material)));
    let auth_key = group
        .next_signing_key
        .as_ref()
        .filter(|_| rekey.adopts_signing_key && !excludes_all);

    let mut keys = KeyUpdate {
        data: secrets.iter().map(|(spi, secret)| (*spi, secret)).collect(),
        auth_key: auth_key.map(|key| key.public_key.as_slice()),
        ..KeyUpdate::default()
    };
    if let Some((spi, secret)) = &new_sa_key {
        let new_key = match exclusion {
            Exclusion::Wrapped { sa_keys, wrap_keys } => {
                keys.wrap_keys = wrap_keys;
                NewRekeyKey::Wrapped(sa_keys)
            }
            Exclusion::None | Exclusion::Everybody => NewRekeyKey::Plain(secret),
        };
        keys.rekey = Some(((*spi).into(), new_key));
    }
    let message = RekeyMessage {
        spi: carrier.spi.into(),
        message_id,
        gsa: (!excludes_all).then_some(&gsa),
        keys: if excludes_all {
            KeyUpdate::default()
        } else {
            keys
        },
        deletes: &deletes,
        notifies: &[],
    };
    // Use IKE fragmentation only if all members negotiated it. Otherwise send a single datagram,
    // which may need IP fragmentation (RFC 9838 §2.4.1.2).
    let fragment_size = Some(planner.fragment_size).filter(|_| group.members.all_take_fragments());
    let carrier_keys = keying_material::of(&carrier.keying_material)?;
    let signer = signing::signer(signing_key)?;
    Ok(sender::build(
        &message,
        &carrier_keys,
        &signer,
        fragment_size,
    )?)
}

/// Returns whether a rekey with this reason carries traffic keys.
///
/// A message that excludes members must not carry traffic keys, because the excluded members can
/// still decrypt it (RFC 9838 §3.2.1). The message for a new epoch carries only a Delete payload.
const fn announces_traffic_keys(reason: RekeyReason) -> bool {
    match reason {
        RekeyReason::TrafficKey
        | RekeyReason::TrafficKeyVolume
        | RekeyReason::Policy
        | RekeyReason::SigningKey
        | RekeyReason::Triggered
        | RekeyReason::Replaced
        | RekeyReason::EvictionTrafficKeys => true,
        RekeyReason::Established
        | RekeyReason::KeyEncryptionKey
        | RekeyReason::Eviction
        | RekeyReason::Epoch => false,
    }
}

/// Returns whether the message can omit the existing traffic keys and the access list. A scheduled
/// TEK rekey can do so if all members acknowledged the earlier keys.
fn is_minimal(planner: &Planner<'_>, reason: RekeyReason) -> bool {
    match reason {
        RekeyReason::TrafficKey => planner.all_acknowledged,
        RekeyReason::KeyEncryptionKey | RekeyReason::Eviction => true,
        _ => false,
    }
}

fn deletes(rekey: &Rekey) -> Vec<Delete> {
    let spis: Vec<Spi> = rekey.retired.iter().map(|(spi, _)| (*spi).into()).collect();
    spis.chunks(SPIS_PER_DELETE)
        .map(|spis| Delete::Data {
            protocol: ProtocolId::ESP,
            spis: spis.to_vec(),
        })
        .collect()
}

fn exclusion(group: &Group, sa: &NewRekeySa) -> Result<Exclusion, PlanError> {
    let Some(update) = &sa.tree else {
        return Ok(Exclusion::None);
    };
    let mut tree = group.tree.duplicate()?;
    let change = update.to_change();
    tree.apply(&change)?;
    let keys = match tree.exclusion_keys(&change, &keying_material::own(&sa.keying_material)) {
        Ok(keys) => keys,
        Err(KeyTreeError::Malformed) if tree.leaves().next().is_none() => {
            return Ok(Exclusion::Everybody);
        }
        Err(error) => return Err(error.into()),
    };
    if keys.sa_keys.is_empty() {
        return Ok(Exclusion::Everybody);
    }
    Ok(Exclusion::Wrapped {
        sa_keys: keys.sa_keys,
        wrap_keys: keys.wrap_keys,
    })
}
