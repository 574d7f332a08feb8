//! Builds the GSA_REKEY message of a planned rekey (RFC 9838 §2.4.1).

use gikev2::Secret;
use gikev2::rekey::key_tree::KeyTreeError;
use gikev2::rekey::sender::{self, KeyUpdate, NewRekeySaKey, RekeyMessage};
use gikev2::wire::{Delete, ProtocolId, Spi, WrappedKey};

use super::{RekeyPlanner, deactivation_delay_ms};
use crate::error::PlanError;
use crate::group_policy::{self, GroupWideParams};
use crate::keying_material;
use crate::rekey::signing;
use crate::state::command::{NewRekeySa, Rekey, RekeyReason};
use crate::state::group::Group;
use crate::state::traffic_key::GroupSaTable;

/// Maximum number of SPIs in one Delete payload.
const MAX_SPIS_PER_DELETE: usize = 256;

/// Which members a rekey excludes: none, some or all. This determines how the new Rekey SA key is
/// distributed.
enum MemberExclusion {
    None,
    /// Some members are excluded. The new Rekey SA key is wrapped with LKH keys that only the
    /// remaining members hold.
    Wrapped {
        sa_keys: Vec<WrappedKey>,
        wrap_keys: Vec<WrappedKey>,
    },
    AllMembers,
}

/// Builds the GSA_REKEY datagrams for `rekey`. `associations` are the group's SAs after the rekey.
pub(super) fn build_gsa_rekey(
    planner: &RekeyPlanner<'_>,
    group: &Group,
    associations: &GroupSaTable,
    rekey: &Rekey,
    message_id: u32,
) -> Result<Vec<Vec<u8>>, PlanError> {
    let current_sa = group.rekey_sa.as_ref().ok_or(PlanError::NotEstablished)?;
    let signing_key = group.signing_key.as_ref();
    let signing_key = signing_key.ok_or(PlanError::NotEstablished)?;
    let time = planner.time;
    let begins_epoch = rekey.reason == RekeyReason::Epoch;
    let announced = rekey.rekey_sa.as_ref().filter(|_| !begins_epoch);
    let exclusion =
        announced.map_or(Ok(MemberExclusion::None), |sa| build_member_exclusion(group, sa))?;

    let mut entries = group_policy::current_and_staged_keys(associations, time);
    let incremental = can_omit_existing_keys(planner, rekey.reason);
    entries.retain(|entry| {
        announces_traffic_keys(rekey.reason)
            && (!incremental || rekey.adds_traffic_key(entry.key.spi))
    });
    let policy = rekey.policy.as_deref().unwrap_or(&group.policy);
    let rekey_sa_policy = |sa: &NewRekeySa| {
        group_policy::build_rekey_sa_policy(&sa.to_rekey_sa(time), policy, time, None)
    };
    let data = entries.iter().map(|it| group_policy::build_data_sa_policy(it, time));
    let policies = announced.map(rekey_sa_policy).into_iter().chain(data).collect();
    let group_wide = group_policy::build_group_wide_policy(&GroupWideParams {
        policy,
        revision: group.policy_revision.saturating_add(u64::from(rekey.policy.is_some())),
        transport: &group.policy.rekey.transport,
        associations,
        pseudotime_ms: group.pseudotime_ms(time),
        deactivation_delay_ms: deactivation_delay_ms(policy, rekey.reason),
        assigns_sender_ids: false,
        // Include the access list only if some member may lack it. The list makes up most of the
        // rekey message.
        include_access_list: rekey.policy.is_some()
            || !(planner.all_have_access_list || incremental),
        next_signing_key: group.announced_signing_key().filter(|_| !rekey.adopts_signing_key),
    });
    let gsa = group_policy::build_gsa_payload(policies, group_wide);

    let excludes_all = begins_epoch || matches!(exclusion, MemberExclusion::AllMembers);
    let deletes = match rekey.reason {
        // Make all members re-register, but do not delete the data SAs. Members use the old traffic
        // keys until the new ones activate.
        RekeyReason::Epoch => vec![Delete::new_member_exclusion()],
        _ if excludes_all => vec![Delete::for_all_data_sas(), Delete::new_member_exclusion()],
        _ => build_delete_payloads(rekey),
    };
    let secrets: Vec<(Spi, Secret)> = entries
        .iter()
        .map(|entry| (entry.key.spi.into(), entry.key.keying_material.to_secret()))
        .collect();
    let new_sa_key =
        announced.map(|sa| (sa.spi, keying_material::extract_gikev2_keys(&sa.keying_material)));
    let auth_key =
        group.next_signing_key.as_ref().filter(|_| rekey.adopts_signing_key && !excludes_all);

    let mut keys = KeyUpdate {
        data: secrets.iter().map(|(spi, secret)| (*spi, secret)).collect(),
        auth_key: auth_key.map(|key| key.public_key.as_slice()),
        ..KeyUpdate::default()
    };
    if let Some((spi, secret)) = &new_sa_key {
        let new_key = match exclusion {
            MemberExclusion::Wrapped { sa_keys, wrap_keys } => {
                keys.wrap_keys = wrap_keys;
                NewRekeySaKey::Wrapped(sa_keys)
            }
            MemberExclusion::None | MemberExclusion::AllMembers => NewRekeySaKey::Plain(secret),
        };
        keys.rekey = Some(((*spi).into(), new_key));
    }
    let message = RekeyMessage {
        spi: current_sa.spi.into(),
        message_id,
        gsa: (!excludes_all).then_some(&gsa),
        keys: if excludes_all { KeyUpdate::default() } else { keys },
        deletes: &deletes,
        notifies: &[],
    };
    // Use IKE fragmentation only if all members negotiated it. Otherwise send a single datagram,
    // which may need IP fragmentation (RFC 9838 §2.4.1.2).
    let fragment_size =
        Some(planner.fragment_size).filter(|_| group.members.all_support_fragmentation());
    let current_sa_keys = keying_material::extract_rekey_sa_keys(&current_sa.keying_material)?;
    let signer = signing::load_private_key(signing_key)?;
    Ok(sender::build(&message, &current_sa_keys, &signer, fragment_size)?)
}

