//! Loads and validates the key server's YAML configuration. Every validation error names the
//! offending field.

mod access;
mod file;
mod pre_shared_keys;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use crds::identity::CertificateFiles;
use crds::identity::IdentityPattern;
pub use crds::key_server_config::{Authentication, ExpiredMembers, MetricsConfig};
use crds::key_server_config::{KeyServerConfig, default_certificate_renew_before};
use crds::text::to_single_line;
use runtime::tls::TlsFiles;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

pub use pre_shared_keys::{PreSharedKey, load_pre_shared_keys};

use crate::raft::{ConfiguredKeyServers, InitialMember, RaftTiming};
use crate::raft_types::KeyServerNode;
pub use access::AccessRules;
use file::resolve_settings;

/// The key server's validated configuration. File paths are either absolute or relative to the
/// working directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Name of this key server, unique in the Raft cluster.
    pub name: String,
    /// Directory that holds the persistent state.
    pub data_directory: PathBuf,
    /// File containing the key that encrypts the state at rest.
    pub sealing_key_file: PathBuf,
    /// Priority from 1 to 100. The key server with the highest priority becomes primary when the
    /// cluster is bootstrapped.
    pub priority: u8,
    pub ike: IkeSettings,
    /// IKE identity that this key server presents to members.
    pub identity: IdentityPattern,
    /// Credentials for authenticating members.
    pub authentication: Authentication,
    /// Raft listener, TLS files and initial cluster members.
    pub cooperative: RaftSettings,
    pub admin: AdminSettings,
    /// HTTP endpoint for health probes and Prometheus metrics.
    pub metrics: Option<MetricsConfig>,
    /// Raft intervals and timeouts.
    pub timing: RaftTiming,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IkeSettings {
    /// Local addresses to listen on. `0.0.0.0` or `::` means all addresses of that family.
    pub addresses: Vec<IpAddr>,
    /// G-IKEv2 port.
    pub port: u16,
    /// NAT traversal (NAT-T) port.
    pub nat_traversal_port: u16,
}

/// Settings read from environment variables, so that all replicas can share one configuration file.
/// Values in the file take precedence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvironmentSettings {
    /// Name of this key server, from `GETVPN_NAME`.
    pub name: Option<String>,
    /// `GETVPN_ADDRESSES`: comma-separated IP addresses on which this key server serves members.
    pub addresses: Option<String>,
}

impl EnvironmentSettings {
    /// Reads the environment variables of this process. An empty variable is treated as unset.
    pub fn from_env() -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self { name: variable("GETVPN_NAME"), addresses: variable("GETVPN_ADDRESSES") }
    }
}

/// Settings for Raft communication between key servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftSettings {
    /// Listen address for Raft connections.
    pub listen: SocketAddr,
    /// Certificate, private key and CA bundle for mutual TLS with Raft peers.
    pub tls: TlsFiles,
    /// `host:port` at which peers reach this key server.
    pub advertised_address: String,
    /// The initial nodes of the Raft cluster, in the order of the configuration file.
    pub initial_members: Vec<InitialMember>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdminSettings {
    pub listen: SocketAddr,
    /// Advertised `host:port` of the admin API.
    pub address: String,
    pub access: AccessRules,
    /// Server certificate, private key and client CA bundle.
    pub tls: TlsFiles,
}

/// An error loading the configuration. Each message names the file and the field.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}: {cause}", path.display())]
    File {
        path: PathBuf,
        /// The I/O error message.
        cause: String,
    },
    /// The file is not valid YAML or does not match the schema.
    #[error("{}{position}: {}", path.display(), to_single_line(message))]
    Syntax {
        path: PathBuf,
        /// Position of the error, formatted as `:line:column`. Empty if unknown.
        position: String,
        message: String,
    },
    /// A field has an invalid value.
    #[error("{}: {}: {}", path.display(), to_single_line(field), to_single_line(message))]
    Field {
        path: PathBuf,
        /// Full path of the field, such as `ike.port`.
        field: String,
        /// Explanation of why the value is invalid and how to fix it.
        message: String,
    },
}

impl Config {
    /// Reads and validates the configuration file at `path`. Relative paths in the file are
    /// resolved against its directory.
    pub fn load(path: &Path, environment: &EnvironmentSettings) -> Result<Self, ConfigError> {
        Self::parse(&read_config_file(path)?, path, environment)
    }

