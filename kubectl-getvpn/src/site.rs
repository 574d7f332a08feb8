//! Manages a site: a set of key servers and gateways that run outside Kubernetes.
//!
//! A site is stored in one directory. The directory contains `site.yaml`, the CAs and the
//! administrator's certificate. Each `hosts/NAME` subdirectory holds the files for one host's
//! `/etc/getvpn`.

mod ca;
mod host_files;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crds::admin::client::Client;
use operator_core::key_server::build::ADMIN_PORT;
use runtime::tls::{self, TlsFiles};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServerClients;
use crate::private_file;

const STATE_FILE: &str = "site.yaml";

/// A deployment of key servers and gateways outside Kubernetes, as stored in `site.yaml`.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub(crate) struct Site {
    #[serde(skip)]
    directory: PathBuf,
    pub(crate) key_servers: Vec<IpAddr>,
    pub(crate) domain: Option<String>,
    /// Certificate path and private key path of a user-provided CA that issues member certificates.
    pub(crate) member_ca: Option<(PathBuf, PathBuf)>,
    /// Each member's FQDN (its IKE identity), keyed by GroupMember name.
    members: BTreeMap<String, String>,
    /// Identities that an administrator has banned from registering (evicted), keyed by group. They
    /// are also stored here in case the key servers lose their state.
    pub(crate) evicted: BTreeMap<String, BTreeSet<String>>,
}

impl Site {
    /// Loads `site.yaml` from `directory`. Returns an empty `Site` if the file does not exist.
    pub(crate) fn load(directory: &Path) -> Result<Self, ClusterError> {
        let path = directory.join(STATE_FILE);
        let site = match read_file_if_exists(&path)? {
            Some(text) => runtime::yaml::parse(&text).map_err(error_with_path(&path))?,
            None => Self::default(),
        };
        Ok(Self {
            directory: directory.to_owned(),
            ..site
        })
    }

    pub(crate) fn save(&self) -> Result<(), ClusterError> {
        write_yaml(&self.directory.join(STATE_FILE), self)
    }

    fn key_server_names_and_ips(&self) -> impl Iterator<Item = (String, IpAddr)> {
        self.key_servers
            .iter()
            .enumerate()
            .map(|(index, address)| (format!("ks-{index}"), *address))
    }

    pub(crate) fn connect(&self) -> Result<KeyServerClients, ClusterError> {
        if self.key_servers.is_empty() {
            return Err(error_with_path(&self.directory)(
                "there is no site here; pass --directory, or run `kubectl-getvpn site init`",
            ));
        }
        let [certificate, key, trust] =
            ["admin.pem", "admin.key", "ca.pem"].map(|name| self.directory.join(name));
        let tls = tls::build_client_config(&TlsFiles {
            certificate,
            key,
            trust,
        });
        let tls = Arc::new(
            tls.map_err(|error| ClusterError::Usage(runtime::format_error_chain(&error)))?,
        );
        let client = |address| {
            Client::new(
                vec![SocketAddr::new(address, ADMIN_PORT).to_string()],
                tls.clone(),
            )
        };
        let clients = self
            .key_server_names_and_ips()
            .map(|(name, address)| (name, client(address)));
        Ok(KeyServerClients::from_clients(
            self.directory.display().to_string(),
            clients,
        ))
    }

    /// Returns the IKE identity (`FQDN:HOST`) of the GroupMember called `name`. Returns `name`
    /// unchanged if there is no such GroupMember.
    pub(crate) fn resolve_member_identity(&self, name: String) -> String {
        self.members
            .get(&name)
            .map_or(name, |host| format!("FQDN:{host}"))
    }
}

fn error_with_path<E: Display>(path: &Path) -> impl Fn(E) -> ClusterError {
    move |error| ClusterError::Usage(format!("{}: {error}", path.display()))
}

fn read_file_if_exists(path: &Path) -> Result<Option<Zeroizing<String>>, ClusterError> {
    match runtime::text::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read
            .map(Some)
            .map_err(ClusterError::wrap_io_error("read", path)),
    }
}

/// Writes a file that only its owner can read. Creates any missing parent directories.
fn write_private_file(path: &Path, text: &str) -> Result<(), ClusterError> {
    let missing = path
        .ancestors()
        .skip(1)
        .take_while(|it| *it != Path::new("") && !it.exists());
    let created = Vec::from_iter(missing)
        .into_iter()
        .rev()
        .try_for_each(private_file::create_directory);
    created
        .and_then(|()| private_file::replace_file(path, text.as_bytes()))
        .map_err(ClusterError::wrap_io_error("write", path))
}

fn write_yaml(path: &Path, value: &impl Serialize) -> Result<(), ClusterError> {
    write_private_file(
        path,
        &serde_saphyr::to_string(value).map_err(error_with_path(path))?,
    )
}
