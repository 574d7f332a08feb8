//! Manages a site: a set of key servers and gateways that run outside Kubernetes.
//!
//! A site is stored in one directory. The directory contains `site.yaml`, `records.yaml`, the CAs
//! and the administrator's certificate. Each `hosts/NAME` subdirectory holds the files for one
//! host's `/etc/getvpn`.

mod ca;
mod credentials;
mod files;
mod gateways;
mod key_servers;
pub(crate) mod policy_diff;
mod pre_shared_keys;
#[cfg(test)]
mod tests;
mod trust;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use crds::admin::client::Client;
use operator_core::key_server::build::ADMIN_PORT;
use runtime::tls::{self, TlsFiles};
use rustls::{ClientConfig, ClientConnection};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sites::ca::Certificate;

use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServerClients;
pub(crate) use ca::format_date;
pub(crate) use credentials::Written;
use files::{Files, error_with_path, read_yaml};
pub(crate) use gateways::describe_ignored_fields;

const STATE_FILE: &str = "site.yaml";
const RECORDS_FILE: &str = "records.yaml";
/// Version of the directory's format. A directory without `records.yaml` has version 0.
const FORMAT: u64 = 1;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// A deployment of key servers and gateways outside Kubernetes, as stored in `site.yaml`.
///
/// Releases that know only version 0 refuse the optional fields, and so cannot undo what they record.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct Site {
    #[serde(skip)]
    directory: PathBuf,
    #[serde(skip)]
    pub(crate) records: Records,
    key_servers: Vec<IpAddr>,
    /// The `N` of each key server `ks-N` whose position in `key_servers` is another.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    key_server_numbers: BTreeMap<IpAddr, usize>,
    pub(crate) domain: Option<String>,
    /// Certificate path and private key path of a user-provided CA that issues member certificates.
    pub(crate) member_ca: Option<(PathBuf, PathBuf)>,
    /// Each member's FQDN (its IKE identity), keyed by GroupMember name.
    members: BTreeMap<String, String>,
    /// Identities that an administrator has banned from registering (evicted), keyed by group. They
    /// are also stored here in case the key servers lose their state.
    pub(crate) evicted: BTreeMap<String, BTreeSet<String>>,
    /// The identities whose credentials were revoked at some time.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    revoked: BTreeSet<String>,
}

/// What earlier commands did, as stored in `records.yaml`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct Records {
    format: u64,
    /// Number of key server names that were ever given out.
    key_server_count: usize,
    /// The file that each SecurityAssociation was applied from, by group.
    pub(crate) sources: BTreeMap<String, BTreeMap<String, PathBuf>>,
    /// The serial number and Unix expiry time of each host's valid certificates.
    issued: BTreeMap<String, BTreeMap<String, i64>>,
    /// The Unix time until which a host may have valid certificates that `issued` lacks.
    unrecorded_until: BTreeMap<String, i64>,
    /// The fingerprints of the CAs that were last copied from the file of the members' CA.
    trusted: BTreeSet<String>,
}

/// The TLS certificate that a running key server presents.
pub(crate) struct InstalledCertificate {
    /// Whether the directory has the same one. Every change to a key server's files renews it.
    pub(crate) is_current: bool,
    pub(crate) expiry: i64,
}

impl Site {
    /// Returns an empty `Site` if `directory` has none.
    pub(crate) fn load(directory: &Path) -> Result<Self, ClusterError> {
        let path = directory.join(RECORDS_FILE);
        let format = read_yaml::<Value>(&path)?.and_then(|it| it["format"].as_u64());
        if let Some(format) = format.filter(|it| *it > FORMAT) {
            return Err(error_with_path(&path)(format!(
                "the site has format {format}, and this release reads up to {FORMAT}; upgrade kubectl-getvpn"
            )));
        }
        let mut site: Self = read_yaml(&directory.join(STATE_FILE))?.unwrap_or_default();
        site.directory = directory.to_owned();
        site.records = Records { format: FORMAT, ..read_yaml(&path)?.unwrap_or_default() };
        let next = site.numbered_key_servers().map(|it| it.0 + 1).max().unwrap_or(0);
        site.records.key_server_count = site.records.key_server_count.max(next);
        Ok(site)
    }

