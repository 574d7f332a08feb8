//! Group policy for members that use GDOI (RFC 6407), such as routers.

use serde::{Deserialize, Serialize};

use super::GroupPolicy;

/// Rekey settings for GDOI members. A group admits GDOI members only if these settings are present.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct GdoiPolicy {
    /// Hash algorithm of rekey signatures.
    pub signature_hash: GdoiSignatureHash,
    /// Encoding of the hash in rekey signatures.
    pub signature_encoding: GdoiSignatureEncoding,
    /// Whether members acknowledge rekeys (RFC 8263).
    pub acknowledgements: bool,
}

impl Default for GdoiPolicy {
    fn default() -> Self {
        Self {
            signature_hash: GdoiSignatureHash::default(),
            signature_encoding: GdoiSignatureEncoding::default(),
            acknowledgements: true,
        }
    }
}

/// Hash algorithm of GDOI rekey signatures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum GdoiSignatureHash {
    /// SHA-256.
    #[default]
    #[serde(rename = "SHA256")]
    Sha256,
    /// SHA-1, for routers that support no other hash.
    #[serde(rename = "SHA1")]
    Sha1,
}

/// Encoding of the hash in GDOI rekey signatures.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum GdoiSignatureEncoding {
    /// The standard DigestInfo structure, with the hash and its algorithm identifier
    /// (RFC 8017 §9.2).
    #[default]
    DigestInfo,
    /// The raw hash, without the ASN.1 DigestInfo wrapper. Some routers accept only this encoding.
    BareHash,
}

impl GroupPolicy {
    /// Returns whether the group needs Sender-IDs to keep IVs unique. Returns false if all ciphers
    /// are CBC, which uses random IVs.
    pub fn needs_sender_ids(&self) -> bool {
        let mut associations = self.security_associations.iter();
        associations.len() == 0 || associations.any(|it| !it.encryption.is_cbc())
    }

    /// Describes the security guarantees that the group gives up by accepting GDOI, the predecessor
    /// of G-IKEv2. Returns one sentence per guarantee, or nothing if GDOI is disabled.
    pub fn gdoi_losses(&self) -> Vec<&'static str> {
        let Some(gdoi) = &self.registration.gdoi else {
            return Vec::new();
        };
        let mut associations = self.security_associations.iter();
        let cbc = associations.any(|it| it.encryption.is_cbc());
        let losses = [
            (
                true,
                "traffic keys travel over IKEv1, which has no protection against quantum computers",
            ),
            (
                true,
                "a pre-shared key of one GDOI member gives access to the traffic of the whole group, and a short key can be guessed offline",
            ),
            (
                true,
                "evicting a GDOI member interrupts the traffic of all GDOI members until they have registered again",
            ),
            (
                true,
                "there is no time-based anti-replay, and no pre-staged key to bridge an outage of all key servers",
            ),
            (gdoi.signature_hash == GdoiSignatureHash::Sha1, "rekeys are signed with SHA-1"),
            (
                !gdoi.acknowledgements,
                "key servers do not learn whether a rekey has reached a GDOI member",
            ),
            (cbc, "packets encrypted with AES-CBC carry no Sender-ID, so replays are not detected"),
        ];
        let losses = losses.into_iter();
        losses.filter_map(|(applies, loss)| applies.then_some(loss)).collect()
    }
}
