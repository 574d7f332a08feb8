//! GSA payload validation (RFC 9838 §4.4). A member validates the whole payload before using any
//! part of it, because the key server may be malicious.

use std::collections::BTreeSet;

use crate::crypto::aead::AeadAlgorithm;
use crate::wire::{
    DataSaPolicy, EncryptionId, GroupSecurityAssociation, KeyWrapId, Notify, NotifyType,
    ProtocolId, RekeySaPolicy, SequenceNumbersId, Spi, Transform, TransformType,
};

/// An error message that explains why a group policy or its keys are invalid.
pub(crate) type PolicyOrKeyError = &'static str;

/// The key wrap algorithm of every IKE SA and Rekey SA.
const KEY_WRAP_ALGORITHM: KeyWrapId = KeyWrapId::KW_5649_256;

/// The kind of exchange that delivered a GSA payload. The allowed GSA attributes depend on the
/// exchange (RFC 9838 §5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GsaExchangeKind {
    /// A GSA_AUTH or GSA_REGISTRATION exchange.
    Registration,
    /// GSA_REKEY.
    Rekey,
    /// GSA_INBAND_REKEY.
    InbandRekey,
}

/// Validates the policies of a GSA payload and the accompanying notifications.
pub(crate) fn validate_gsa(
    gsa: &GroupSecurityAssociation,
    notifies: &[Notify],
    exchange: GsaExchangeKind,
) -> Result<(), PolicyOrKeyError> {
    if gsa.policies.is_empty() {
        return Err("the GSA payload contains no SA");
    }
    // Reject transport mode, because a gateway supports only tunnel mode. Tunnel mode is the
    // default for data SAs (RFC 9838 §2.3.4).
    if notifies.iter().any(|notify| notify.notify_type == NotifyType::USE_TRANSPORT_MODE) {
        return Err("the data SAs are in transport mode, but only tunnel mode is supported");
    }
    if let Some(policy) = gsa.rekey_sa_policy() {
        validate_rekey_sa_policy(policy, exchange)?;
    }
    let mut spis = BTreeSet::new();
    for policy in gsa.data_sa_policies() {
        if !spis.insert(policy.spi) {
            return Err("two data SAs have the same SPI");
        }
        validate_data_sa_policy(policy, exchange, gsa.rekey_sa_policy().is_some())?;
    }
    let bits = gsa.group_wide.as_ref().and_then(|policy| policy.sender_id_bits);
    match bits {
        Some(_) if exchange != GsaExchangeKind::Registration => {
            Err("unexpected GWP_SENDER_ID_BITS in a rekey: it is only allowed in a registration")
        }
        Some(bits) if !(1..=32).contains(&bits) => {
            Err("the Sender-ID width (GWP_SENDER_ID_BITS) must be between 1 and 32")
        }
        _ => Ok(()),
    }
}

fn validate_rekey_sa_policy(
    policy: &RekeySaPolicy,
    exchange: GsaExchangeKind,
) -> Result<(), PolicyOrKeyError> {
    if policy.spi.initiator_half().is_zero() || policy.spi.responder_half().is_zero() {
        return Err("invalid Rekey SA SPI: its first or last 8 bytes are all zero");
    }
    if !is_valid_lifetime(policy.lifetime_seconds, exchange != GsaExchangeKind::InbandRekey) {
        return Err("the Rekey SA has no lifetime");
    }
    if exchange == GsaExchangeKind::InbandRekey
        && (policy.initial_message_id.is_some() || !policy.next_spis.is_empty())
    {
        return Err("multicast rekey attributes are not allowed in GSA_INBAND_REKEY");
    }
    let method = TransformType::GROUP_CONTROLLER_AUTHENTICATION;
    if policy.transform(method).is_some() != (exchange == GsaExchangeKind::Registration) {
        return Err(
            "invalid Rekey SA policy: the GCAUTH transform is required in registrations and forbidden in rekeys",
        );
    }
    check_transform_types(
        &policy.transforms,
        &[TransformType::ENCRYPTION, TransformType::KEY_WRAP, method],
    )?;
    check_key_wrap_strength(KEY_WRAP_ALGORITHM, rekey_sa_cipher(policy)?)
}

fn validate_data_sa_policy(
    policy: &DataSaPolicy,
    exchange: GsaExchangeKind,
    with_rekey_sa: bool,
) -> Result<(), PolicyOrKeyError> {
    if policy.spi < Spi::MIN_UNRESERVED {
        return Err("a data SA's SPI is in the reserved range (0 to 255)");
    }
    let multicast_rekey = match exchange {
        // Multicast rekeys need a Rekey SA. If the registration response has none, the member
        // receives its rekeys over the IKE SA instead.
        GsaExchangeKind::Registration => with_rekey_sa,
        GsaExchangeKind::Rekey => true,
        GsaExchangeKind::InbandRekey => false,
    };
    if !is_valid_lifetime(policy.lifetime_seconds, multicast_rekey) {
        return Err("a data SA has no lifetime");
    }
    if exchange == GsaExchangeKind::InbandRekey && !policy.next_spis.is_empty() {
        return Err("multicast rekey attributes are not allowed in GSA_INBAND_REKEY");
    }
    if policy.source.addresses.is_ipv4() != policy.destination.addresses.is_ipv4() {
        return Err("a data SA's traffic selectors mix IPv4 and IPv6");
    }
    check_transform_types(
        &policy.transforms,
        &[TransformType::ENCRYPTION, TransformType::SEQUENCE_NUMBERS],
    )?;
    check_key_wrap_strength(KEY_WRAP_ALGORITHM, data_sa_cipher(policy)?)
}

