//! Detects whether the agent is stopping because getvpn was uninstalled, rather than upgraded.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use crds::node_member::SERVICE_ACCOUNT;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Bytes;
use hyper_util::rt::TokioIo;
use runtime::{log_event, tls};
use rustls::ClientConfig;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use zeroize::Zeroizing;

use super::error::NodeError;
use crate::messages;

/// Directory with the pod's credentials for the API server.
const SERVICE_ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Total time for retrying the lookup of the node agent's DaemonSet. During an uninstall, lookups
/// can fail temporarily, because objects are deleted one by one.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for each step of an API server query: TCP connect, TLS handshake and HTTP request.
const IO_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// The state of the agents' DaemonSet according to the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DaemonSetState {
    Present,
    Deleted,
    /// The API server rejected the service account token. Either an uninstall deleted the service
    /// account, or only this pod was deleted and will be replaced. The response is the same in both
    /// cases.
    Unauthorized,
    /// The response does not show whether the DaemonSet exists. A retry may succeed.
    Inconclusive,
}

#[derive(Deserialize)]
struct PartialDaemonSet {
    metadata: DaemonSetMetadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DaemonSetMetadata {
    deletion_timestamp: Option<String>,
}

/// Error querying the Kubernetes API server.
#[derive(Debug, thiserror::Error)]
enum ApiQueryError {
    #[error("environment variable {0} is unset or invalid")]
    Environment(&'static str),
    #[error(transparent)]
    Credentials(#[from] NodeError),
    #[error(transparent)]
    CaBundle(#[from] tls::TlsError),
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("cannot build the API server request: {0}")]
    Request(#[from] http::Error),
    #[error("the API server request timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
}

/// Returns whether getvpn was uninstalled: the node agent's DaemonSet is deleted, and no
/// replacement agent has taken over.
///
/// Returns `false` when in doubt. A false positive would remove the CNI plugin, and new pods would
/// start without a member.
pub(super) fn is_uninstalled(is_replaced: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    detect_uninstall_with_retries(deadline, is_replaced, || {
        crate::build_runtime()?.block_on(query_daemon_set())
    })
}

fn detect_uninstall_with_retries(
    deadline: Instant,
    is_replaced: impl Fn() -> bool,
    query: impl Fn() -> Result<DaemonSetState, ApiQueryError>,
) -> bool {
    while !is_replaced() {
        match query() {
            Ok(DaemonSetState::Present) => return false,
            Ok(DaemonSetState::Deleted) => return !is_replaced(),
            Ok(_) if Instant::now() < deadline => std::thread::sleep(RETRY_INTERVAL),
            Ok(state) => return state == DaemonSetState::Unauthorized && !is_replaced(),
            Err(error) => {
                log_event!(&messages::NODE_UNINSTALL_CHECK_FAILED, %error);
                return false;
            }
        }
    }
    false
}

async fn query_daemon_set() -> Result<DaemonSetState, ApiQueryError> {
    let host: IpAddr = parse_env_var("KUBERNETES_SERVICE_HOST")?;
    let address = SocketAddr::new(host, parse_env_var("KUBERNETES_SERVICE_PORT")?);
    let read = |name| {
        let path = Path::new(SERVICE_ACCOUNT_DIRECTORY).join(name);
        fs::read_to_string(&path).map_err(NodeError::with_path(&path))
    };
    let request = build_request(
        address,
        &read("namespace")?,
        &Zeroizing::new(read("token")?),
    )?;
    let config = ClientConfig::builder_with_provider(tls::crypto_provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(tls::load_root_store(
            &Path::new(SERVICE_ACCOUNT_DIRECTORY).join("ca.crt"),
        )?)
        .with_no_client_auth();
    let connector = TlsConnector::from(Arc::new(config));
    let stream = timeout(IO_TIMEOUT, TcpStream::connect(address)).await??;
    let stream = timeout(IO_TIMEOUT, connector.connect(host.into(), stream)).await??;
    let state = timeout(IO_TIMEOUT, send_daemon_set_request(stream, request)).await?;
    Ok(state.unwrap_or_else(|error| {
        tracing::debug!(%error, "invalid or truncated response from the API server");
        DaemonSetState::Inconclusive
    }))
}

fn parse_env_var<T: FromStr>(name: &'static str) -> Result<T, ApiQueryError> {
    let value = std::env::var(name).unwrap_or_default();
    value.parse().map_err(|_| ApiQueryError::Environment(name))
}

fn build_request(
    address: SocketAddr,
    namespace: &str,
    token: &str,
) -> http::Result<Request<Empty<Bytes>>> {
    let bearer = Zeroizing::new(format!("Bearer {}", token.trim()));
    let mut authorization = HeaderValue::from_str(&bearer)?;
    authorization.set_sensitive(true);
    // Look up the DaemonSet by the service account's name, because the two names are the same.
    Request::get(format!(
        "/apis/apps/v1/namespaces/{namespace}/daemonsets/{SERVICE_ACCOUNT}"
    ))
    .header(header::HOST, address.to_string())
    .header(header::AUTHORIZATION, authorization)
    .header(header::ACCEPT, "application/json")
    .body(Empty::new())
}

/// Sends `request` to the API server and derives the DaemonSet's state from the response.
async fn send_daemon_set_request(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Empty<Bytes>>,
) -> io::Result<DaemonSetState> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(io::Error::other)?;
    // Drive the connection in the background and ignore its result. Any error also surfaces when
    // reading the response.
    tokio::spawn(connection);
    let response = sender
        .send_request(request)
        .await
        .map_err(io::Error::other)?;
    Ok(match response.status() {
        StatusCode::NOT_FOUND => DaemonSetState::Deleted,
        StatusCode::UNAUTHORIZED => DaemonSetState::Unauthorized,
        StatusCode::OK => {
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES);
            let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
            let PartialDaemonSet { metadata } = serde_json::from_slice(&body)?;
            match metadata.deletion_timestamp {
                Some(_) => DaemonSetState::Deleted,
                None => DaemonSetState::Present,
            }
        }
        // Treat any other status as inconclusive. An uninstall can cause a 403, because it deletes
        // the RBAC role before the service account.
        _ => DaemonSetState::Inconclusive,
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::DaemonSetState::{Deleted, Inconclusive, Present, Unauthorized};
    use super::*;

    /// Classifies a chunked response from an in-memory server.
    async fn classify(status: u16, body: &str) -> Option<DaemonSetState> {
        let (client, mut server) = tokio::io::duplex(4096);
        let serve = async {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(server.read_u8().await.expect("a request").into());
            }
            assert!(
                head.starts_with("GET /apis/apps/v1/namespaces/ns/daemonsets/getvpn-node-agent ")
            );
            assert!(head.contains("host: [fd00::1]:443\r\nauthorization: Bearer t\r\n"));
            let response = format!(
                "HTTP/1.1 {status} x\r\ntransfer-encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n",
                body.len()
            );
            server
                .write_all(response.as_bytes())
                .await
                .expect("written");
        };
        let address = "[fd00::1]:443".parse().expect("an address");
        let request = build_request(address, "ns", "t\n").expect("a request");
        tokio::join!(send_daemon_set_request(client, request), serve)
            .0
            .ok()
    }

    #[tokio::test]
    async fn responses_are_classified_by_status_and_deletion_timestamp() {
        let terminating = r#"{"metadata":{"deletionTimestamp":"2030-01-01T00:00:00Z"}}"#;
        for (status, body, expected) in [
            (200, r#"{"metadata":{"name":"a"}}"#, Some(Present)),
            (200, terminating, Some(Deleted)),
            (200, "<html>", None),
            (401, "{}", Some(Unauthorized)),
            (403, "{}", Some(Inconclusive)),
            (404, "{}", Some(Deleted)),
            (503, "{}", Some(Inconclusive)),
        ] {
            assert_eq!(classify(status, body).await, expected, "{status} {body}");
        }
    }

    #[test]
    fn the_plugin_stays_when_in_doubt_or_when_another_agent_starts() {
        let now = Instant::now();
        for (state, expected) in [
            (Present, false),
            (Deleted, true),
            (Unauthorized, true),
            (Inconclusive, false),
        ] {
            assert_eq!(
                detect_uninstall_with_retries(now, || false, || Ok(state)),
                expected
            );
            // The next agent starts during the query.
            let is_replaced = Cell::new(false);
            assert!(!detect_uninstall_with_retries(
                now,
                || is_replaced.replace(true),
                || Ok(state)
            ));
        }
        assert!(!detect_uninstall_with_retries(
            now,
            || false,
            || Err(ApiQueryError::Environment("A"))
        ));
    }
}
