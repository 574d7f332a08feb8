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

/// Timeout of one request to the trace collector, including connection setup.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a trace collector's response, in bytes. An OTLP response holds only a rejected
/// span count and an error message.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// Minimum interval between warnings about export failures, since a collector may be down for a
/// long time.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// An OTLP HTTP client that logs when exports start failing and when they recover.
#[derive(Debug, Default)]
pub(super) struct CollectorClient {
    transport: OnceLock<Result<BlockingTransport, String>>,
    /// Time at which an export failure was last logged. A successful export resets it to `None`.
    last_warning: Mutex<Option<Instant>>,
}

/// A blocking HTTP client. It owns a tokio runtime, because the OpenTelemetry exporter runs on a
/// plain thread.
#[derive(Debug)]
struct BlockingTransport {
    executor: Runtime,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
}

#[async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        // Log only the host, because the URL may contain credentials.
        let host = request.uri().host().unwrap_or_default().to_owned();
        let use_tls = request.uri().scheme_str() == Some("https");
        let response = match self.transport.get_or_init(|| BlockingTransport::new(use_tls)) {
            Ok(transport) => transport.send(request),
            Err(error) => Err(error.clone().into()),
        };
        match &response {
            Ok(response) if response.status().is_success() => self.log_export_recovery(&host),
            Ok(response) => self.log_export_failure(
                &host,
                &format!("the collector returned HTTP {}", response.status()),
            ),
            Err(error) => self.log_export_failure(&host, &crate::format_error_chain(&**error)),
        }
        response
    }
}

impl CollectorClient {
    fn log_export_recovery(&self, host: &str) {
        if self.lock_last_warning().take().is_some() {
            tracing::info!(host, "the collector accepts traces again");
        }
    }

    fn log_export_failure(&self, host: &str, error: &str) {
        let now = clock::now();
        let mut last_warning = self.lock_last_warning();
        if last_warning.is_none_or(|last_warning| {
            now.saturating_duration_since(last_warning) >= FAILURE_LOG_INTERVAL
        }) {
            *last_warning = Some(now);
            tracing::warn!(host, error, "the collector does not accept traces; dropping them");
        }
    }

    fn lock_last_warning(&self) -> std::sync::MutexGuard<'_, Option<Instant>> {
        crate::lock(&self.last_warning)
    }
}

impl BlockingTransport {
    fn new(use_tls: bool) -> Result<Self, String> {
        let config = ClientConfig::builder_with_provider(crate::tls::crypto_provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?;
        let config = if use_tls {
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
            // Disable connection pooling. The tokio runtime runs only during requests, so it cannot
            // detect that a pooled connection was closed.
            client: Client::builder(TokioExecutor::new())
                .pool_max_idle_per_host(0)
                .build(connector),
        })
    }

    fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let exchange = async {
            let (head, body) = self.client.request(request.map(Full::new)).await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
            Ok(Response::from_parts(head, body))
        };
        self.executor.block_on(async { tokio::time::timeout(REQUEST_TIMEOUT, exchange).await })?
    }
}
