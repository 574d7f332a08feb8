//! Request bodies of the admin API and the corresponding response bodies.

use serde::{Deserialize, Serialize};

/// Body of `POST …/rekey`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RekeyRequest {
    /// Whether to delete all old traffic keys and also replace the staged (distributed but not yet
    /// active) keys. If false, the rekey only activates the staged key early.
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
    /// Number of recipients of the rekey.
    pub members: u32,
}

/// Body of `POST …/evict`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EvictRequest {
    /// The member's identity as shown in the member list, or its registration ID in hexadecimal.
    pub member: String,
}

/// Body of `POST …/evict-together`. Evicts one member and also withholds the new keys from a list
/// of other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EvictTogetherRequest {
    /// The member to evict, as in [`EvictRequest`].
    pub member: String,
    /// Other registered members that must not receive the new keys. These members can re-register
    /// if the group's policy admits them. Holds up to [`Self::MAX_OTHERS`] entries, in the same
    /// format as `member`.
    pub others: Vec<String>,
}

impl EvictTogetherRequest {
    /// Maximum number of entries in `others`. With this limit the rekey fits in one message, even
    /// in a full group.
    pub const MAX_OTHERS: usize = 63;
}

/// Body of `POST …/admit`, which allows an evicted identity to register again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AdmitRequest {
    /// The evicted identity, as it appeared in the member list.
    pub member: String,
}

/// Body of `POST …/departed`. Reports members that terminated without deregistering. These members
/// are still allowed to re-register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DepartedRequest {
    /// Registration IDs of the terminated members, as shown in the member list. An unknown ID is
    /// ignored: it means that the member already left or re-registered.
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
    /// The private key, as an `ENCRYPTED PRIVATE KEY` PEM block (PKCS#8, RFC 5958).
    pub encrypted_pem: String,
    /// Fingerprint of the public key, as shown in the group status.
    pub fingerprint: String,
}

/// Body of `POST …/signing-key/rotate`, which generates a new signing key. A rekey message
/// announces the new key and is signed with the old one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct SigningKeyRotationRequest {
    /// Label of the new key, 1 to 64 characters. Must differ from the current label. By default,
    /// the numeric suffix of the current label is incremented.
    pub label: Option<String>,
}

/// Body of `POST …/signing-key/import`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SigningKeyImportRequest {
    /// Label of the key; 1 to 64 characters.
    pub label: String,
    /// The private key, as an `ENCRYPTED PRIVATE KEY` PEM block (PKCS#8).
    pub encrypted_pem: String,
    /// Passphrase that decrypts `encrypted_pem`.
    pub passphrase: String,
    /// Whether to replace a different key that has the same label.
    #[serde(default)]
    pub overwrite: bool,
}
