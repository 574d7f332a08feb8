//! Validates the contents of an authenticated GSA_REKEY (RFC 9838 §2.4.1.5, §5) and unwraps its
//! keys (§3.3).

use std::time::{Duration, Instant};

use crate::Secret;
use crate::crypto::public_key::PublicKey;
use crate::exchange::delivery::{InbandRekey, Registration, SaDeletions, merge_delete_payloads};
use crate::exchange::key_download;
use crate::exchange::payloads::Payloads;
use crate::exchange::policy::{self, GsaExchangeKind, PolicyOrKeyError};
use crate::keys::tree::WorkingKeyPath;
use crate::wire::payload::PayloadChain;
use crate::wire::private::PrivateUseMode;
use crate::wire::{
    GroupControllerAuthenticationId, GroupSecurityAssociation, KeyDownload, Notify, RekeySaPolicy,
    RekeySpi, Spi, TransformType,
};

use super::RekeyError;
use super::rekey_sa::RekeySa;

/// Upper limit on a Rekey SA's lifetime, regardless of its policy: ten years.
const MAX_REKEY_SA_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The changes carried by a validated GSA_REKEY message.
#[derive(Default)]
pub(super) struct RekeyContent {
    pub(super) gsa: Option<GroupSecurityAssociation>,
    pub(super) data: Vec<(Spi, Secret)>,
    pub(super) new_rekey_sa: Option<RekeySa>,
    pub(super) new_path: Option<WorkingKeyPath>,
    pub(super) auth_key: Option<PublicKey>,
    pub(super) next_auth_key: Option<PublicKey>,
    pub(super) deletes: SaDeletions,
    pub(super) deleted_rekey_sas: Vec<RekeySpi>,
    pub(super) notifies: Vec<Notify>,
}

/// Builds the Rekey SA from a registration response. Returns `None` if the response has no Rekey
/// SA.
///
/// Rekeys must be signed. The policy's signature algorithm must match the key server's public key
/// (AUTH_KEY).
pub(super) fn rekey_sa_from_registration(
    now: Instant,
    registration: &Registration,
) -> Result<Option<RekeySa>, PolicyOrKeyError> {
    let Some(policy) = registration.gsa.rekey_sa_policy() else {
        return Ok(None);
    };
    let (spi, material) =
        registration.rekey.as_ref().ok_or("the key server sent no key for the Rekey SA")?;
    if *spi != policy.spi {
        return Err("the Rekey SA's key and policy have different SPIs");
    }
    let method = policy
        .transform(TransformType::GROUP_CONTROLLER_AUTHENTICATION)
        .filter(|method| method.id == GroupControllerAuthenticationId::DIGITAL_SIGNATURE.0)
        .ok_or("the Rekey SA policy does not specify signed rekeys")?;
    let algorithm =
        method.signature_algorithm().ok_or("the Rekey SA policy has no signature algorithm")?;
    let auth_key = registration.auth_key.as_deref().ok_or("no AUTH_KEY")?;
    let auth_key = parse_verification_key(auth_key, algorithm)
        .ok_or("the key server's public key (AUTH_KEY) does not match the signature algorithm")?;
    let keys = key_download::split_rekey_sa_keys(policy, material)?;
    let expires = rekey_sa_expiry_time(now, policy).ok_or("no lifetime")?;
    let first_message_id = policy.initial_message_id.unwrap_or(0);
    let next_auth_key = parse_next_verification_key(&registration.gsa, algorithm)?;
    let algorithm = algorithm.to_vec();
    let mut sa = RekeySa::new(policy.spi, keys, algorithm, auth_key, first_message_id, expires);
    sa.next_auth_key = next_auth_key;
    Ok(Some(sa))
}

/// Returns the public key that will verify rekeys once the key server rotates its signing key, if
/// the policy announces one.
fn parse_next_verification_key(
    gsa: &GroupSecurityAssociation,
    algorithm_identifier: &[u8],
) -> Result<Option<PublicKey>, PolicyOrKeyError> {
    let group_wide = gsa.group_wide.as_ref();
    let Some(bytes) = group_wide.and_then(|policy| policy.next_auth_key.as_deref()) else {
        return Ok(None);
    };
    parse_verification_key(bytes, algorithm_identifier)
        .map(Some)
        .ok_or("the key server's next public key does not match the signature algorithm")
}

/// Builds the new Rekey SA from a rekey received over the IKE SA (GSA_INBAND_REKEY), if it contains
/// one.
///
/// The new SA inherits the current Rekey SA's signature algorithm and verification key, because
/// this exchange cannot carry them (RFC 9838 §5).
pub(super) fn rekey_sa_from_inband_rekey(
    now: Instant,
    current: Option<&RekeySa>,
    rekey: &InbandRekey,
) -> Result<Option<RekeySa>, PolicyOrKeyError> {
    let policy = rekey.gsa.as_ref().and_then(GroupSecurityAssociation::rekey_sa_policy);
    let (Some(policy), Some((_, material))) = (policy, &rekey.rekey) else {
        return Ok(None);
    };
    let current = current.ok_or(
        "the rekey signing key (AUTH_KEY) is unknown because there is no current Rekey SA",
    )?;
    if current.spi == policy.spi {
        return Err("the new Rekey SA has the same SPI as the old one");
    }
    let keys = key_download::split_rekey_sa_keys(policy, material)?;
    let algorithm = current.algorithm_identifier.clone();
    let auth_key = current.auth_key.clone();
    let expires = rekey_sa_expiry_time(now, policy).unwrap_or(now + MAX_REKEY_SA_LIFETIME);
    let mut sa = RekeySa::new(policy.spi, keys, algorithm, auth_key, 0, expires);
    sa.next_auth_key.clone_from(&current.next_auth_key);
    Ok(Some(sa))
}

