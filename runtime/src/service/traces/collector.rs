//! A blocking HTTP client for the trace collector, which sends one request at a time from the
//! exporter thread.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{ConfigBuilderExt, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::{Builder, Runtime};

use crate::clock;

/// Total timeout for connecting and receiving the response.
const ANSWER: Duration = Duration::from_secs(5);
/// Maximum response size in bytes. A response contains at most the number of rejected spans and a
/// reason.
const LARGEST: usize = 64 << 10;
/// Minimum interval between warnings about export failures, since a collector may be down for a
/// long time.
const TELL_EVERY: Duration = Duration::from_secs(600);

/// An OTLP HTTP client that logs when exports start failing and when they recover.
#[derive(Debug, Default)]
pub(super) struct Collector {
    line: OnceLock<Result<Line, String>>,
    /// Time of the last warning about a failed export; `None` while exports succeed.
    told: Mutex<Option<Instant>>,
}

/// An HTTP client with its own tokio runtime, because the exporter thread has none.
#[derive(Debug)]
struct Line {
    executor: Runtime,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
}

#[async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        // Log only the host, because the URL may contain credentials.
        let host = request.uri().host().unwrap_or_default().to_owned();
        let secure = request.uri().scheme_str() == Some("https");
        let answer = match self.line.get_or_init(|| Line::new(secure)) {
            Ok(line) => line.send(request),
            Err(error) => Err(error.clone().into()),
        };
        match &answer {
            Ok(answer) if answer.status().is_success() => self.taken(&host),
            Ok(answer) => self.refused(
                &host,
                &format!("the collector returned HTTP {}", answer.status()),
            ),
            Err(error) => self.refused(&host, &crate::causes(&**error)),
        }
        answer
    }
}

impl Collector {
    fn taken(&self, host: &str) {
        if self.told().take().is_some() {
            tracing::info!(host, "the collector accepts traces again");
        }
    }

    fn refused(&self, host: &str, error: &str) {
        let now = clock::now();
        let mut told = self.told();
        if told.is_none_or(|told| now.saturating_duration_since(told) >= TELL_EVERY) {
            *told = Some(now);
            tracing::warn!(
                host,
                error,
                "the collector does not accept traces; dropping them"
            );
        }
    }

    fn told(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        crate::lock(&self.told)
    }
}

impl Line {
    fn new(secure: bool) -> Result<Self, String> {
        let config = ClientConfig::builder_with_provider(crate::tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let config = if secure {
            config
                .with_native_roots()
                .map_err(|error| format!("cannot load the system's CA certificates: {error}"))?
        } else {
            config.with_root_certificates(Arc::new(RootCertStore::empty()))
        };
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(config.with_no_client_auth())
            .https_or_http()
            .enable_http1()
            .build();
        Ok(Self {
            executor: Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|error| error.to_string())?,
            // Disable connection pooling. The runtime is idle between requests and would not notice
            // a closed connection.
            client: Client::builder(TokioExecutor::new())
                .pool_max_idle_per_host(0)
                .build(connector),
        })
    }

    fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let exchange = async {
            let (head, body) = self
                .client
                .request(request.map(Full::new))
                .await?
                .into_parts();
            let body = Limited::new(body, LARGEST).collect().await?.to_bytes();
            Ok(Response::from_parts(head, body))
        };
        self.executor
            .block_on(async { tokio::time::timeout(ANSWER, exchange).await })?
    }
}
