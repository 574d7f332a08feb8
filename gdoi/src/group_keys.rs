//! Validation of downloaded keys against the group policy.

use std::collections::BTreeSet;

use crate::crypto::BLOCK_LEN;
use crate::wire::{Direction, GroupPolicy, KeyDownload, TekPolicy};

/// Whether keys were received in a registration or in a rekey. Only a rekey can omit keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyDownloadKind {
    /// A key download during registration. It must contain a key for every SA in the policy.
    Full,
    /// A key download in a rekey (GROUPKEY-PUSH). It can omit unchanged keys.
    Incremental,
}

/// Validates downloaded keys against the group policy. Each key must have a matching policy entry
/// and the correct length. On failure, returns a description of the problem.
pub(crate) fn validate_key_download(
    policy: &GroupPolicy,
    keys: &KeyDownload,
    kind: KeyDownloadKind,
) -> Result<(), &'static str> {
    match (&policy.kek, &keys.kek) {
        (Some(kek), Some(key)) => {
            if kek.spi != key.spi {
                return Err("the downloaded KEK's SPI does not match the KEK policy");
            }
            if key.iv_and_key.len() != BLOCK_LEN + kek.key_length.byte_len() {
                return Err(
                    "wrong KEK length: expected a 16-byte IV plus the key length from the KEK policy",
                );
            }
            if kind == KeyDownloadKind::Full && key.signature_key.is_none() {
                return Err("the public key for verifying rekey signatures is missing");
            }
        }
        (Some(_), None) if kind == KeyDownloadKind::Full => {
            return Err("the Key Download payload has no key for the policy's KEK");
        }
        (None, Some(_)) => {
            return Err("the Key Download payload has a KEK that is not in the policy");
        }
        _ => {}
    }
    let mut seen = BTreeSet::new();
    for (index, key) in keys.teks.iter().enumerate() {
        let mut policies = policy.teks.iter().filter(|tek| tek.spi == key.spi);
        let first = policies
            .next()
            .ok_or("the Key Download payload has a TEK that is not in the policy")?;
        let integrity = key.integrity.as_ref().map_or(0, gikev2::Secret::len);
        let lengths = (key.encryption.len(), integrity);
        if lengths != first.transform.key_lengths()
            || policies.any(|other| other.transform != first.transform)
        {
            return Err("TEK key lengths do not match the TEK policy");
        }
        if !seen.insert(key.spi) {
            return Err("the Key Download payload has two TEKs with the same SPI");
        }
        let mut previous = keys.teks.iter().take(index);
        if previous.any(|other| other.encryption == key.encryption) {
            return Err(
                "two TEKs have the same key, which would cause IV reuse (IV counters are per TEK)",
            );
        }
    }
    if kind == KeyDownloadKind::Incremental {
        return match keys.sender_ids {
            Some(_) => {
                Err("the rekey contains Sender-IDs, which can only be assigned during registration")
            }
            None => Ok(()),
        };
    }
    if policy.teks.iter().any(|tek| !seen.contains(&tek.spi)) {
        return Err("the Key Download payload has no key for a TEK in the policy");
    }
    let needs_sender_id =
        |tek: &TekPolicy| tek.transform.is_counter_mode() && tek.direction != Direction::Receive;
    let sender_ids = keys.sender_ids.as_ref();
    if policy.teks.iter().any(needs_sender_id) && sender_ids.is_none_or(|ids| ids.values.is_empty())
    {
        return Err("the key server assigned no Sender-ID, but sending with AES-GCM requires one");
    }
    Ok(())
}
