//! A group's settings for authentication, authorization and member registration.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::common_fields::{
    Cidr, SecretRef, allow_field_only_if, default_i32, default_is_empty_object, require_field_iff,
};
pub use crate::key_server_config::ExpiredMembers;
pub use crate::policy::{GdoiSignatureEncoding, GdoiSignatureHash, WithoutQuorum};

/// Mutual authentication of members and key servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = require_field_iff("preSharedKeySecretRef", "mode", "PreSharedKey"),
    validation = allow_field_only_if("certificate", "mode", "Certificate"),
)]
pub struct Authentication {
    /// Authentication method. `Certificate`: X.509 certificates. `PreSharedKey`: a secret shared by
    /// the member and the key server.
    #[serde(default)]
    pub mode: AuthenticationMode,
    /// Secret that holds the pre-shared keys. All pods use the entry named `key`. Any other member
    /// uses the entry named after its host name or IPv4 address. Must be set if and only if `mode`
    /// is 'PreSharedKey'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_shared_key_secret_ref: Option<SecretRef>,
    /// Issuer and lifetime of certificates. May be set only when `mode` is 'Certificate'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateSource>,
}

/// Authentication method.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AuthenticationMode {
    /// X.509 certificates.
    #[default]
    Certificate,
    /// A secret shared by the member and the key server.
    PreSharedKey,
}

/// Issuer and lifetime of certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.renewBeforeSeconds < self.durationSeconds")
        .message("`renewBeforeSeconds` must be less than `durationSeconds`")
        .field_path(".renewBeforeSeconds"),
    validation = require_field_iff("secretRef", "issuer", "Secret"),
    validation = require_field_iff("issuerRef", "issuer", "CertManager"),
)]
pub struct CertificateSource {
    /// Certificate issuer. `Internal`: the operator. `Secret`: you provide the key servers'
    /// certificate, and the operator issues certificates to members in pods. `CertManager` is
    /// rejected; use `caSecretRef` instead.
    #[serde(default)]
    pub issuer: CertificateIssuer,
    /// The cert-manager issuer. Must be set if and only if `issuer` is 'CertManager'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerRef>,
    /// Secret that holds the key servers' certificate. It must have type `kubernetes.io/tls` and
    /// include `ca.crt`. Must be set if and only if `issuer` is 'Secret'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// Secret with the CA that issues the certificates of members and key servers, instead of the
    /// operator's own. It needs `tls.crt` and `tls.key`, as cert-manager writes them, and the
    /// annotation `getvpn.dev/ca-for` with the name of this group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,
    /// Validity period of a certificate, in seconds.
    #[serde(default = "default_i32::<7776000>")]
    #[schemars(range(min = 3600, max = 31536000))]
    pub duration_seconds: i32,
    /// How long before expiry a certificate is renewed, in seconds.
    #[serde(default = "default_i32::<2592000>")]
    #[schemars(range(min = 300, max = 31536000))]
    pub renew_before_seconds: i32,
    /// What happens when a member's certificate expires before the member has re-registered with a
    /// new one. `Exclude`: the group is rekeyed without the member, which can rejoin with a valid
    /// certificate. `Keep`: the member stays in the group as long as it acknowledges rekeys.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub expired_members: ExpiredMembers,
}

default_is_empty_object!(
    Authentication,
    CertificateSource,
    Authorization,
    Registration,
    Gdoi,
    Proposal
);

/// The issuer of certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum CertificateIssuer {
    /// The operator's own CA.
    #[default]
    Internal,
    /// cert-manager.
    CertManager,
    /// The certificate is provided in a Secret.
    Secret,
}

/// A cert-manager issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct IssuerRef {
    /// Name of the issuer.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// Kind of the cert-manager issuer: `Issuer` (in the same namespace) or `ClusterIssuer`.
    #[serde(default)]
    pub kind: IssuerKind,
}

constructors! {
    IssuerRef(name: impl Into<String>) { kind }
}

