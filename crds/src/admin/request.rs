//! Request bodies of the admin API and the corresponding response bodies.

use serde::{Deserialize, Serialize};

/// Body of `POST …/rekey`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RekeyRequest {
    /// Whether to also replace the staged keys and delete all old keys. If false, the staged key is
    /// only activated early.
    pub replace: bool,
    /// Whether to also generate a new KEK (a new Rekey SA).
    pub key_encryption_key: bool,
}

/// Response to a rekey or eviction request. The change is committed, but delivery to members may
/// still be in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RekeyAccepted {
    /// Generation of the group's keys after the change.
    pub generation: u64,
    /// Number of members the rekey is sent to.
    pub members: u32,
}

/// Body of `POST …/evict`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EvictRequest {
    /// The member's identity as shown in the member list, or its registration ID in hexadecimal.
    pub member: String,
}

/// Body of `POST …/evict-together`: an eviction whose rekey also excludes other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EvictTogetherRequest {
    /// The member to evict, as in [`EvictRequest`].
    pub member: String,
    /// Up to [`Self::MAX_OTHERS`] additional registered members, in the same format as `member`.
    /// They are also excluded from the new keys, but may register again if the group's policy
    /// admits them.
    pub others: Vec<String>,
}

impl EvictTogetherRequest {
    /// Maximum length of `others`. Excluding this many members fits in one rekey message, even in a
    /// full group.
    pub const MAX_OTHERS: usize = 63;
}

/// Body of `POST …/admit`, which allows an evicted identity to register again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AdmitRequest {
    /// The evicted identity, as it appeared in the member list.
    pub member: String,
}

/// Body of `POST …/departed`, which reports members that terminated without deregistering. They may
/// register again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DepartedRequest {
    /// Registration IDs of the terminated members, as shown in the member list. Unknown IDs are
    /// ignored, because the member has already left or has re-registered under a new ID.
    pub registration_ids: Vec<String>,
}

/// Body of `POST …/signing-key/export`. The passphrase travels only inside the mutual TLS
/// connection.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SigningKeyExportRequest {
    /// Passphrase that encrypts the exported PKCS#8 file; at least 12 characters.
    pub passphrase: String,
}

/// Response to a signing key export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SigningKeyExport {
    /// Label of the key.
    pub label: String,
    /// `ENCRYPTED PRIVATE KEY` in PEM (PKCS#8, RFC 5958).
    pub encrypted_pem: String,
    /// Fingerprint of the public key, as shown in the group status.
    pub fingerprint: String,
}

/// Body of `POST …/signing-key/rotate`, which generates a new signing key. The current key signs
/// the rekey that announces the new key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct SigningKeyRotationRequest {
    /// Label of the new key: 1 to 64 characters, different from the current label. Defaults to the
    /// current label with its number incremented.
    pub label: Option<String>,
}

/// Body of `POST …/signing-key/import`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SigningKeyImportRequest {
    /// Label of the key; 1 to 64 characters.
    pub label: String,
    /// `ENCRYPTED PRIVATE KEY` in PEM (PKCS#8).
    pub encrypted_pem: String,
    /// Passphrase that decrypts `encrypted_pem`.
    pub passphrase: String,
    /// Whether to replace a different key that has the same label.
    #[serde(default)]
    pub overwrite: bool,
}