/// Returns whether a rekey with this reason carries traffic keys.
///
/// A rekey that excludes members must not carry traffic keys, because the excluded members can
/// still decrypt the message (RFC 9838 §3.2.1). A rekey that makes all members re-register carries
/// only a Delete payload.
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
fn can_omit_existing_keys(planner: &RekeyPlanner<'_>, reason: RekeyReason) -> bool {
    match reason {
        RekeyReason::TrafficKey => planner.all_acknowledged,
        RekeyReason::KeyEncryptionKey | RekeyReason::Eviction => true,
        _ => false,
    }
}

fn build_delete_payloads(rekey: &Rekey) -> Vec<Delete> {
    let spis: Vec<Spi> = rekey.retired.iter().map(|(spi, _)| (*spi).into()).collect();
    spis.chunks(MAX_SPIS_PER_DELETE)
        .map(|spis| Delete::Data { protocol: ProtocolId::ESP, spis: spis.to_vec() })
        .collect()
}

fn build_member_exclusion(group: &Group, sa: &NewRekeySa) -> Result<MemberExclusion, PlanError> {
    let Some(update) = &sa.tree else {
        return Ok(MemberExclusion::None);
    };
    let mut tree = group.tree.try_clone_tree()?;
    let change = update.to_tree_change();
    tree.apply(&change)?;
    let keys = match tree
        .build_exclusion_keys(&change, &keying_material::extract_gikev2_keys(&sa.keying_material))
    {
        Ok(keys) => keys,
        Err(KeyTreeError::Malformed) if tree.occupied_leaves().next().is_none() => {
            return Ok(MemberExclusion::AllMembers);
        }
        Err(error) => return Err(error.into()),
    };
    if keys.sa_keys.is_empty() {
        return Ok(MemberExclusion::AllMembers);
    }
    Ok(MemberExclusion::Wrapped { sa_keys: keys.sa_keys, wrap_keys: keys.wrap_keys })
}