    /// Parses and validates `text`, the contents of the file at `path`.
    pub fn parse(
        text: &str,
        path: &Path,
        environment: &EnvironmentSettings,
    ) -> Result<Self, ConfigError> {
        let file: KeyServerConfig = parse(text, path)?;
        let resolved = resolve_settings(&file, environment).map_err(|(field, message)| {
            ConfigError::Field { path: path.to_owned(), field, message }
        })?;
        let directory = path.parent().unwrap_or(Path::new(""));
        let resolve_path = |path: PathBuf| directory.join(path);
        let cooperative = RaftSettings {
            listen: file.cooperative.listen,
            tls: TlsFiles {
                certificate: resolve_path(file.cooperative.tls.certificate_file),
                key: resolve_path(file.cooperative.tls.key_file),
                trust: resolve_path(file.cooperative.tls.trust_file),
            },
            initial_members: resolved.initial_members,
            advertised_address: resolved.advertised_address,
        };
        let admin_address = file.admin.address.unwrap_or_else(|| {
            default_admin_address(file.admin.listen, &cooperative.advertised_address)
        });
        let certificate = file.authentication.certificate;
        Ok(Self {
            name: resolved.name,
            data_directory: resolve_path(file.data_directory),
            sealing_key_file: resolve_path(file.sealing_key_file),
            priority: resolved.priority,
            ike: IkeSettings {
                addresses: resolved.addresses,
                port: file.ike.port,
                nat_traversal_port: file.ike.nat_traversal_port,
            },
            identity: file.identity,
            authentication: Authentication {
                pre_shared_keys_file: file.authentication.pre_shared_keys_file.map(resolve_path),
                certificate: certificate.map(|files| CertificateFiles {
                    chain_file: resolve_path(files.chain_file),
                    key_file: resolve_path(files.key_file),
                    trust_file: resolve_path(files.trust_file),
                }),
                expired_members: file.authentication.expired_members,
            },
            cooperative,
            admin: AdminSettings {
                listen: file.admin.listen,
                address: admin_address,
                access: AccessRules {
                    readers: file.admin.readers,
                    administrators: file.admin.administrators,
                },
                tls: TlsFiles {
                    certificate: resolve_path(file.admin.tls.certificate_file),
                    key: resolve_path(file.admin.tls.key_file),
                    trust: resolve_path(file.admin.tls.client_trust_file),
                },
            },
            metrics: file.metrics,
            timing: RaftTiming {
                heartbeat: Duration::from_millis(file.timing.heartbeat_milliseconds),
                election_minimum: Duration::from_millis(file.timing.election_minimum_milliseconds),
                election_maximum: Duration::from_millis(file.timing.election_maximum_milliseconds),
                voter_replacement: Duration::from_secs(file.timing.voter_replacement_seconds),
                connection_lifetime: Duration::from_secs(file.timing.connection_lifetime_seconds),
            },
        })
    }

    /// Compares two configurations, ignoring the settings that can be reloaded at runtime. Those
    /// settings are [`Self::configured_key_servers`] and
    /// [`Self::certificate_renew_before_seconds`].
    pub fn eq_ignoring_reloadable_settings(&self, other: &Self) -> bool {
        let mut same = self.clone();
        if let Some(metrics) = &mut same.metrics {
            metrics.certificate_renew_before_seconds = other.certificate_renew_before_seconds();
        }
        same.name = other.name.clone();
        same.priority = other.priority;
        same.cooperative.advertised_address = other.cooperative.advertised_address.clone();
        same.cooperative.initial_members = other.cooperative.initial_members.clone();
        same.admin.address = other.admin.address.clone();
        same == *other
    }

    /// Returns how many seconds before expiry a certificate is due for renewal. Uses the default of
    /// [`MetricsConfig::certificate_renew_before_seconds`] if metrics are disabled.
    pub fn certificate_renew_before_seconds(&self) -> u64 {
        self.metrics.map_or_else(default_certificate_renew_before, |metrics| {
            metrics.certificate_renew_before_seconds
        })
    }

    /// Returns the names of the configured key servers as a comma-separated list.
    pub fn key_server_names(&self) -> String {
        let members = self.cooperative.initial_members.iter();
        let names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
        names.join(", ")
    }

    /// Returns the configured key servers, together with this key server's own name, addresses and
    /// priority.
    pub fn configured_key_servers(&self) -> ConfiguredKeyServers {
        ConfiguredKeyServers {
            local_node: KeyServerNode {
                name: self.name.clone(),
                raft_address: self.cooperative.advertised_address.clone(),
                ike_addresses: self.ike.addresses.clone(),
                admin_address: self.admin.address.clone(),
                priority: self.priority,
                retired: Vec::new(),
            },
            initial_members: self.cooperative.initial_members.clone(),
        }
    }
}

/// Returns the address that the admin API advertises by default. This is the listen address. A
/// wildcard IP is replaced with the host from the Raft address.
fn default_admin_address(listen: SocketAddr, raft_address: &str) -> String {
    match raft_address.rsplit_once(':') {
        Some((host, _)) if listen.ip().is_unspecified() => format!("{host}:{}", listen.port()),
        _ => listen.to_string(),
    }
}

fn read_config_file(path: &Path) -> Result<Zeroizing<String>, ConfigError> {
    runtime::text::read(path)
        .map_err(|error| ConfigError::File { path: path.to_owned(), cause: error.to_string() })
}

fn parse<T: DeserializeOwned>(text: &str, path: &Path) -> Result<T, ConfigError> {
    runtime::yaml::parse(text).map_err(|error| {
        let position = error.position;
        let position = position.map(|(line, column)| format!(":{line}:{column}"));
        ConfigError::Syntax {
            path: path.to_owned(),
            position: position.unwrap_or_default(),
            message: error.to_string(),
        }
    })
}
