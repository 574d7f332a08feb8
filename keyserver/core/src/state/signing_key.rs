//! The key that signs a group's rekeys.

use std::collections::BTreeSet;

use crds::policy::SignatureAlgorithm;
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
    /// Algorithm it signs with.
    pub algorithm: SignatureAlgorithm,
    /// PKCS#8 DER.
    pub private_key: SecretBytes,
    /// DER SubjectPublicKeyInfo of the public half.
    pub public_key: Vec<u8>,
}

/// Which members know the key that is going to sign. Until all do, the present one goes on signing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Announcement {
    /// Number of the first rekey that told of it. Every later one does, and every registration.
    pub first_rekey: u64,
    /// When the last traffic key ends that is older than that rekey. Who takes part by then has had a rekey since, or
    /// has registered.
    pub until: LogTime,
    /// Registrations that are not known to know it.
    pub unaware: BTreeSet<u64>,
}

impl Announcement {
    /// Whether no member is left that may not know the key.
    pub fn is_known_to_all(&self, members: &Membership) -> bool {
        self.unaware.iter().all(|id| members.get(*id).is_none())
    }

    /// The delivery of `rekey` is over: all it was sent to acknowledged it, but for the `silent`.
    pub(super) fn delivered(&mut self, rekey: &SentRekey, silent: &[u64], members: &Membership) {
        if rekey.number < self.first_rekey {
            return;
        }
        let silent: BTreeSet<u64> = silent.iter().copied().collect();
        self.unaware.retain(|id| {
            let member = members.get(*id);
            member.is_some_and(|member| silent.contains(id) || !rekey.addresses(member))
        });
    }
}

/// The words status shows for an algorithm.
pub const fn algorithm_name(algorithm: SignatureAlgorithm) -> &'static str {
    match algorithm {
        SignatureAlgorithm::RsaPss3072 => "RSASSA-PSS 3072",
        SignatureAlgorithm::Ed25519 => "Ed25519",
    }
}

/// `sha256:` and the hash of a SubjectPublicKeyInfo in hexadecimal.
pub fn fingerprint(public_key: &[u8]) -> String {
    format!("sha256:{}", hex::encode(sha256(&[public_key])))
}