/// Scope of a cert-manager issuer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum IssuerKind {
    /// A namespaced issuer.
    #[default]
    Issuer,
    /// A cluster-wide issuer.
    ClusterIssuer,
}

/// Type of the IKE identity that a member registers with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Identity {
    /// The member's IP address.
    #[default]
    Address,
    /// The member's fully qualified domain name.
    Hostname,
    /// The subject of the member's certificate.
    DistinguishedName,
}

/// Restrictions on which authenticated members may join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = require_field_iff("subjects", "mode", "Certificate"),
    validation = Rule::new("self.mode == 'PreSharedKey' ? has(self.addresses) || has(self.hostnames) : !has(self.hostnames)")
        .message("`addresses` or `hostnames` must be set when `mode` is 'PreSharedKey', and `hostnames` may not be set otherwise")
        .field_path(".addresses"),
)]
pub struct Authorization {
    /// Authorization method. `Disabled`: every authenticated member may join. `Certificate`: the
    /// member's certificate must match one of `subjects`. `PreSharedKey`: the member must match
    /// `hostnames`, if set. `addresses` applies in addition.
    #[serde(default)]
    pub mode: AuthorizationMode,
    /// Certificate subjects that may join, as distinguished names such as
    /// `CN=*,OU=Branches,O=Example`; '*' matches any sequence of characters.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 64), inner(length(min = 1, max = 256)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub subjects: Vec<String>,
    /// Addresses that members may register from, in any `mode`. This takes the place of a key
    /// server's registration interface.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 64))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub addresses: Vec<Cidr>,
    /// Domain names that may join when `identity` is `Hostname`; '*' matches any sequence of
    /// characters, as in `*.branch.example`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 64), inner(length(min = 1, max = 253)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub hostnames: Vec<String>,
}

/// Authorization method of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum AuthorizationMode {
    /// Every authenticated member may join.
    #[default]
    Disabled,
    /// Members are authorized by certificate subject.
    Certificate,
    /// Members authenticate with a pre-shared key and are authorized by address or host name.
    PreSharedKey,
}

/// Algorithms and limits of the registration exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Registration {
    /// IKE proposals that members offer when they register, in order of preference. Key servers
    /// accept only these proposals for this group, even if another group on the same servers allows
    /// more.
    #[serde(default = "default_proposals")]
    #[schemars(length(min = 1, max = 8))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub proposals: Vec<Proposal>,
    /// Ignored; accepted only so that router configurations can be imported. On a router, this is
    /// the lifetime of the key server's registration IKE SA, in seconds. getvpn key servers close
    /// an IKE SA after ten idle seconds.
    #[serde(default = "default_i32::<86400>")]
    #[schemars(range(min = 1, max = 86400))]
    pub key_server_lifetime_seconds: i32,
    /// Ignored; accepted only so that router configurations can be imported. On a router, this is
    /// the lifetime of the member's registration IKE SA, in seconds.
    #[serde(default = "default_i32::<3600>")]
    #[schemars(range(min = 1, max = 86400))]
    pub member_lifetime_seconds: i32,
    /// Maximum number of concurrent registrations per key server; 0 for no limit. Excess requests
    /// get no response, and their senders retry. Registered members are not affected. If several
    /// groups share the key servers, the lowest limit applies.
    #[serde(default)]
    #[schemars(range(min = 0, max = 99999))]
    pub request_limit: i32,
    /// Load at which a key server starts to reject new members, as a percentage of its capacity. It
    /// accepts them again when the load drops. The capacity is 32,768 IKE SAs, of which 4,096 can
    /// be unauthenticated. If several groups share the key servers, the lowest value applies.
    #[serde(default = "default_i32::<75>")]
    #[schemars(range(min = 1, max = 100))]
    pub resource_threshold_percent: i32,
    /// Handling of registrations while a key server has no Raft quorum. `Register`: new members
    /// receive the existing keys, as long as the current key is valid. `Refuse`: registrations are
    /// rejected. Neither mode generates new keys.
    #[serde(default)]
    pub without_quorum: WithoutQuorum,
    /// Settings for members that use GDOI (RFC 6407), such as routers.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub gdoi: Gdoi,
}

