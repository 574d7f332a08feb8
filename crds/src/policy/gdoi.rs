//! What a group says about members that speak GDOI (RFC 6407), as routers do.

use serde::{Deserialize, Serialize};

use super::GroupPolicy;

/// How rekeys are made for members that speak GDOI. Whether a group admits them at all is whether it has this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct GdoiPolicy {
    /// Hash of the signatures.
    pub signature_hash: GdoiSignatureHash,
    /// What is signed.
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

/// Hash of the signatures of rekeys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum GdoiSignatureHash {
    /// SHA-256.
    #[default]
    #[serde(rename = "SHA256")]
    Sha256,
    /// SHA-1, for routers that have nothing else.
    #[serde(rename = "SHA1")]
    Sha1,
}

/// What the signatures of rekeys sign.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum GdoiSignatureEncoding {
    /// The hash with its algorithm, as usual (RFC 8017 §9.2).
    #[default]
    DigestInfo,
    /// The hash alone, for routers that expect that.
    BareHash,
}

impl GroupPolicy {
    /// Whether senders need Sender-IDs: some association has a cipher whose IVs are counted.
    pub fn needs_sender_ids(&self) -> bool {
        let mut associations = self.security_associations.iter();
        associations.len() == 0 || associations.any(|it| !it.encryption.is_cbc())
    }

    /// What the security of the group loses by admitting GDOI, one sentence each; nothing when it does not.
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
                "a pre-shared key of one GDOI member opens the traffic of the whole group, and a short one can be guessed offline",
            ),
            (
                true,
                "evicting a GDOI member interrupts the traffic of all GDOI members until they have registered again",
            ),
            (
                true,
                "there is no time-based anti-replay, and no key in advance for an outage of all key servers",
            ),
            (
                gdoi.signature_hash == GdoiSignatureHash::Sha1,
                "rekeys are signed with SHA-1",
            ),
            (
                !gdoi.acknowledgements,
                "key servers do not learn whether a rekey has reached a GDOI member",
            ),
            (
                cbc,
                "packets encrypted with AES-CBC name no sender, so replays of them go unnoticed",
            ),
        ];
        let losses = losses.into_iter();
        losses
            .filter_map(|(holds, loss)| holds.then_some(loss))
            .collect()
    }
}
