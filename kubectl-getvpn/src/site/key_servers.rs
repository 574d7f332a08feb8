//! The names and the configuration of a site's key servers.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use crds::identity::CertificateFiles;
use crds::key_server_config::{self as config, KeyServerConfig};
use crds::member_config::IdentityConfig;
use crds::pod::{CHAIN_FILE, GROUP_TRUST_FILE, KEY_FILE};
use operator_core::key_server::build::RAFT_PORT;
use operator_core::pods::member_configuration;
use sites::key_server_config;

use super::Site;
use super::files::read_yaml;
use crate::cluster::error::ClusterError;

pub(super) const KEY_SERVER_FILE: &str = "keyserver.yaml";

impl Site {
    /// Sets the addresses, or keeps them if `addresses` is empty. Returns the names of the key
    /// servers that are no longer listed.
    ///
    /// A known address keeps its name. An address that is edited in place is a key server that has
    /// moved. Any other gets a name that was never used.
    pub(crate) fn set_key_servers(
        &mut self,
        mut addresses: Vec<IpAddr>,
    ) -> Result<Vec<String>, ClusterError> {
        if addresses.is_empty() {
            addresses.clone_from(&self.key_servers);
        }
        let valid: BTreeSet<_> =
            addresses.iter().filter(|it| !it.is_unspecified() && !it.is_multicast()).collect();
        if !(1..=8).contains(&valid.len()) || valid.len() != addresses.len() {
            return Err(ClusterError::Usage(
                "--key-servers must list 1 to 8 different unicast addresses".to_owned(),
            ));
        }
        let old: Vec<_> = self.numbered_key_servers().collect();
        self.key_server_numbers.clear();
        for (position, address) in addresses.iter().enumerate() {
            let moved = old
                .get(position)
                .filter(|it| old.len() == addresses.len() && !valid.contains(&it.1));
            let count = &mut self.records.key_server_count;
            let number = old.iter().find(|it| it.1 == *address).or(moved).map_or(*count, |it| it.0);
            *count = (*count).max(number + 1);
            self.key_server_numbers.extend((number != position).then_some((*address, number)));
        }
        self.key_servers = addresses;
        let dropped = old.iter().filter(|old| self.numbered_key_servers().all(|it| it.0 != old.0));
        Ok(dropped.map(|it| format!("ks-{}", it.0)).collect())
    }

    /// Returns whether `name` is a key server, or was one and still has its files.
    pub(crate) fn is_key_server(&self, name: &str) -> bool {
        name.strip_prefix("ks-").is_some_and(|it| it.parse::<usize>().is_ok())
            && self.host_directory(name).join(KEY_SERVER_FILE).exists()
    }

    pub(super) fn forget_key_server(&mut self, name: &str) -> Result<(), ClusterError> {
        match self
            .key_server_names_and_ips()
            .filter(|it| it.0 != name)
            .map(|it| it.1)
            .collect::<Vec<_>>()
        {
            others if others.is_empty() => Err(ClusterError::Usage(format!(
                "{name} is the only key server; add another one first"
            ))),
            others => self.set_key_servers(others).map(drop),
        }
    }

    /// Returns the directory from which a new key server gets the user's edits.
    pub(super) fn model_key_server_directory(&self) -> PathBuf {
        self.key_server_directories()
            .find(|it| it.exists())
            .unwrap_or_else(|| self.host_directory("ks-0"))
    }

    /// Builds `keyserver.yaml`. The fields that do not follow from the site come from `model`.
    pub(super) fn build_key_server_config(
        &self,
        name: String,
        address: IpAddr,
        model: &Path,
    ) -> Result<KeyServerConfig, ClusterError> {
        let mut config = self.build_default_config(name, address);
        if let Some(old) = read_yaml::<KeyServerConfig>(&model.join(KEY_SERVER_FILE))? {
            if old.name == config.name {
                (config.metrics, config.priority, config.admin.address) =
                    (old.metrics, old.priority, old.admin.address);
                config.admin.tls.client_trust_file = old.admin.tls.client_trust_file;
            }
            (config.data_directory, config.timing) = (old.data_directory, old.timing);
            (config.admin.readers, config.admin.administrators) =
                (old.admin.readers, old.admin.administrators);
            config.authentication.expired_members = old.authentication.expired_members;
        }
        Ok(config)
    }

    fn build_default_config(&self, name: String, address: IpAddr) -> KeyServerConfig {
        let peers = self.key_server_names_and_ips().zip((1..=100).rev().step_by(5)).map(
            |((name, address), priority)| config::MemberConfig {
                name,
                address: Some(SocketAddr::new(address, RAFT_PORT).to_string()),
                priority,
            },
        );
        let mut config =
            key_server_config::build(name, address, key_server_identity().value, peers.collect());
        config.authentication.pre_shared_keys_file = Some("psk.yaml".into());
        config.authentication.certificate = Some(ike_certificate_paths());
        config
    }
}

pub(super) fn key_server_identity() -> IdentityConfig {
    member_configuration::key_server_identity("site", "default")
}

pub(super) fn ike_certificate_paths() -> CertificateFiles {
    CertificateFiles {
        chain_file: CHAIN_FILE.into(),
        key_file: KEY_FILE.into(),
        trust_file: GROUP_TRUST_FILE.into(),
    }
}