/// Parses an AUTH_KEY. Returns `None` if it is invalid or does not match the signature algorithm.
fn parse_verification_key(auth_key: &[u8], algorithm_identifier: &[u8]) -> Option<PublicKey> {
    PublicKey::from_spki(auth_key).ok().filter(|key| key.supports_algorithm(algorithm_identifier))
}

fn rekey_sa_expiry_time(now: Instant, policy: &RekeySaPolicy) -> Option<Instant> {
    let seconds = policy.lifetime_seconds.filter(|seconds| *seconds > 0)?;
    Some(now + Duration::from_secs(seconds.into()).min(MAX_REKEY_SA_LIFETIME))
}

/// Parses and validates a GSA_REKEY received on `sa`.
pub(super) fn parse(
    now: Instant,
    sa: &RekeySa,
    path: &WorkingKeyPath,
    chain: &PayloadChain,
    private: PrivateUseMode,
) -> Result<RekeyContent, RekeyError> {
    let payloads = Payloads::parse(chain, private).map_err(RekeyError::Unreadable)?;
    let (deletes, deleted_rekey_sas) = merge_delete_payloads(&payloads.deletes);
    let mut content = RekeyContent {
        deletes,
        deleted_rekey_sas,
        notifies: payloads.notifies,
        ..RekeyContent::default()
    };
    let (gsa, keys) = match (payloads.policy, payloads.key_download) {
        (Some(gsa), Some(keys)) => (gsa, keys),
        (None, None) if !payloads.deletes.is_empty() => return Ok(content),
        (None, None) => {
            return Err(RekeyError::Content("the rekey has neither a GSA nor a Delete payload"));
        }
        _ => {
            return Err(RekeyError::Content(
                "the rekey is missing its GSA payload or its KD payload",
            ));
        }
    };
    validate_rekey(sa, &gsa, &content.notifies, &keys).map_err(RekeyError::Content)?;
    let default_key = sa.keys.key_wrap_key();
    content.data =
        key_download::unwrap_data_keys(&gsa, &keys, default_key).map_err(RekeyError::Content)?;
    if let Some(auth_key) = keys.member_key_bag().and_then(|bag| bag.auth_key.as_deref()) {
        let key = parse_verification_key(auth_key, &sa.algorithm_identifier).ok_or(
            RekeyError::Content(
                "the key server's new public key (AUTH_KEY) does not match the signature algorithm",
            ),
        )?;
        content.auth_key = Some(key);
    }
    content.next_auth_key =
        parse_next_verification_key(&gsa, &sa.algorithm_identifier).map_err(RekeyError::Content)?;
    if let (Some(policy), Some(bag)) = (gsa.rekey_sa_policy(), keys.rekey_sa_key_bag()) {
        let unwrapped = path
            .unwrap_sa_key(default_key, &bag.sa_keys, keys.wrap_keys())
            .map_err(|_| RekeyError::Excluded(policy.spi))?;
        let new_keys = key_download::split_rekey_sa_keys(policy, &unwrapped.key)
            .map_err(RekeyError::Content)?;
        let auth_key = content.auth_key.clone().unwrap_or_else(|| sa.auth_key.clone());
        let expires = rekey_sa_expiry_time(now, policy)
            .ok_or(RekeyError::Content("the new Rekey SA has no lifetime"))?;
        let first_message_id = policy.initial_message_id.unwrap_or(0);
        let algorithm = sa.algorithm_identifier.clone();
        content.new_rekey_sa = Some(RekeySa::new(
            policy.spi,
            new_keys,
            algorithm,
            auth_key,
            first_message_id,
            expires,
        ));
        content.new_path = unwrapped.path;
    }
    content.gsa = Some(gsa);
    Ok(content)
}

/// Rejects policy and keys that are not allowed in a GSA_REKEY (RFC 9838 §2.4.1, §4.4.2.1.1, §5).
fn validate_rekey(
    sa: &RekeySa,
    gsa: &GroupSecurityAssociation,
    notifies: &[Notify],
    keys: &KeyDownload,
) -> Result<(), PolicyOrKeyError> {
    policy::validate_gsa(gsa, notifies, GsaExchangeKind::Rekey)?;
    if keys.member_key_bag().is_some_and(|bag| !bag.sender_ids.is_empty()) {
        return Err("unexpected GM_SENDER_ID attribute in a rekey: only registrations assign it");
    }
    match (gsa.rekey_sa_policy(), keys.rekey_sa_key_bag()) {
        (None, None) => {}
        // A rekey may repeat the current Rekey SA's policy without resending its key
        // (RFC 9838 §2.4.1).
        (Some(policy), None) if policy.spi == sa.spi => {}
        (Some(policy), Some(bag)) => {
            if policy.spi != bag.spi || policy.spi == sa.spi {
                return Err(
                    "the new Rekey SA's SPI is already in use or does not match the KD payload",
                );
            }
            if bag.sa_keys.iter().any(|key| key.key_id != 0) {
                return Err("the Rekey SA's key (SA_KEY attribute) must have Key ID 0");
            }
        }
        _ => {
            return Err("the Rekey SA's policy or key is missing");
        }
    }
    if keys.wrap_keys().iter().any(|key| key.key_id == 0) {
        return Err("an LKH key (WRAP_KEY attribute) must have a non-zero Key ID");
    }
    Ok(())
}
