//! Reloads a member's certificates and keys when their files change, so that renewal needs no
//! restart.
//!
//! The current registration stays active, and the next registration uses the new credentials.
//! Changes to the configuration file itself take effect only after a restart.

use std::path::PathBuf;
use std::time::Duration;

use runtime::file_watcher::{FileWatcher, POLL_INTERVAL};
use tokio::sync::mpsc;

use crate::config::{Config, GroupConfig};
use crate::credentials;
use crate::key_server_names::ResolvedNames;
use crate::runner::ConfigUpdate;

const DNS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Watcher for the credential files that a configuration references.
pub struct CredentialWatcher {
    config: Config,
    watched: FileWatcher,
    names: ResolvedNames,
    /// Error from the last reload, if it failed.
    last_error: Option<String>,
}

impl CredentialWatcher {
    /// Starts watching the credential files of `config`. Call this before reading the files, so
    /// that no change is missed.
    pub fn new(config: &Config) -> Self {
        let files = config.groups.iter().flat_map(credential_files);
        let files = files.map(|file| config.resolve_path(file)).collect();
        Self {
            config: config.clone(),
            watched: FileWatcher::new(files),
            names: ResolvedNames::default(),
            last_error: None,
        }
    }

    /// Polls the credential files and resolves the DNS names in `keyServerNames`. Sends changes to
    /// `updates` until the channel closes.
    pub async fn run(mut self, updates: mpsc::Sender<ConfigUpdate>) {
        let [mut poll, mut resolve] =
            [POLL_INTERVAL, DNS_REFRESH_INTERVAL].map(tokio::time::interval);
        loop {
            let update = tokio::select! {
                _ = poll.tick() => {
                    poll.reset();
                    self.reload_if_changed()
                }
                _ = resolve.tick() => {
                    let changed = self.names.refresh(&self.config).await;
                    resolve.reset();
                    changed.then(|| self.reload()).flatten()
                }
            };
            if let Some(update) = update
                && updates.send(update).await.is_err()
            {
                return;
            }
        }
    }

    /// Reloads the credentials if the files changed or the last reload failed. A reload can fail
    /// temporarily because a key and its certificate are written separately.
    pub(crate) fn reload_if_changed(&mut self) -> Option<ConfigUpdate> {
        if !self.watched.check_for_changes() && self.last_error.is_none() {
            return None;
        }
        let update = self.reload()?;
        tracing::info!("new credentials loaded; the next registration uses them");
        Some(update)
    }

    fn reload(&mut self) -> Option<ConfigUpdate> {
        let config = self.names.apply_to(self.config.clone());
        match credentials::load_group_settings(&config) {
            Ok(settings) => {
                self.last_error = None;
                Some(ConfigUpdate { config, settings, recreated_groups: Vec::new() })
            }
            Err(error) => {
                let message = error.to_string();
                if self.last_error.as_ref() != Some(&message) {
                    tracing::warn!(
                        error = message,
                        "the changed credentials are invalid; keeping the old ones"
                    );
                }
                self.last_error = Some(message);
                None
            }
        }
    }
}

/// Returns the paths of a group's credential files.
fn credential_files(group: &GroupConfig) -> Vec<&PathBuf> {
    let authentication = &group.authentication;
    let mut files: Vec<&PathBuf> = authentication.pre_shared_key_file.iter().collect();
    if let Some(certificate) = &authentication.certificate {
        files.extend([&certificate.chain_file, &certificate.key_file, &certificate.trust_file]);
    }
    files
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use gikev2::exchange::authentication::Credentials;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    const CONFIG: &str = r#"
name: edge
interfaces: [eth0]
identity: { type: FQDN, value: edge.wan.member.getvpn }
groups:
- groupID: 7
  keyServers: ["10.99.0.1:848"]
  keyServerIdentities: [ { type: FQDN, value: wan-ks.wan.keyserver.getvpn } ]
  authentication: { certificate: { chainFile: chain.pem, keyFile: member.key, trustFile: trust.pem } }
"#;

    /// Issues a certificate for `key` and atomically replaces `chain.pem`, as a renewal would.
    fn certify(directory: &Path, key: &KeyPair) -> Vec<u8> {
        let parameters = CertificateParams::new(vec!["edge.wan.member.getvpn".to_owned()]);
        let certificate = parameters.expect("a name").self_signed(key).expect("made");
        let new = directory.join("new.pem");
        std::fs::write(&new, certificate.pem()).expect("written");
        std::fs::rename(new, directory.join("chain.pem")).expect("replaced");
        certificate.der().to_vec()
    }

    fn leaf_certificate(update: &ConfigUpdate) -> Vec<u8> {
        match &update.settings[0].credentials {
            Credentials::Certificate(certificate) => certificate.chain[0].clone(),
            Credentials::PreSharedKey(_) => panic!("expected certificate credentials"),
        }
    }

    #[test]
    fn reloads_renewed_certificate_once_and_ignores_invalid_file() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let home = directory.path();
        let key = KeyPair::generate().expect("a key");
        std::fs::write(home.join("member.key"), key.serialize_pem()).expect("written");
        certify(home, &key);
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = ca.self_signed(&key).expect("made");
        std::fs::write(home.join("trust.pem"), ca.pem()).expect("written");
        std::fs::write(home.join("gm.yaml"), CONFIG).expect("written");
        let config = Config::load(&home.join("gm.yaml")).expect("valid");

        let mut watcher = CredentialWatcher::new(&config);
        assert!(watcher.reload_if_changed().is_none(), "nothing changed");
        let second = certify(home, &key);
        let update = watcher.reload_if_changed().expect("new credentials");
        assert_eq!(leaf_certificate(&update), second);
        assert!(watcher.reload_if_changed().is_none(), "already reloaded");

        std::fs::write(home.join("chain.pem"), "half a certif").expect("written");
        assert!(watcher.reload_if_changed().is_none(), "the certificate is truncated");
        let third = certify(home, &key);
        let update = watcher.reload_if_changed().expect("the certificate is valid again");
        assert_eq!(leaf_certificate(&update), third);
    }
}
