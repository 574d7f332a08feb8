//! The configuration file of a key server: `keyserver --config`.
//!
//! Newer fields are not serialized when they have their default value, because older key servers
//! reject unknown fields.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::identity::{CertificateFiles, IdentityPattern, READERS};
use crate::is_default;

/// Key server configuration file. Relative paths are resolved against the file's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct KeyServerConfig {
    /// Name of this key server, unique in its cluster. Read from the environment if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Directory for persistent state.
    pub data_directory: PathBuf,
    /// File with the key that encrypts the state at rest.
    pub sealing_key_file: PathBuf,
    /// Priority from 1 to 100. The key server with the highest priority becomes primary at
    /// bootstrap. Defaults to this server's priority in `initialMembers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// IKE listener for member registrations.
    pub ike: IkeConfig,
    /// IKE identity that this key server presents to members.
    pub identity: IdentityPattern,
    /// Member authentication settings.
    pub authentication: Authentication,
    /// Raft cluster settings.
    pub cooperative: CooperativeConfig,
    /// The admin endpoint.
    pub admin: AdminConfig,
    /// HTTP endpoint for health probes and Prometheus metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsConfig>,
    /// Raft timeouts and intervals.
    #[serde(default, skip_serializing_if = "is_default")]
    pub timing: TimingConfig,
}

/// Addresses and ports of the IKE listener for member registrations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IkeConfig {
    /// Local addresses to listen on. Read from the environment if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<IpAddr>>,
    /// G-IKEv2 port.
    #[serde(default = "default_port")]
    pub port: u16,
    /// NAT traversal port, for members behind a NAT.
    #[serde(default = "default_nat_traversal_port")]
    pub nat_traversal_port: u16,
}

/// Member authentication settings. At least one method must be configured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Authentication {
    /// File with one pre-shared key per member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_shared_keys_file: Option<PathBuf>,
    /// Files for certificate authentication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateFiles>,
    /// Handling of members whose certificates have expired.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expired_members: ExpiredMembers,
}

/// An entry in [`Authentication::pre_shared_keys_file`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreSharedKeyEntry {
    /// The members that have this key.
    pub identity: IdentityPattern,
    /// The key in hexadecimal.
    pub key: String,
}

impl PreSharedKeyEntry {
    /// Returns what is wrong with `key`, without quoting it.
    pub fn check_key(key: &str) -> Option<&'static str> {
        let digits = key.trim();
        if !digits.len().is_multiple_of(2) || !digits.bytes().all(|it| it.is_ascii_hexdigit()) {
            return Some("is not hexadecimal; write an even number of digits 0-9 and a-f");
        }
        (digits.len() < 32).then_some("has fewer than 32 hexadecimal digits; use at least 16 random bytes, for example from `openssl rand -hex 32`")
    }
}

/// What happens to a registered member when its certificate expires. Does not apply if the member
/// has already re-registered with a new certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum ExpiredMembers {
    /// Members with expired certificates are removed from their groups, and all keys are replaced.
    #[default]
    Exclude,
    /// Members with expired certificates stay in their groups as long as they acknowledge rekeys.
    Keep,
}

/// Settings for the Raft cluster of key servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CooperativeConfig {
    /// Listen address for Raft peers.
    pub listen: SocketAddr,
    /// DNS domain appended to the name of any peer that has no explicit address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// Mutual TLS credentials for peer connections.
    pub tls: PeerTls,
    /// Ordered list of the key servers that bootstrap the cluster.
    pub initial_members: Vec<MemberConfig>,
}

/// Files for TLS between key servers (PEM).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PeerTls {
    /// This key server's certificate.
    pub certificate_file: PathBuf,
    /// Private key of the certificate.
    pub key_file: PathBuf,
    /// CA bundle for verifying peer certificates.
    pub trust_file: PathBuf,
}

/// An initial member of the Raft cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MemberConfig {
    /// Name of the key server.
    pub name: String,
    /// Raft address (`host:port`) of the key server. The default host is `<name>.<domain>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Priority for becoming primary (Raft leader), 1 to 100.
    #[serde(default = "default_priority")]
    pub priority: u8,
}

