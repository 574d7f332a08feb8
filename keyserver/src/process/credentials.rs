//! Loads certificates and keys at startup and reloads them when the files change.

use std::path::PathBuf;
use std::sync::Arc;

use runtime::file_watcher::{FileWatcher, POLL_INTERVAL};
use runtime::tls::{self, TlsFiles};
use tokio::sync::{mpsc, watch};

use super::ProcessError;
use crate::certificates;
use crate::config::Config;
use crate::ike;
use crate::metrics::{CertificateLabel, Metrics};

/// The key server's TLS and IKE credentials.
pub(super) struct Credentials {
    pub(super) peer_server: rustls::ServerConfig,
    pub(super) peer_client: rustls::ClientConfig,
    pub(super) admin: rustls::ServerConfig,
    pub(super) ike: ike::Credentials,
}

impl Credentials {
    pub(super) fn load(config: &Config) -> Result<Self, ProcessError> {
        let (peer_server, peer_client) = load_peer_tls(config)?;
        Ok(Self {
            peer_server,
            peer_client,
            admin: load_admin_tls(config)?,
            ike: ike::load_credentials(config)?,
        })
    }
}

fn load_peer_tls(
    config: &Config,
) -> Result<(rustls::ServerConfig, rustls::ClientConfig), ProcessError> {
    let to_error = |source| ProcessError::Tls { field: "cooperative.tls", source };
    let files = &config.cooperative.tls;
    Ok((
        tls::build_server_config(files).map_err(to_error)?,
        tls::build_client_config(files).map_err(to_error)?,
    ))
}

fn load_admin_tls(config: &Config) -> Result<rustls::ServerConfig, ProcessError> {
    tls::build_server_config(&config.admin.tls)
        .map_err(|source| ProcessError::Tls { field: "admin.tls", source })
}

/// Context for exporting certificate expiry and renewal times as Prometheus metrics.
pub(super) struct CertificateMetrics {
    pub(super) metrics: Metrics,
    /// Current value of [`Config::certificate_renew_before_seconds`].
    pub(super) renew_before: watch::Receiver<u64>,
}

/// A set of credential files that is watched for changes.
struct CredentialWatcher {
    /// What the credentials are for: `cooperative` (Raft), `admin` or `ike`. This is the value of
    /// the `use` label in metrics and logs.
    purpose: &'static str,
    certificate: Option<PathBuf>,
    watched: FileWatcher,
    /// Error message of the last reload attempt, if it failed.
    last_error: Option<String>,
}

impl CredentialWatcher {
    fn new(purpose: &'static str, certificate: Option<PathBuf>, files: Vec<PathBuf>) -> Self {
        Self { purpose, certificate, watched: FileWatcher::new(files), last_error: None }
    }

    /// Reloads the credentials if their files changed. Also retries a failed reload, because the
    /// certificate and key files can be updated at different times.
    fn reload_if_changed<T>(
        &mut self,
        certificate_metrics: &CertificateMetrics,
        load: impl FnOnce() -> Result<T, ProcessError>,
    ) -> Option<T> {
        if !self.watched.check_for_changes() && self.last_error.is_none() {
            return None;
        }
        // Use `block_in_place`, so that parsing a large file does not delay Raft heartbeats.
        match tokio::task::block_in_place(load) {
            Ok(reloaded) => {
                self.last_error = None;
                self.update_metrics(certificate_metrics);
                tracing::info!(
                    r#use = self.purpose,
                    "new credentials loaded; new connections use them"
                );
                Some(reloaded)
            }
            Err(error) => {
                let message = runtime::format_error_chain(&error);
                if self.last_error.as_ref() != Some(&message) {
                    tracing::warn!(
                        r#use = self.purpose,
                        error = message,
                        "the changed credentials are invalid; keeping the old ones"
                    );
                }
                self.last_error = Some(message);
                None
            }
        }
    }

    fn update_metrics(&self, certificate_metrics: &CertificateMetrics) {
        let renew_before = *certificate_metrics.renew_before.borrow();
        let path = self.certificate.as_ref();
        let times = path.and_then(|path| certificates::read_certificate_dates(path, renew_before));
        let Some(times) = times else { return };
        let metrics = &certificate_metrics.metrics;
        for (family, date) in [
            (&metrics.certificate_expiry, times.expiry),
            (&metrics.certificate_renewal, times.renewal),
        ] {
            let label = CertificateLabel { r#use: self.purpose };
            family.get_or_create(&label).set(date);
        }
    }
}

/// Watchers for all credential files. Create the watchers before calling [`Credentials::load`].
pub(super) struct CredentialWatchers {
    cooperative: CredentialWatcher,
    admin: CredentialWatcher,
    ike: CredentialWatcher,
}

impl CredentialWatchers {
    pub(super) fn new(config: &Config) -> Self {
        let tls = |purpose, files: &TlsFiles| {
            let paths = [&files.certificate, &files.key, &files.trust].map(PathBuf::clone);
            CredentialWatcher::new(purpose, Some(files.certificate.clone()), paths.into())
        };
        let authentication = &config.authentication;
        let mut ike = Vec::from_iter(authentication.pre_shared_keys_file.clone());
        let certificate = authentication.certificate.clone();
        let chain = certificate.as_ref().map(|files| files.chain_file.clone());
        if let Some(files) = certificate {
            ike.extend([files.chain_file, files.key_file, files.trust_file]);
        }
        Self {
            cooperative: tls("cooperative", &config.cooperative.tls),
            admin: tls("admin", &config.admin.tls),
            ike: CredentialWatcher::new("ike", chain, ike),
        }
    }

    /// Updates the expiry and renewal metrics of the certificates in use.
    pub(super) fn update_metrics(&self, certificate_metrics: &CertificateMetrics) {
        for source in [&self.cooperative, &self.admin, &self.ike] {
            source.update_metrics(certificate_metrics);
        }
    }
}

/// Channels that deliver reloaded credentials to the tasks that use them.
pub(super) struct CredentialSenders {
    pub(super) peer_server: watch::Sender<Arc<rustls::ServerConfig>>,
    pub(super) peer_client: watch::Sender<Arc<rustls::ClientConfig>>,
    pub(super) admin: watch::Sender<Arc<rustls::ServerConfig>>,
    pub(super) ike: mpsc::Sender<ike::Credentials>,
}

/// Reloads credentials whenever their files change. If a file is invalid, the previous credentials
/// stay active.
pub(super) async fn watch_credential_files(
    config: Config,
    mut sources: CredentialWatchers,
    senders: CredentialSenders,
    mut certificate_metrics: CertificateMetrics,
) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if certificate_metrics.renew_before.has_changed().unwrap_or(false) {
            certificate_metrics.renew_before.mark_unchanged();
            sources.update_metrics(&certificate_metrics);
        }
        if let Some((server, client)) =
            sources.cooperative.reload_if_changed(&certificate_metrics, || load_peer_tls(&config))
        {
            senders.peer_server.send_replace(Arc::new(server));
            senders.peer_client.send_replace(Arc::new(client));
        }
        if let Some(server) =
            sources.admin.reload_if_changed(&certificate_metrics, || load_admin_tls(&config))
        {
            senders.admin.send_replace(Arc::new(server));
        }
        let ike = sources
            .ike
            .reload_if_changed(&certificate_metrics, || Ok(ike::load_credentials(&config)?));
        if let Some(credentials) = ike
            && senders.ike.send(credentials).await.is_err()
        {
            return;
        }
    }
}
