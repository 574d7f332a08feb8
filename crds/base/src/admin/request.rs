//! Request bodies of the admin API and the corresponding response bodies.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A request to recover from a permanent loss of the Raft quorum. The key server that receives the
/// request restarts as the only voter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RecoverRequest {
    /// Whether to force the recovery even though the unreachable key servers might still have a
    /// Raft quorum.
    pub force: bool,
}

/// A request to recover from a permanent loss of the Raft quorum, with evictions that the key
/// server may have missed. The key server that receives the request restarts as the only voter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[non_exhaustive]
pub struct RecoverWithEvictions {
    /// Whether to force the recovery even though the unreachable key servers might still have a
    /// Raft quorum.
    pub force: bool,
    /// The `exact` names of evicted identities, by group. The key server evicts them before it
    /// admits any member.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub evictions: BTreeMap<String, Vec<String>>,
}

/// Body of `POST …/rekey`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RekeyRequest {
    /// Whether to replace all traffic keys. Members receive the next key before they need it. If
    /// false, the rekey only activates that key early. If true, the rekey deletes every existing
    /// key, including the next one.
    pub replace: bool,
    /// Whether to also generate a new KEK (a new Rekey SA).
    pub key_encryption_key: bool,
}

/// Response to a rekey or eviction request. The change is committed, but delivery to members may
/// still be in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RekeyAccepted {
    /// Generation number of the group's keys after the rekey.
    pub generation: u64,
    /// Number of recipients of the rekey.
    pub members: u32,
}

/// Body of `POST …/evict`, which removes a member and bans it from registering again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EvictRequest {
    /// The member's identity as shown in the member list, or its registration ID in hexadecimal.
    pub member: String,
}

/// Body of `POST …/evict-together`, which bans one member and rekeys the group. The same rekey also
/// withholds the new keys from the members in `others`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct EvictTogetherRequest {
    /// The member to evict: its identity, or its registration ID in hexadecimal.
    pub member: String,
    /// Additional members that must not receive the new keys. They are not banned, so they can
    /// register again if the group's policy allows it. Holds up to [`Self::MAX_OTHERS`] identities
    /// or registration IDs.
    pub others: Vec<String>,
}

impl EvictTogetherRequest {
    /// Maximum length of the `others` list. The limit ensures that the eviction rekey fits in one
    /// message, even at the maximum group size.
    pub const MAX_OTHERS: usize = 63;
}

/// Body of `POST …/admit`, which allows an evicted identity to register again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AdmitRequest {
    /// The evicted identity, as it appeared in the member list.
    pub member: String,
}

/// Body of `POST …/departed`. Lists members that exited without deregistering. These members can
/// register again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DepartedRequest {
    /// Registration IDs of the terminated members, as shown in the member list. Unknown IDs are
    /// ignored, because those members have already left or re-registered.
    pub registration_ids: Vec<String>,
}

/// Body of `POST …/signing-key/export`. The passphrase travels only inside the mutual TLS
/// connection.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SigningKeyExportRequest {
    /// Passphrase that encrypts the exported PKCS#8 file; at least 12 characters.
    pub passphrase: String,
}

/// Response to a signing key export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SigningKeyExport {
    /// Label of the key.
    pub label: String,
    /// The private key, as an `ENCRYPTED PRIVATE KEY` PEM block (PKCS#8, RFC 5958).
    pub encrypted_pem: String,
    /// Fingerprint of the public key, as shown in the group status.
    pub fingerprint: String,
}

/// Body of `POST …/signing-key/rotate`, which generates a new signing key. Members receive the new
/// public key in a rekey message. The old key signs that message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct SigningKeyRotationRequest {
    /// Label of the new key, 1 to 64 characters. Must differ from the current key's label. Defaults
    /// to the current label with its numeric suffix incremented.
    pub label: Option<String>,
}

/// Body of `POST …/signing-key/import`.
#[derive(Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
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

constructors! {
    RecoverWithEvictions(force: bool, evictions: BTreeMap<String, Vec<String>>) {}
    RekeyAccepted(generation: u64, members: u32) {}
    EvictRequest(member: impl Into<String>) {}
    EvictTogetherRequest(member: impl Into<String>, others: Vec<String>) {}
    AdmitRequest(member: impl Into<String>) {}
    DepartedRequest(registration_ids: Vec<String>) {}
    SigningKeyExportRequest(passphrase: impl Into<String>) {}
    SigningKeyExport(
        label: impl Into<String>, encrypted_pem: impl Into<String>, fingerprint: impl Into<String>,
    ) {}
    SigningKeyImportRequest(
        label: impl Into<String>, encrypted_pem: impl Into<String>, passphrase: impl Into<String>,
    ) { overwrite }
}
