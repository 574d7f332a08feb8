//! Loads certificates and keys at startup and reloads them when the files change.

use std::path::PathBuf;
use std::sync::Arc;

use runtime::file_watcher::{PERIOD, Watched};
use runtime::tls::{self, TlsFiles};
use tokio::sync::{mpsc, watch};

use super::ProcessError;
use crate::certificates;
use crate::config::Config;
use crate::ike;
use crate::metrics::{Metrics, UseLabel};

/// The key server's TLS and IKE credentials.
pub(super) struct Credentials {
    pub(super) peer_server: rustls::ServerConfig,
    pub(super) peer_client: rustls::ClientConfig,
    pub(super) admin: rustls::ServerConfig,
    pub(super) ike: ike::Credentials,
}

impl Credentials {
    pub(super) fn load(config: &Config) -> Result<Self, ProcessError> {
        let (peer_server, peer_client) = cooperative(config)?;
        Ok(Self {
            peer_server,
            peer_client,
            admin: admin(config)?,
            ike: ike::credentials(config)?,
        })
    }
}

fn cooperative(
    config: &Config,
) -> Result<(rustls::ServerConfig, rustls::ClientConfig), ProcessError> {
    let field = |source| ProcessError::Tls {
        field: "cooperative.tls",
        source,
    };
    let files = &config.cooperative.tls;
    Ok((
        tls::server(files).map_err(field)?,
        tls::client(files).map_err(field)?,
    ))
}

fn admin(config: &Config) -> Result<rustls::ServerConfig, ProcessError> {
    tls::server(&config.admin.tls).map_err(|source| ProcessError::Tls {
        field: "admin.tls",
        source,
    })
}

/// The certificate expiry and renewal metrics, and the setting that determines the renewal time.
pub(super) struct Dates {
    pub(super) metrics: Metrics,
    /// Current value of [`Config::certificate_renew_before_seconds`].
    pub(super) renew_before: watch::Receiver<u64>,
}

/// A set of credential files that is watched for changes.
struct Source {
    /// Value of the `use` metric label and log field.
    purpose: &'static str,
    certificate: Option<PathBuf>,
    watched: Watched,
    /// Error message of the last reload attempt, if it failed.
    refused: Option<String>,
}

impl Source {
    fn new(purpose: &'static str, certificate: Option<PathBuf>, files: Vec<PathBuf>) -> Self {
        Self {
            purpose,
            certificate,
            watched: Watched::new(files),
            refused: None,
        }
    }

    /// Calls `load` if the files changed or the last attempt failed. Retrying is needed because a
    /// certificate and its key may not be written at the same time.
    fn renew<T>(
        &mut self,
        dates: &Dates,
        load: impl FnOnce() -> Result<T, ProcessError>,
    ) -> Option<T> {
        if !self.watched.changed() && self.refused.is_none() {
            return None;
        }
        match load() {
            Ok(renewed) => {
                self.refused = None;
                self.observe(dates);
                tracing::info!(
                    r#use = self.purpose,
                    "new credentials loaded; new connections use them"
                );
                Some(renewed)
            }
            Err(error) => {
                let words = runtime::causes(&error);
                if self.refused.as_ref() != Some(&words) {
                    tracing::warn!(
                        r#use = self.purpose,
                        error = words,
                        "the changed credentials are invalid; keeping the old ones"
                    );
                }
                self.refused = Some(words);
                None
            }
        }
    }

    fn observe(&self, dates: &Dates) {
        let renew_before = *dates.renew_before.borrow();
        let path = self.certificate.as_ref();
        let own = path.and_then(|path| certificates::dates(path, renew_before));
        let Some(own) = own else { return };
        let metrics = &dates.metrics;
        for (figure, date) in [
            (&metrics.certificate_expiry, own.end),
            (&metrics.certificate_renewal, own.renewal),
        ] {
            let label = UseLabel {
                r#use: self.purpose,
            };
            figure.get_or_create(&label).set(date);
        }
    }
}

/// Watchers for all credential files. Create them before calling [`Credentials::load`].
pub(super) struct Sources {
    cooperative: Source,
    admin: Source,
    ike: Source,
}

impl Sources {
    pub(super) fn of(config: &Config) -> Self {
        let tls = |purpose, files: &TlsFiles| {
            let paths = [&files.certificate, &files.key, &files.trust].map(PathBuf::clone);
            Source::new(purpose, Some(files.certificate.clone()), paths.into())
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
            ike: Source::new("ike", chain, ike),
        }
    }

    /// Updates the expiry and renewal metrics of the certificates in use.
    pub(super) fn observe(&self, dates: &Dates) {
        for source in [&self.cooperative, &self.admin, &self.ike] {
            source.observe(dates);
        }
    }
}

/// Channels that deliver reloaded credentials to the tasks that use them.
pub(super) struct Renewals {
    pub(super) peer_server: watch::Sender<Arc<rustls::ServerConfig>>,
    pub(super) peer_client: watch::Sender<Arc<rustls::ClientConfig>>,
    pub(super) admin: watch::Sender<Arc<rustls::ServerConfig>>,
    pub(super) ike: mpsc::Sender<ike::Credentials>,
}

/// Reloads credentials whenever their files change. If a file is invalid, the previous credentials
/// stay active.
pub(super) async fn renew(
    config: Config,
    mut sources: Sources,
    renewals: Renewals,
    mut dates: Dates,
) {
    loop {
        tokio::time::sleep(PERIOD).await;
        if dates.renew_before.has_changed().unwrap_or(false) {
            dates.renew_before.mark_unchanged();
            sources.observe(&dates);
        }
        if let Some((server, client)) = sources.cooperative.renew(&dates, || cooperative(&config)) {
            renewals.peer_server.send_replace(Arc::new(server));
            renewals.peer_client.send_replace(Arc::new(client));
        }
        if let Some(server) = sources.admin.renew(&dates, || admin(&config)) {
            renewals.admin.send_replace(Arc::new(server));
        }
        let ike = sources.ike.renew(&dates, || Ok(ike::credentials(&config)?));
        if let Some(credentials) = ike
            && renewals.ike.send(credentials).await.is_err()
        {
            return;
        }
    }
}
