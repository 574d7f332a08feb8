//! Validation of downloaded keys against the group policy.

use std::collections::BTreeSet;

use crate::crypto::BLOCK;
use crate::wire::{Direction, GroupPolicy, KeyDownload, TekPolicy};

/// Kind of key download, which determines the keys that must be present.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// A registration, which must carry all keys.
    Whole,
    /// A PUSH, which may omit unchanged keys.
    Changes,
}

/// Checks that every key has a matching policy and the length that the policy requires. The error
/// describes the violated rule.
pub(crate) fn check(
    policy: &GroupPolicy,
    keys: &KeyDownload,
    extent: Extent,
) -> Result<(), &'static str> {
    match (&policy.kek, &keys.kek) {
        (Some(kek), Some(key)) => {
            if kek.spi != key.spi {
                return Err("the key of the KEK must have the SPI of its policy");
            }
            if key.iv_and_key.len() != BLOCK + kek.key_length.octets() {
                return Err(
                    "a KEK must have an IV of 16 octets and a key as long as its policy says",
                );
            }
            if extent == Extent::Whole && key.signature_key.is_none() {
                return Err("the key that verifies rekeys is missing");
            }
        }
        (Some(_), None) if extent == Extent::Whole => return Err("the key of the KEK is missing"),
        (None, Some(_)) => return Err("there is a key of a KEK without a policy"),
        _ => {}
    }
    let mut seen = BTreeSet::new();
    for (index, key) in keys.teks.iter().enumerate() {
        let mut policies = policy.teks.iter().filter(|tek| tek.spi == key.spi);
        let first = policies
            .next()
            .ok_or("there is a key of a TEK without a policy")?;
        let integrity = key.integrity.as_ref().map_or(0, gikev2::Secret::len);
        let lengths = (key.encryption.len(), integrity);
        if lengths != first.transform.key_lengths()
            || policies.any(|other| other.transform != first.transform)
        {
            return Err("the keys of a TEK must be as long as its policy says");
        }
        if !seen.insert(key.spi) {
            return Err("a TEK may have its keys once");
        }
        let mut before = keys.teks.iter().take(index);
        if before.any(|other| other.encryption == key.encryption) {
            return Err("two TEKs may not have the same key: members count IVs for each of them");
        }
    }
    if extent == Extent::Changes {
        return match keys.sender_ids {
            Some(_) => Err("Sender-IDs may not come by a rekey: all members would use the same"),
            None => Ok(()),
        };
    }
    if policy.teks.iter().any(|tek| !seen.contains(&tek.spi)) {
        return Err("the keys of a TEK are missing");
    }
    let counted =
        |tek: &TekPolicy| tek.transform.is_counter_mode() && tek.direction != Direction::Receive;
    let sender_ids = keys.sender_ids.as_ref();
    if policy.teks.iter().any(counted) && sender_ids.is_none_or(|ids| ids.values.is_empty()) {
        return Err("a member that sends with AES-GCM needs a Sender-ID");
    }
    Ok(())
}