/// Returns whether an SA's lifetime (GSA_KEY_LIFETIME) is valid.
///
/// The lifetime is required if rekeys are multicast. It is optional if rekeys arrive over the IKE
/// SA. An SA without a lifetime stays valid until deleted (RFC 9838 §5).
fn is_valid_lifetime(seconds: Option<u32>, multicast_rekey: bool) -> bool {
    match seconds {
        Some(seconds) => seconds > 0,
        None => !multicast_rekey,
    }
}

/// Checks that the wrapping key is at least as long as the cipher key. Otherwise wrapping would
/// weaken the cipher key (RFC 9838 §3.1).
fn check_key_wrap_strength(
    key_wrap: KeyWrapId,
    cipher: AeadAlgorithm,
) -> Result<(), PolicyOrKeyError> {
    match key_wrap.key_length() {
        Some(length) if length >= cipher.key_length() => Ok(()),
        _ => Err("the wrapping key is shorter than the cipher key that it protects"),
    }
}

/// Rejects transform types that are duplicated or not listed in `allowed`. An integrity transform
/// with ID 0 (no integrity algorithm) is implicitly allowed.
fn check_transform_types(
    transforms: &[Transform],
    allowed: &[TransformType],
) -> Result<(), PolicyOrKeyError> {
    let mut seen = BTreeSet::new();
    for transform in transforms {
        let is_integ_none =
            transform.transform_type == TransformType::INTEGRITY && transform.id == 0;
        if !is_integ_none && !allowed.contains(&transform.transform_type) {
            return Err("an SA policy contains a transform type that is not allowed");
        }
        if !seen.insert(transform.transform_type) {
            return Err("an SA policy contains two transforms of the same type");
        }
    }
    Ok(())
}

/// Returns the cipher of a Rekey SA.
///
/// Fails unless the SA's key wrap algorithm is 256-bit AES key wrap (KW_5649_256). The algorithm
/// must match the IKE SA's, because both SAs use the same wrapping keys from the logical key
/// hierarchy (LKH).
pub(crate) fn rekey_sa_cipher(policy: &RekeySaPolicy) -> Result<AeadAlgorithm, PolicyOrKeyError> {
    let cipher = policy
        .transform(TransformType::ENCRYPTION)
        .and_then(AeadAlgorithm::from_transform)
        .ok_or("the Rekey SA's cipher is not supported")?;
    let key_wrap =
        policy.transform(TransformType::KEY_WRAP).map(|transform| KeyWrapId(transform.id));
    if key_wrap != Some(KEY_WRAP_ALGORITHM) {
        return Err("the Rekey SA's key wrap algorithm is not KW_5649_256");
    }
    Ok(cipher)
}

/// Returns the cipher of a data SA. Fails unless the SA uses ESP with an AEAD cipher and 32-bit
/// sequence numbers (RFC 9838 §4.4.2.1).
pub(crate) fn data_sa_cipher(policy: &DataSaPolicy) -> Result<AeadAlgorithm, PolicyOrKeyError> {
    if policy.protocol != ProtocolId::ESP {
        return Err("a data SA's protocol is not ESP");
    }
    let numbers = policy
        .transform(TransformType::SEQUENCE_NUMBERS)
        .map(|transform| SequenceNumbersId(transform.id));
    if !matches!(
        numbers,
        Some(SequenceNumbersId::SEQUENTIAL_32 | SequenceNumbersId::UNSPECIFIED_32)
    ) {
        return Err("a data SA does not specify 32-bit sequence numbers");
    }
    let cipher = policy.transform(TransformType::ENCRYPTION);
    // Only data SAs can have pair keys.
    if cipher == Some(&Transform::new_encryption(EncryptionId::AES_GCM_16_PAIRS, Some(256))) {
        return Ok(AeadAlgorithm::AesGcm256);
    }
    cipher.and_then(AeadAlgorithm::from_transform).ok_or("a data SA's cipher is not supported")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_key_wrap_key_shorter_than_cipher_key() {
        use AeadAlgorithm::{AesGcm128, AesGcm256, ChaCha20Poly1305};
        for cipher in [AesGcm128, AesGcm256, ChaCha20Poly1305] {
            assert_eq!(check_key_wrap_strength(KEY_WRAP_ALGORITHM, cipher), Ok(()));
        }
        const WRAP_KEY_TOO_SHORT: Result<(), PolicyOrKeyError> =
            Err("the wrapping key is shorter than the cipher key that it protects");
        assert_eq!(check_key_wrap_strength(KeyWrapId::KW_5649_128, AesGcm128), Ok(()));
        assert_eq!(check_key_wrap_strength(KeyWrapId::KW_5649_128, AesGcm256), WRAP_KEY_TOO_SHORT);
        assert_eq!(check_key_wrap_strength(KeyWrapId::KW_5649_192, AesGcm256), WRAP_KEY_TOO_SHORT);
        assert_eq!(
            check_key_wrap_strength(KeyWrapId::KW_5649_192, ChaCha20Poly1305),
            WRAP_KEY_TOO_SHORT
        );
        // An unknown key wrap algorithm is rejected.
        assert_eq!(check_key_wrap_strength(KeyWrapId(9), AesGcm128), WRAP_KEY_TOO_SHORT);
    }
}
