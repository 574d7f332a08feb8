//! Certificates and keys from files, at the start and whenever the files change.

use std::path::PathBuf;
use std::sync::Arc;

use runtime::tls::{self, TlsFiles};
use runtime::watched::{PERIOD, Watched};
use tokio::sync::{mpsc, watch};

use super::ProcessError;
use crate::certificates;
use crate::config::Config;
use crate::ike;
use crate::metrics::{Metrics, UseLabel};

/// Everything read from files besides configuration and store.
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

/// What is published about certificates, and what it follows from beside them.
pub(super) struct Dates {
    pub(super) metrics: Metrics,
    /// [`Config::certificate_renew_before_seconds`], as the configuration has it now.
    pub(super) renew_before: watch::Receiver<u64>,
}

/// What a set of files is for, and how to read it again.
struct Source {
    /// Label of the metric, and word of the log.
    purpose: &'static str,
    certificate: Option<PathBuf>,
    watched: Watched,
    /// What was wrong with the files at the last try, if they could not be used.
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

    /// Reads the files with `load` when they changed, or when the last try failed: the files of a
    /// pair may have been written one after the other.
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

/// The files of all credentials, watched. Make it before [`Credentials::load`].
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

    /// Publishes when the certificates in use end, and when they are to be renewed.
    pub(super) fn observe(&self, dates: &Dates) {
        for source in [&self.cooperative, &self.admin, &self.ike] {
            source.observe(dates);
        }
    }
}

/// Where renewed credentials go.
pub(super) struct Renewals {
    pub(super) peer_server: watch::Sender<Arc<rustls::ServerConfig>>,
    pub(super) peer_client: watch::Sender<Arc<rustls::ClientConfig>>,
    pub(super) admin: watch::Sender<Arc<rustls::ServerConfig>>,
    pub(super) ike: mpsc::Sender<ike::Credentials>,
}

/// Reads credentials again whenever their files change; a file that cannot be used changes nothing.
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