/// The admin endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AdminConfig {
    /// Listen address of the admin API.
    pub listen: SocketAddr,
    /// Advertised address of the admin API.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Certificate subjects (RFC 4514) of the clients that have read-only access.
    #[serde(default = "default_readers", skip_serializing_if = "are_default_readers")]
    pub readers: Vec<String>,
    /// Certificate subjects of clients with write access. If the list is not empty, all other
    /// clients are read-only.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub administrators: Vec<String>,
    /// Mutual TLS credentials of the admin API.
    pub tls: AdminTls,
}

/// Files for TLS with administrators (PEM).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AdminTls {
    /// Server certificate of the admin API.
    pub certificate_file: PathBuf,
    /// Private key of the certificate.
    pub key_file: PathBuf,
    /// CA bundle for verifying client certificates.
    pub client_trust_file: PathBuf,
}

/// HTTP endpoint for health probes and Prometheus metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MetricsConfig {
    /// Listen address (plain HTTP).
    pub listen: SocketAddr,
    /// How long before expiry certificates are expected to be renewed. Capped at half of a
    /// certificate's lifetime. Affects only metrics, because the key server does not renew
    /// certificates itself.
    #[serde(default = "default_certificate_renew_before")]
    pub certificate_renew_before_seconds: u64,
}

constructors! {
    KeyServerConfig(
        data_directory: impl Into<PathBuf>, sealing_key_file: impl Into<PathBuf>, ike: IkeConfig,
        identity: IdentityPattern, authentication: Authentication, cooperative: CooperativeConfig,
        admin: AdminConfig,
    ) { name, priority, metrics, timing }
    IkeConfig() {
        addresses, port: default_port(), nat_traversal_port: default_nat_traversal_port(),
    }
    PreSharedKeyEntry(identity: IdentityPattern, key: impl Into<String>) {}
    CooperativeConfig(listen: SocketAddr, tls: PeerTls, initial_members: Vec<MemberConfig>) {
        domain,
    }
    PeerTls(
        certificate_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>,
        trust_file: impl Into<PathBuf>,
    ) {}
    MemberConfig(name: impl Into<String>) { address, priority: default_priority() }
    AdminConfig(listen: SocketAddr, tls: AdminTls) {
        address, readers: default_readers(), administrators,
    }
    AdminTls(
        certificate_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>,
        client_trust_file: impl Into<PathBuf>,
    ) {}
    MetricsConfig(listen: SocketAddr) {
        certificate_renew_before_seconds: default_certificate_renew_before(),
    }
}

/// Maximum lifetime of a connection between key servers, in seconds. Matches the lifetime of the
/// IKE SA between key servers in Cisco GET VPN.
pub const MAX_CONNECTION_LIFETIME_SECONDS: u64 = 86_400;

#[doc(hidden)]
#[deprecated(since = "0.2.0", note = "renamed to `MAX_CONNECTION_LIFETIME_SECONDS`")]
pub const LONGEST_CONNECTION: u64 = MAX_CONNECTION_LIFETIME_SECONDS;

/// Raft timeouts and intervals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct TimingConfig {
    /// Interval between the Raft leader's heartbeats.
    pub heartbeat_milliseconds: u64,
    /// Lower bound of the Raft election timeout.
    pub election_minimum_milliseconds: u64,
    /// Upper bound of the Raft election timeout.
    pub election_maximum_milliseconds: u64,
    /// How long a Raft voter can be unreachable before another key server replaces it.
    pub voter_replacement_seconds: u64,
    /// Lifetime of a connection between key servers.
    pub connection_lifetime_seconds: u64,
}

impl Default for TimingConfig {
    fn default() -> Self {
        Self {
            heartbeat_milliseconds: 150,
            election_minimum_milliseconds: 500,
            election_maximum_milliseconds: 1000,
            voter_replacement_seconds: 30,
            connection_lifetime_seconds: MAX_CONNECTION_LIFETIME_SECONDS,
        }
    }
}

const fn default_port() -> u16 {
    848
}

const fn default_nat_traversal_port() -> u16 {
    4500
}

/// Returns a key server's default priority for becoming primary (Raft leader).
#[must_use]
pub const fn default_priority() -> u8 {
    100
}

fn default_readers() -> Vec<String> {
    vec![READERS.to_owned()]
}

/// Returns the default certificate renewal margin in seconds: 30 days before expiry. The operator
/// has the same default.
#[must_use]
pub const fn default_certificate_renew_before() -> u64 {
    30 * 86_400
}

fn are_default_readers(readers: &[String]) -> bool {
    readers == default_readers()
}