/// Settings for members that use GDOI.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Gdoi {
    /// Whether GDOI members may join. `Disabled`: GDOI requests are ignored. `Allowed`: GDOI
    /// members may join. Each needs an RSA certificate or a per-address pre-shared key. The group
    /// can then use only features that GDOI supports. The `Stalled` condition reports unsupported
    /// settings. `Only`: like `Allowed`, but G-IKEv2 members are rejected and the group may use
    /// AES-CBC.
    #[serde(default)]
    pub mode: GdoiMode,
    /// Hash algorithm of rekey signatures: `SHA256`, or `SHA1` for routers that support no other
    /// hash.
    #[serde(default)]
    pub signature_hash: GdoiSignatureHash,
    /// Encoding of the hash in rekey signatures. `DigestInfo`: the standard encoding, with the hash
    /// and its algorithm identifier. `BareHash`: only the hash, for routers that otherwise reject
    /// rekeys.
    #[serde(default)]
    pub signature_encoding: GdoiSignatureEncoding,
    /// Whether GDOI members acknowledge rekeys (RFC 8263). `Required`: a member that sends no
    /// acknowledgements is removed as unresponsive. `Disabled`: key servers cannot confirm that
    /// rekeys are delivered. Use `Disabled` for routers that do not support acknowledgements.
    #[serde(default)]
    pub acknowledgements: GdoiAcknowledgements,
}

/// Whether GDOI members may join.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum GdoiMode {
    /// GDOI requests are ignored.
    #[default]
    Disabled,
    /// Both GDOI and G-IKEv2 members may join.
    Allowed,
    /// Only GDOI members may join.
    Only,
}

/// Whether GDOI members acknowledge rekeys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum GdoiAcknowledgements {
    /// GDOI members must acknowledge rekeys.
    #[default]
    Required,
    /// GDOI members do not acknowledge rekeys.
    Disabled,
}

fn default_proposals() -> Vec<Proposal> {
    [KeyExchange::X25519MlKem768, KeyExchange::X25519, KeyExchange::Ecp384]
        .map(|dh_group| Proposal { dh_group, ..Proposal::default() })
        .to_vec()
}

/// One combination of algorithms for the registration exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Proposal {
    /// Cipher: `AES256GCM`.
    #[serde(default)]
    pub encryption: RegistrationEncryption,
    /// Pseudorandom function: `SHA256`, `SHA384` or `SHA512`.
    #[serde(default)]
    pub prf: PseudorandomFunction,
    /// Key exchange. `X25519MLKEM768` adds a post-quantum key encapsulation, so that traffic
    /// recorded today stays secret if X25519 is broken one day.
    #[serde(default)]
    pub dh_group: KeyExchange,
}

/// Cipher of the registration exchange.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RegistrationEncryption {
    /// AES in Galois/Counter Mode with a 256-bit key.
    #[default]
    #[serde(rename = "AES256GCM")]
    Aes256Gcm,
}

/// Pseudorandom function of the registration exchange.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum PseudorandomFunction {
    /// HMAC with SHA-256.
    #[serde(rename = "SHA256")]
    Sha256,
    /// HMAC with SHA-384.
    #[default]
    #[serde(rename = "SHA384")]
    Sha384,
    /// HMAC with SHA-512.
    #[serde(rename = "SHA512")]
    Sha512,
}

/// Key exchange method used for registration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KeyExchange {
    /// Hybrid key exchange that combines X25519 and ML-KEM-768 (RFC 9370).
    #[default]
    #[serde(rename = "X25519MLKEM768")]
    X25519MlKem768,
    /// X25519.
    X25519,
    /// NIST P-256.
    #[serde(rename = "ECP256")]
    Ecp256,
    /// NIST P-384.
    #[serde(rename = "ECP384")]
    Ecp384,
}
