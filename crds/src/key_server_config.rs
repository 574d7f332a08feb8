//! The configuration file of a key server: `keyserver --config`.
//!
//! What is as by default is not written where key servers of an earlier release do not know the field, for they refuse it.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::identity::{CertificateFiles, IdentityPattern, READERS};
use crate::is_default;

/// The file. Relative paths in it are relative to its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct KeyServerConfig {
    /// Name, unique in the group of key servers; that of the environment when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Where the state is kept.
    pub data_directory: PathBuf,
    /// File with the key that seals the state.
    pub sealing_key_file: PathBuf,
    /// 1 to 100; the highest becomes primary at first formation. That among `initialMembers` when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<u8>,
    /// Where members register.
    pub ike: IkeConfig,
    /// Who this key server is to members.
    pub identity: IdentityPattern,
    /// How members prove who they are.
    pub authentication: Authentication,
    /// Where and how it works with the other key servers.
    pub cooperative: CooperativeConfig,
    /// The admin endpoint.
    pub admin: AdminConfig,
    /// The endpoint for probes and Prometheus.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<MetricsConfig>,
    /// Times of the consensus.
    #[serde(default, skip_serializing_if = "is_default")]
    pub timing: TimingConfig,
}

/// Where members register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IkeConfig {
    /// Own addresses to listen on; those of the environment when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Vec<IpAddr>>,
    /// G-IKEv2 port.
    #[serde(default = "default_port")]
    pub port: u16,
    /// Port for members behind address translation.
    #[serde(default = "default_nat_traversal_port")]
    pub nat_traversal_port: u16,
}

/// How members prove who they are; at least one way is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Authentication {
    /// File with one key per member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pre_shared_keys_file: Option<PathBuf>,
    /// Certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateFiles>,
    /// What becomes of members whose certificates have ended.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expired_members: ExpiredMembers,
}

/// What becomes of members whose certificates have ended and that have not registered with others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "resources", derive(schemars::JsonSchema))]
pub enum ExpiredMembers {
    /// They are taken out of their groups, and all keys are replaced.
    #[default]
    Exclude,
    /// They stay for as long as they acknowledge rekeys.
    Keep,
}

/// Work with the other key servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CooperativeConfig {
    /// Where it listens for them.
    pub listen: SocketAddr,
    /// Domain of the key servers' names, for those without an address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domain: Option<String>,
    /// How it proves itself to them and whom it accepts.
    pub tls: PeerTls,
    /// Who forms the group, in order.
    pub initial_members: Vec<MemberConfig>,
}

/// Files for TLS between key servers (PEM).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct PeerTls {
    /// Own certificate.
    pub certificate_file: PathBuf,
    /// Its private key.
    pub key_file: PathBuf,
    /// Authorities of the others.
    pub trust_file: PathBuf,
}

/// One of the key servers that form the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MemberConfig {
    /// Its name.
    pub name: String,
    /// `host:port` by which the others reach it; its name in the domain when absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// 1 to 100.
    #[serde(default = "default_priority")]
    pub priority: u8,
}

/// The admin endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AdminConfig {
    /// Where it listens.
    pub listen: SocketAddr,
    /// Address told to others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Subjects of clients that may read and change nothing, as RFC 4514 writes them.
    #[serde(
        default = "default_readers",
        skip_serializing_if = "are_default_readers"
    )]
    pub readers: Vec<String>,
    /// Subjects of clients that may make changes. If there are any, all other clients may only read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub administrators: Vec<String>,
    /// How it proves itself and which clients it accepts.
    pub tls: AdminTls,
}

/// Files for TLS with administrators (PEM).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AdminTls {
    /// Own certificate.
    pub certificate_file: PathBuf,
    /// Its private key.
    pub key_file: PathBuf,
    /// Authorities of administrators.
    pub client_trust_file: PathBuf,
}

/// The endpoint for probes and Prometheus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct MetricsConfig {
    /// Where it listens, without TLS.
    pub listen: SocketAddr,
    /// How long before their ends certificates are renewed by whoever issues them, half of their lives at most. It is
    /// published, and changes nothing else.
    #[serde(default = "default_certificate_renew_before")]
    pub certificate_renew_before_seconds: u64,
}

/// Seconds that a connection between key servers lives at most, as an IKE SA of cooperative key servers does.
pub const LONGEST_CONNECTION: u64 = 86_400;

/// Times of the consensus.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct TimingConfig {
    /// Between two signs of life of the primary.
    pub heartbeat_milliseconds: u64,
    /// Shortest silence of the primary after which another one is elected.
    pub election_minimum_milliseconds: u64,
    /// The longest.
    pub election_maximum_milliseconds: u64,
    /// How long a lost key server keeps its vote.
    pub voter_replacement_seconds: u64,
    /// How long a connection between key servers lives.
    pub connection_lifetime_seconds: u64,
}

impl Default for TimingConfig {
    fn default() -> Self {
        Self {
            heartbeat_milliseconds: 150,
            election_minimum_milliseconds: 500,
            election_maximum_milliseconds: 1000,
            voter_replacement_seconds: 30,
            connection_lifetime_seconds: LONGEST_CONNECTION,
        }
    }
}

const fn default_port() -> u16 {
    848
}

const fn default_nat_traversal_port() -> u16 {
    4500
}

/// Priority of a key server that has none of its own.
#[must_use]
pub const fn default_priority() -> u8 {
    100
}

fn default_readers() -> Vec<String> {
    vec![READERS.to_owned()]
}

/// Thirty days, as the operator does it by default.
#[must_use]
pub const fn default_certificate_renew_before() -> u64 {
    30 * 86_400
}

fn are_default_readers(readers: &[String]) -> bool {
    readers == default_readers()
}
