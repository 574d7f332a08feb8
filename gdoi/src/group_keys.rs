//! Validation of downloaded keys against the group policy.

use std::collections::BTreeSet;

use crate::crypto::BLOCK_LEN;
use crate::wire::{Direction, GroupPolicy, KeyDownload, TekPolicy};

/// Kind of key download, which determines the keys that must be present.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DownloadKind {
    /// A registration, which must carry all keys.
    Full,
    /// A PUSH, which may omit unchanged keys.
    Incremental,
}

/// Checks that every key has a matching policy and the length that the policy requires. The error
/// describes the violated rule.
pub(crate) fn validate(
    policy: &GroupPolicy,
    keys: &KeyDownload,
    kind: DownloadKind,
) -> Result<(), &'static str> {
    match (&policy.kek, &keys.kek) {
        (Some(kek), Some(key)) => {
            if kek.spi != key.spi {
                return Err("the KEK key packet must have the same SPI as the KEK policy");
            }
            if key.iv_and_key.len() != BLOCK_LEN + kek.key_length.byte_len() {
                return Err(
                    "a KEK must consist of a 16-byte IV and a key of the length specified in its policy",
                );
            }
            if kind == DownloadKind::Full && key.signature_key.is_none() {
                return Err("the public key for verifying rekey signatures is missing");
            }
        }
        (Some(_), None) if kind == DownloadKind::Full => {
            return Err("the KEK policy has no matching key packet");
        }
        (None, Some(_)) => return Err("the KEK key packet has no matching policy"),
        _ => {}
    }
    let mut seen = BTreeSet::new();
    for (index, key) in keys.teks.iter().enumerate() {
        let mut policies = policy.teks.iter().filter(|tek| tek.spi == key.spi);
        let first = policies
            .next()
            .ok_or("a TEK key packet has no matching policy")?;
        let integrity = key.integrity.as_ref().map_or(0, gikev2::Secret::len);
        let lengths = (key.encryption.len(), integrity);
        if lengths != first.transform.key_lengths()
            || policies.any(|other| other.transform != first.transform)
        {
            return Err("TEK key lengths must match the TEK policy");
        }
        if !seen.insert(key.spi) {
            return Err("duplicate key packet for a TEK");
        }
        let mut previous = keys.teks.iter().take(index);
        if previous.any(|other| other.encryption == key.encryption) {
            return Err(
                "two TEKs must not have the same key: IV counters are per TEK, so IVs would be reused",
            );
        }
    }
    if kind == DownloadKind::Incremental {
        return match keys.sender_ids {
            Some(_) => {
                Err("a rekey must not carry Sender-IDs: all members would use the same values")
            }
            None => Ok(()),
        };
    }
    if policy.teks.iter().any(|tek| !seen.contains(&tek.spi)) {
        return Err("a TEK policy has no matching key packet");
    }
    let needs_sender_id =
        |tek: &TekPolicy| tek.transform.is_counter_mode() && tek.direction != Direction::Receive;
    let sender_ids = keys.sender_ids.as_ref();
    if policy.teks.iter().any(needs_sender_id) && sender_ids.is_none_or(|ids| ids.values.is_empty())
    {
        return Err("a member that sends with AES-GCM needs a Sender-ID");
    }
    Ok(())
}
