//! Registration response processing (RFC 9838 §2.3.3, §3.3). A response is accepted only if the
//! whole policy is valid and all keys can be decrypted.

use crate::Secret;
use crate::exchange::key_download;
use crate::exchange::payloads::Payloads;
use crate::exchange::policy::{self, GsaExchangeKind, PolicyOrKeyError};
use crate::keys::tree::WorkingKeyPath;
use crate::wire::{GroupSecurityAssociation, KeyDownload, NotifyType, RekeySpi};

use super::state::{AuthenticatedSa, IkeSaWithKeys};
use super::{InitiatorError, Registration, RegistrationParameters};

/// Maximum number of Sender-IDs accepted, regardless of how many were requested.
const MAX_SENDER_IDS: usize = 64;

/// Validates an authenticated registration response and unwraps its keys.
pub(super) fn parse_registration_response(
    authenticated_sa: &AuthenticatedSa,
    parameters: &RegistrationParameters,
    response: Payloads,
) -> Result<Registration, InitiatorError> {
    let IkeSaWithKeys { schedule, peer, .. } = &authenticated_sa.ike_sa_with_keys;
    let registration_id = response
        .find_notify(NotifyType::GETVPN_REGISTRATION_ID)
        .filter(|_| peer.is_getvpn)
        .and_then(|notify| notify.data_as_u64());
    let gsa = response.policy.ok_or(InitiatorError::InvalidPayloads("no GSA"))?;
    let download = response.key_download.ok_or(InitiatorError::InvalidPayloads("no KD"))?;
    policy::validate_gsa(&gsa, &response.notifies, GsaExchangeKind::Registration)
        .map_err(InitiatorError::InvalidPolicyOrKeys)?;
    let derivation_error =
        |_| InitiatorError::InvalidPolicyOrKeys("failed to derive keys from the IKE SA's SK_d");
    let default_key = schedule.derive_key_wrap_key().map_err(derivation_error)?;
    let data = key_download::unwrap_data_keys(&gsa, &download, &default_key)
        .map_err(InitiatorError::InvalidPolicyOrKeys)?;
    let (rekey, working_key_path) = unwrap_rekey_sa_key(&gsa, &download, &default_key)
        .map_err(InitiatorError::InvalidPolicyOrKeys)?;
    let (auth_key, sender_ids) = match download.member_key_bag() {
        Some(bag) => (bag.auth_key.clone(), bag.sender_ids.clone()),
        None => (None, Vec::new()),
    };
    check_sender_ids(&gsa, parameters, &sender_ids).map_err(InitiatorError::InvalidPolicyOrKeys)?;
    Ok(Registration {
        group: parameters.group.clone(),
        gsa,
        rekey,
        data,
        working_key_path,
        auth_key,
        sender_ids,
        registration_id,
        private: peer.private_use_mode(),
        acknowledgement_key: schedule.derive_acknowledgement_key().map_err(derivation_error)?,
        peer: authenticated_sa.identity.clone(),
        proposal: schedule.suite().ike_proposal().ok_or(InitiatorError::InvalidPayloads(
            "the IKE SA's algorithms are not supported for registration",
        ))?,
    })
}

/// Decrypts the Rekey SA's keying material. Also returns the member's keys in the logical key
/// hierarchy (LKH).
pub(super) fn unwrap_rekey_sa_key(
    gsa: &GroupSecurityAssociation,
    download: &KeyDownload,
    default_key: &Secret,
) -> Result<(Option<(RekeySpi, Secret)>, WorkingKeyPath), PolicyOrKeyError> {
    let (policy, bag) = match (gsa.rekey_sa_policy(), download.rekey_sa_key_bag()) {
        (None, None) => return Ok((None, WorkingKeyPath::default())),
        (Some(policy), Some(bag)) if policy.spi == bag.spi => (policy, bag),
        _ => {
            return Err("the GSA and KD payloads do not describe the same Rekey SA");
        }
    };
    if bag.sa_keys.len() != 1 {
        return Err("wrong number of Rekey SA keys: expected exactly one");
    }
    let unwrapped = WorkingKeyPath::default()
        .unwrap_sa_key(default_key, &bag.sa_keys, download.wrap_keys())
        .map_err(|_| "the Rekey SA's key cannot be unwrapped")?;
    key_download::split_rekey_sa_keys(policy, &unwrapped.key)?;
    let path = unwrapped.path.unwrap_or_default();
    Ok((Some((policy.spi, unwrapped.key)), path))
}

/// Validates the Sender-IDs assigned to this member (RFC 9838 §2.5.2). Each ID must be unique and
/// fit in the announced width (GWP_SENDER_ID_BITS). The count must not exceed the number requested.
fn check_sender_ids(
    gsa: &GroupSecurityAssociation,
    parameters: &RegistrationParameters,
    sender_ids: &[u32],
) -> Result<(), PolicyOrKeyError> {
    if sender_ids.is_empty() {
        return Ok(());
    }
    let requested = parameters
        .sender_ids
        .map_or(0, |requested| usize::try_from(requested.max(1)).unwrap_or(usize::MAX));
    if sender_ids.len() > requested.min(MAX_SENDER_IDS) {
        return Err("received more Sender-IDs than requested");
    }
    let bits = gsa.group_wide.as_ref().and_then(|policy| policy.sender_id_bits).unwrap_or(0);
    if !(1..=32).contains(&bits) {
        return Err("received Sender-IDs without a valid bit width (GWP_SENDER_ID_BITS)");
    }
    if sender_ids.iter().any(|sender_id| u64::from(*sender_id) >> bits != 0) {
        return Err("a Sender-ID does not fit in GWP_SENDER_ID_BITS");
    }
    let mut unique = sender_ids.to_vec();
    unique.sort_unstable();
    unique.dedup();
    if unique.len() != sender_ids.len() {
        return Err("received a duplicate Sender-ID");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::wrap;
    use crate::wire::{
        AddressRange, EncryptionId, KeyBag, KeyWrapId, RekeyKeyBag, RekeySaPolicy, SaPolicy,
        TrafficSelector, Transform, WrappedKey,
    };

    #[test]
    fn a_registration_has_a_single_key_for_the_rekey_sa() {
        let default_key = Secret::new(vec![1; 32]);
        let spi = RekeySpi([3; 16]);
        let any = TrafficSelector::from_addresses(AddressRange::ANY_V4);
        let gsa = GroupSecurityAssociation {
            policies: vec![SaPolicy::Rekey(RekeySaPolicy {
                spi,
                source: any,
                destination: any,
                transforms: vec![
                    Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
                    Transform::new_key_wrap(KeyWrapId::KW_5649_256),
                ],
                lifetime_seconds: Some(60),
                initial_message_id: None,
                next_spis: Vec::new(),
                unknown: Vec::new(),
            })],
            group_wide: None,
        };
        let sa_key = WrappedKey {
            key_id: 0,
            kwk_id: 0,
            encrypted: wrap::wrap(&default_key, &[5; 68]).expect("a wrapped key"),
        };
        for (count, single) in [(0, false), (1, true), (2, false)] {
            let download = KeyDownload {
                bags: vec![KeyBag::Rekey(RekeyKeyBag {
                    spi,
                    sa_keys: vec![sa_key.clone(); count],
                    unknown: Vec::new(),
                })],
            };
            let unwrapped = unwrap_rekey_sa_key(&gsa, &download, &default_key);
            assert_eq!(unwrapped.is_ok(), single, "{count} keys");
        }
    }
}
