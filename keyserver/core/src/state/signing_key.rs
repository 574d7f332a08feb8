//! The key that signs a group's rekeys.

use std::collections::BTreeSet;

use crds_base::policy::SignatureAlgorithm;
use gikev2::crypto::digest::sha256;
use serde::{Deserialize, Serialize};

use super::membership::Membership;
use super::sent_rekeys::SentRekey;
use crate::log_time::LogTime;
use crate::secret::SecretBytes;

/// The key that signs a group's rekeys; the same on every key server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SigningKey {
    pub label: String,
    /// Signature algorithm of the key.
    pub algorithm: SignatureAlgorithm,
    /// The private key as PKCS#8 DER.
    pub private_key: SecretBytes,
    /// The public key as a DER SubjectPublicKeyInfo.
    pub public_key: Vec<u8>,
}

/// Tracks which members have received the next signing key. The current key keeps signing until all
/// members have the next key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SigningKeyAnnouncement {
    /// Number of the first rekey that carried the next signing key. All later rekeys and
    /// registration responses carry the key too.
    pub first_rekey: u64,
    /// The time after which all members are assumed to have the next signing key.
    ///
    /// The old traffic keys expire by this time, so every member needs new ones. New traffic keys
    /// arrive only in a rekey or a registration response. Both messages also carry the next signing
    /// key.
    pub until: LogTime,
    /// Registration IDs of the members that have not confirmed the next signing key.
    pub unaware: BTreeSet<u64>,
}

impl SigningKeyAnnouncement {
    /// Returns whether all current members are known to have the next signing key.
    pub fn all_members_have_key(&self, members: &Membership) -> bool {
        self.unaware.iter().all(|id| members.get(*id).is_none())
    }

    /// Records that the rekey's recipients now have the next signing key. Skips the recipients that
    /// sent no acknowledgement.
    pub(super) fn record_delivery(
        &mut self,
        rekey: &SentRekey,
        unacknowledged: &[u64],
        members: &Membership,
    ) {
        if rekey.number < self.first_rekey {
            return;
        }
        let unacknowledged: BTreeSet<u64> = unacknowledged.iter().copied().collect();
        self.unaware.retain(|id| {
            let member = members.get(*id);
            member.is_some_and(|member| unacknowledged.contains(id) || !rekey.has_recipient(member))
        });
    }
}

/// Returns the name of a signature algorithm as shown in the group status.
pub const fn algorithm_name(algorithm: SignatureAlgorithm) -> &'static str {
    match algorithm {
        SignatureAlgorithm::RsaPss3072 => "RSASSA-PSS 3072",
        SignatureAlgorithm::Ed25519 => "Ed25519",
    }
}

/// Returns the fingerprint of a SubjectPublicKeyInfo: `sha256:` followed by its hash in hex.
pub fn fingerprint(public_key: &[u8]) -> String {
    format!("sha256:{}", hex::encode(sha256(&[public_key])))
}