    pub(crate) fn save(&self) -> Result<(), ClusterError> {
        let mut files = Files::default();
        files.put_yaml(self.directory.join(RECORDS_FILE), &self.records)?;
        files.put_yaml(self.directory.join(STATE_FILE), self)?;
        files.write()
    }

    fn host_directory(&self, name: &str) -> PathBuf {
        self.directory.join("hosts").join(name)
    }

    fn numbered_key_servers(&self) -> impl Iterator<Item = (usize, IpAddr)> {
        let listed = self.key_servers.iter().enumerate();
        listed.map(|(position, address)| {
            (*self.key_server_numbers.get(address).unwrap_or(&position), *address)
        })
    }

    fn key_server_names_and_ips(&self) -> impl Iterator<Item = (String, IpAddr)> {
        self.numbered_key_servers().map(|(number, address)| (format!("ks-{number}"), address))
    }

    fn host_names(&self) -> impl Iterator<Item = String> {
        self.key_server_names_and_ips().map(|it| it.0).chain(self.members.keys().cloned())
    }

    pub(crate) fn key_server_directories(&self) -> impl Iterator<Item = PathBuf> {
        self.key_server_names_and_ips().map(|it| self.host_directory(&it.0))
    }

    fn build_tls_config(&self) -> Result<Arc<ClientConfig>, ClusterError> {
        if self.key_servers.is_empty() {
            return Err(error_with_path(&self.directory)(
                "there is no site here; pass --directory, or run `kubectl-getvpn site init`",
            ));
        }
        let [certificate, key, trust] =
            ["admin.pem", "admin.key", "ca.pem"].map(|name| self.directory.join(name));
        let tls = tls::build_client_config(&TlsFiles { certificate, key, trust });
        tls.map(Arc::new).map_err(|error| ClusterError::Usage(runtime::format_error_chain(&error)))
    }

    /// Returns the certificate of each key server, or `None` if it does not respond. Blocks.
    pub(crate) fn fetch_installed_certificates(
        &self,
    ) -> Result<BTreeMap<String, Option<InstalledCertificate>>, ClusterError> {
        let tls = self.build_tls_config()?;
        let fetch = |name: &str, address: IpAddr| {
            let mut socket =
                TcpStream::connect_timeout(&(address, ADMIN_PORT).into(), HANDSHAKE_TIMEOUT)
                    .ok()?;
            socket.set_read_timeout(Some(HANDSHAKE_TIMEOUT)).ok()?;
            let mut connection = ClientConnection::new(tls.clone(), address.into()).ok()?;
            connection.complete_io(&mut socket).ok()?;
            let installed = Certificate::parse(connection.peer_certificates()?.first()?).ok()?;
            let current =
                Certificate::read(&self.host_directory(name).join("tls.pem")).ok().flatten();
            Some(InstalledCertificate {
                is_current: current.is_some_and(|it| it.der == installed.der),
                expiry: installed.expiry,
            })
        };
        Ok(self
            .key_server_names_and_ips()
            .map(|(name, address)| (name.clone(), fetch(&name, address)))
            .collect())
    }

    pub(crate) fn connect(&self) -> Result<KeyServerClients, ClusterError> {
        let tls = self.build_tls_config()?;
        let client = |address| {
            Client::new(vec![SocketAddr::new(address, ADMIN_PORT).to_string()], tls.clone())
        };
        let clients =
            self.key_server_names_and_ips().map(|(name, address)| (name, client(address)));
        Ok(KeyServerClients::from_clients(self.directory.display().to_string(), clients))
    }

    /// Returns the IKE identity (`FQDN:HOST`) of the GroupMember called `name`. Returns `name`
    /// unchanged if there is no such GroupMember.
    pub(crate) fn resolve_member_identity(&self, name: String) -> String {
        self.members.get(&name).map_or(name, |host| format!("FQDN:{host}"))
    }
}
