//! The configuration file of a key server: YAML, checked once, every mistake named with its field.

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
use runtime::tls::TlsFiles;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

pub use pre_shared_keys::{PreSharedKey, pre_shared_keys};

use crate::raft::{InitialMember, Roster, Timing};
use crate::raft_types::KeyServerNode;
pub use access::Access;
use file::resolve;

/// A checked configuration. Paths are as seen from the working directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Name, unique in the group of key servers.
    pub name: String,
    /// Where the state is kept.
    pub data_directory: PathBuf,
    /// File with the key that seals the state.
    pub sealing_key_file: PathBuf,
    /// 1 to 100; the highest becomes primary at first formation.
    pub priority: u8,
    pub ike: Ike,
    /// Who this key server is to members.
    pub identity: IdentityPattern,
    /// How members prove who they are.
    pub authentication: Authentication,
    /// Where and how it works with the other key servers.
    pub cooperative: Cooperative,
    pub admin: Admin,
    /// The endpoint for probes and Prometheus.
    pub metrics: Option<MetricsConfig>,
    /// Times of the consensus.
    pub timing: Timing,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ike {
    /// Own addresses to listen on; an unspecified address stands for all of its family.
    pub addresses: Vec<IpAddr>,
    /// G-IKEv2 port.
    pub port: u16,
    /// Port for members behind address translation.
    pub nat_traversal_port: u16,
}

/// What the file may leave to the environment, so that one file serves all replicas. The file
/// decides where both speak.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// `GETVPN_NAME`: name of this key server.
    pub name: Option<String>,
    /// `GETVPN_ADDRESSES`: its addresses for members, separated by commas.
    pub addresses: Option<String>,
}

impl Environment {
    /// The environment of this process; an empty variable counts as absent.
    pub fn of_process() -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        Self {
            name: variable("GETVPN_NAME"),
            addresses: variable("GETVPN_ADDRESSES"),
        }
    }
}

/// Work with the other key servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cooperative {
    /// Where it listens for them.
    pub listen: SocketAddr,
    /// How it proves itself to them and whom it accepts.
    pub tls: TlsFiles,
    /// `host:port` by which the others reach it.
    pub own_address: String,
    /// Who forms the group, in order.
    pub initial_members: Vec<InitialMember>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admin {
    pub listen: SocketAddr,
    /// Address told to others.
    pub address: String,
    pub access: Access,
    /// How it proves itself and which clients it accepts.
    pub tls: TlsFiles,
}

/// Why a configuration cannot be used. Each message names the file and the field.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("{}: {cause}", path.display())]
    File {
        path: PathBuf,
        /// The operating system's words.
        cause: String,
    },
    /// The text is not what is expected.
    #[error("{}{position}: {what}", path.display())]
    Syntax {
        path: PathBuf,
        /// `:line:column`, where known.
        position: String,
        what: String,
    },
    /// A field has a value it must not have.
    #[error("{}: {field}: {what}", path.display())]
    Field {
        path: PathBuf,
        /// The field, with the fields around it.
        field: String,
        /// What is wrong and what to do.
        what: String,
    },
}

impl Config {
    /// Reads and checks `path`. Relative paths in it are relative to its directory.
    pub fn load(path: &Path, environment: &Environment) -> Result<Self, ConfigError> {
        Self::parse(&read(path)?, path, environment)
    }

