//! Key Download (KD) payloads for registration and GSA_REKEY (RFC 9838 §4.4, §4.5).
//!
//! This module builds KD payloads and validates received keys against the GSA payload's policies.
//! It does not install keys.

use std::collections::BTreeSet;

use crate::Secret;
use crate::keys::group::RekeySaKeys;
use crate::keys::wrap::{self, WrapError};
use crate::wire::{
    DataKeyBag, GroupSecurityAssociation, KeyBag, KeyDownload, MemberKeyBag, ProtocolId,
    RekeyKeyBag, RekeySaPolicy, RekeySpi, Spi, WrappedKey,
};

use super::policy::{PolicyOrKeyError, data_sa_cipher, rekey_sa_cipher};

/// Splits keying material into the keys of a Rekey SA. Fails if the length is wrong.
pub(crate) fn split_rekey_sa_keys(
    policy: &RekeySaPolicy,
    material: &Secret,
) -> Result<RekeySaKeys, PolicyOrKeyError> {
    let cipher = rekey_sa_cipher(policy)?;
    RekeySaKeys::new(cipher, material)
        .map_err(|_| "the Rekey SA's keying material has the wrong length")
}

/// Decrypts the key of every data SA. Requires a one-to-one match between the keys in the KD
/// payload and the policies in the GSA payload.
pub(crate) fn unwrap_data_keys(
    gsa: &GroupSecurityAssociation,
    download: &KeyDownload,
    default_key: &Secret,
) -> Result<Vec<(Spi, Secret)>, PolicyOrKeyError> {
    let mut seen = BTreeSet::new();
    let mut keys = Vec::new();
    for bag in download.data_sa_key_bags() {
        let policy = gsa
            .data_sa_policies()
            .find(|policy| policy.spi == bag.spi && policy.protocol == bag.protocol)
            .ok_or("received a data SA key without a matching policy")?;
        if !seen.insert(bag.spi) {
            return Err("the Key Download payload has two entries for one data SA");
        }
        if bag.sa_key.key_id != 0 || bag.sa_key.kwk_id != 0 {
            return Err("a data SA's key is not wrapped with the default key wrap key (GSK_w)");
        }
        let key = wrap::unwrap(default_key, &bag.sa_key.encrypted)
            .map_err(|_| "a data SA's key cannot be unwrapped")?;
        if key.len() != data_sa_cipher(policy)?.keying_material_length() {
            return Err("a data SA's keying material has the wrong length");
        }
        keys.push((bag.spi, key));
    }
    if seen.len() != gsa.data_sa_policies().count() {
        return Err("received a data SA policy without a matching key");
    }
    Ok(keys)
}

/// Encrypts `key` with GSK_w, the default key-wrapping key.
pub(crate) fn wrap_with_default_key(
    default_key: &Secret,
    key_id: u32,
    key: &Secret,
) -> Result<WrappedKey, WrapError> {
    Ok(WrappedKey { key_id, kwk_id: 0, encrypted: wrap::wrap(default_key, key.as_bytes())? })
}

/// Builds a Key Download (KD) payload.
///
/// * `rekey` holds the Rekey SA keys, which are already encrypted.
/// * `data` holds the ESP keys, which this function encrypts with `default_key`.
/// * `member` holds the member-specific attributes. It is omitted if empty.
pub(crate) fn build_key_download<'a>(
    default_key: &Secret,
    rekey: Option<(RekeySpi, Vec<WrappedKey>)>,
    data: impl Iterator<Item = (Spi, &'a Secret)>,
    member: MemberKeyBag,
) -> Result<KeyDownload, WrapError> {
    let mut bags = Vec::new();
    if let Some((spi, sa_keys)) = rekey {
        bags.push(KeyBag::Rekey(RekeyKeyBag { spi, sa_keys, unknown: Vec::new() }));
    }
    for (spi, key) in data {
        bags.push(KeyBag::Data(DataKeyBag {
            protocol: ProtocolId::ESP,
            spi,
            sa_key: wrap_with_default_key(default_key, 0, key)?,
            unknown: Vec::new(),
        }));
    }
    if member != MemberKeyBag::default() {
        bags.push(KeyBag::Member(member));
    }
    Ok(KeyDownload { bags })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{
        AddressRange, DataSaPolicy, EncryptionId, SaPolicy, SequenceNumbersId, TrafficSelector,
        Transform,
    };

    #[test]
    fn data_sa_key_must_be_wrapped_with_default_key() {
        let default_key = Secret::new(vec![1; 32]);
        let any = TrafficSelector::from_addresses(AddressRange::ANY_V4);
        let transforms = vec![
            Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256)),
            Transform::new_sequence_numbers(SequenceNumbersId::UNSPECIFIED_32),
        ];
        let gsa = GroupSecurityAssociation {
            policies: vec![SaPolicy::Data(DataSaPolicy::new_esp(Spi(256), any, any, transforms))],
            group_wide: None,
        };
        let encrypted = wrap::wrap(&default_key, &[5; 36]).expect("a wrapped key");
        let download = |kwk_id| KeyDownload {
            bags: vec![KeyBag::Data(DataKeyBag {
                protocol: ProtocolId::ESP,
                spi: Spi(256),
                sa_key: WrappedKey { key_id: 0, kwk_id, encrypted: encrypted.clone() },
                unknown: Vec::new(),
            })],
        };
        assert!(unwrap_data_keys(&gsa, &download(0), &default_key).is_ok());
        let other = unwrap_data_keys(&gsa, &download(7), &default_key);
        assert_eq!(
            other.err(),
            Some("a data SA's key is not wrapped with the default key wrap key (GSK_w)")
        );
    }
}