    /// Checks `text`, which was read from `path`.
    pub fn parse(text: &str, path: &Path, environment: &Environment) -> Result<Self, ConfigError> {
        let file: KeyServerConfig = parse(text, path)?;
        let resolved = resolve(&file, environment).map_err(|(field, what)| ConfigError::Field {
            path: path.to_owned(),
            field,
            what,
        })?;
        let directory = path.parent().unwrap_or(Path::new(""));
        let at = |path: PathBuf| directory.join(path);
        let cooperative = Cooperative {
            listen: file.cooperative.listen,
            tls: TlsFiles {
                certificate: at(file.cooperative.tls.certificate_file),
                key: at(file.cooperative.tls.key_file),
                trust: at(file.cooperative.tls.trust_file),
            },
            initial_members: resolved.initial_members,
            own_address: resolved.own_address,
        };
        let admin_address = file
            .admin
            .address
            .unwrap_or_else(|| told_address(file.admin.listen, &cooperative.own_address));
        let certificate = file.authentication.certificate;
        Ok(Self {
            name: resolved.name,
            data_directory: at(file.data_directory),
            sealing_key_file: at(file.sealing_key_file),
            priority: resolved.priority,
            ike: Ike {
                addresses: resolved.addresses,
                port: file.ike.port,
                nat_traversal_port: file.ike.nat_traversal_port,
            },
            identity: file.identity,
            authentication: Authentication {
                pre_shared_keys_file: file.authentication.pre_shared_keys_file.map(at),
                certificate: certificate.map(|files| CertificateFiles {
                    chain_file: at(files.chain_file),
                    key_file: at(files.key_file),
                    trust_file: at(files.trust_file),
                }),
                expired_members: file.authentication.expired_members,
            },
            cooperative,
            admin: Admin {
                listen: file.admin.listen,
                address: admin_address,
                access: Access {
                    readers: file.admin.readers,
                    administrators: file.admin.administrators,
                },
                tls: TlsFiles {
                    certificate: at(file.admin.tls.certificate_file),
                    key: at(file.admin.tls.key_file),
                    trust: at(file.admin.tls.client_trust_file),
                },
            },
            metrics: file.metrics,
            timing: Timing {
                heartbeat: Duration::from_millis(file.timing.heartbeat_milliseconds),
                election_minimum: Duration::from_millis(file.timing.election_minimum_milliseconds),
                election_maximum: Duration::from_millis(file.timing.election_maximum_milliseconds),
                voter_replacement: Duration::from_secs(file.timing.voter_replacement_seconds),
                connection_lifetime: Duration::from_secs(file.timing.connection_lifetime_seconds),
            },
        })
    }

    /// Whether both agree in everything but what is followed while a key server runs: what [`Self::roster`] and
    /// [`Self::certificate_renew_before_seconds`] give.
    pub fn differs_only_in_what_is_followed(&self, other: &Self) -> bool {
        let mut same = self.clone();
        if let Some(metrics) = &mut same.metrics {
            metrics.certificate_renew_before_seconds = other.certificate_renew_before_seconds();
        }
        same.name = other.name.clone();
        same.priority = other.priority;
        same.cooperative.own_address = other.cooperative.own_address.clone();
        same.cooperative.initial_members = other.cooperative.initial_members.clone();
        same.admin.address = other.admin.address.clone();
        same == *other
    }

    /// [`MetricsConfig::certificate_renew_before_seconds`], also where nothing is published.
    pub fn certificate_renew_before_seconds(&self) -> u64 {
        self.metrics
            .map_or_else(default_certificate_renew_before, |metrics| {
                metrics.certificate_renew_before_seconds
            })
    }

    /// The configured key servers, for people.
    pub fn key_server_names(&self) -> String {
        let members = self.cooperative.initial_members.iter();
        let names: Vec<&str> = members.map(|member| member.name.as_str()).collect();
        names.join(", ")
    }

    /// What the others are told about this key server, and who they are.
    pub fn roster(&self) -> Roster {
        Roster {
            own: KeyServerNode {
                name: self.name.clone(),
                raft_address: self.cooperative.own_address.clone(),
                ike_addresses: self.ike.addresses.clone(),
                admin_address: self.admin.address.clone(),
                priority: self.priority,
                retired: Vec::new(),
            },
            initial_members: self.cooperative.initial_members.clone(),
        }
    }
}

/// The address others use for what listens on `listen`: where that is every address of the host,
/// the host by which the others know this key server.
fn told_address(listen: SocketAddr, own_address: &str) -> String {
    match own_address.rsplit_once(':') {
        Some((host, _)) if listen.ip().is_unspecified() => format!("{host}:{}", listen.port()),
        _ => listen.to_string(),
    }
}

fn read(path: &Path) -> Result<Zeroizing<String>, ConfigError> {
    runtime::text::read(path).map_err(|error| ConfigError::File {
        path: path.to_owned(),
        cause: error.to_string(),
    })
}

fn parse<T: DeserializeOwned>(text: &str, path: &Path) -> Result<T, ConfigError> {
    runtime::yaml::parse(text).map_err(|error| {
        let position = error.position;
        let position = position.map(|(line, column)| format!(":{line}:{column}"));
        ConfigError::Syntax {
            path: path.to_owned(),
            position: position.unwrap_or_default(),
            what: error.to_string(),
        }
    })
}
