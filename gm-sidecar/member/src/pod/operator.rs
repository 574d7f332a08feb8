//! Client for the operator's enrolment endpoint.

use std::error::Error;
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crds::enrolment::{ENFORCES_NETWORK_POLICIES, NEXT_HOPS, RejectionBody};
use crds::feed;
use crds::node_member::{FOR_POD, POD_ADDRESSES, PodName};
use crds::pod as pod_layout;
use gm_firewall::rules::firewall::OPERATOR_SOURCE_PORTS;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use runtime::happy_eyeballs::connect_any_with;
use runtime::{lock, pem};
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsConnector;

use super::bearer_token::BearerToken;
use super::trust::OperatorTrust;
use crate::agent_channel::{self, Call, OperatorRequest};
use crate::kernel::network;

/// Timeout for the TCP connection and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The Service also leads to replicas that start, stop or are on a dead node. Each attempt may
/// reach another one.
const CONNECT_ATTEMPTS: usize = 5;
/// Timeout for the operator's response. For a long poll, the poll duration is added.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Idle time before TCP keepalive probes start. The probes detect a dead operator node during long
/// polls, which can last minutes.
const TCP_KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(30);
/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 4 << 20;
/// Maximum number of attempts to connect to the operator's leader replica.
const MAX_LEADER_CONNECT_ATTEMPTS: usize = 12;

/// Client for the enrolment endpoint. Rereads its files for every request, because the kubelet
/// rotates the token and the operator rotates its CA.
#[derive(Clone)]
pub struct OperatorClient {
    directory: PathBuf,
    token: Arc<BearerToken>,
    mark: u32,
    trust: Arc<Mutex<OperatorTrust>>,
    /// Endpoint address of the last connection attempt.
    address: watch::Sender<Option<SocketAddr>>,
    /// Selects one of a host's several addresses of the operator.
    failovers: Arc<AtomicUsize>,
}

/// Error from a request to the operator.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
pub enum OperatorError {
    /// The request failed without a valid response. A retry may succeed.
    #[error("request to the operator failed: {0}")]
    Unreachable(String),
    /// The operator returned 503 Service Unavailable with this message.
    #[error("{0}")]
    NotReady(String),
    #[error("the operator rejected the request: {reason}: {message}")]
    Rejected { reason: String, message: String },
}

fn to_request_error(cause: impl ToString) -> OperatorError {
    OperatorError::Unreachable(cause.to_string())
}

impl OperatorClient {
    pub(crate) fn new(directory: &Path, mark: u32, trust: OperatorTrust) -> Self {
        Self {
            directory: directory.to_owned(),
            token: Arc::new(BearerToken::new(directory)),
            mark,
            trust: Arc::new(Mutex::new(trust)),
            address: watch::Sender::default(),
            failovers: Arc::default(),
        }
    }

    /// Creates the client that the node agent uses to reach the operator. The client reads the CA
    /// bundle and server name from `directory`. It does not pin CA fingerprints.
    pub fn for_agent(directory: &Path) -> Self {
        Self::new(directory, 0, OperatorTrust::default())
    }

    /// Makes the next requests replace a host's bearer token.
    pub(super) fn renew_token(&self) -> io::Result<()> {
        self.token.prepare_successor()
    }

    /// Updates the pinned CA fingerprints to those that the operator reported. Returns whether they
    /// changed.
    pub(super) fn update_ca_pins(&self, ca_fingerprints: &[String]) -> bool {
        lock(&self.trust).update_pins(ca_fingerprints)
    }

    /// Returns a watch channel for the operator's address, which is `None` until the first request.
    ///
    /// Reinstalling the operator changes its address. The caller must then allow the new address in
    /// the pod's firewall.
    pub(super) fn watch_operator_address(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.address.subscribe()
    }

    /// Posts `body` as JSON. Returns `None` for 204 No Content. `wait` is the long-poll duration
    /// requested from the operator.
    pub async fn post<A: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        wait: Duration,
    ) -> Result<Option<A>, OperatorError> {
        let request = OperatorRequest {
            path: path.to_owned(),
            body: serde_json::to_value(body).map_err(to_request_error)?,
            wait,
            next_hops: read_next_hops().await,
        };
        let response = if agent_channel::is_attached() {
            agent_channel::call_async(Call::Post(request)).await.map_err(to_request_error)?
        } else {
            self.post_with_headers(&request, Request::builder()).await
        };
        let parsed = response?.map(serde_json::from_value).transpose();
        parsed.map_err(|error| to_request_error(format!("cannot parse the response: {error}")))
    }

    /// Posts a member's request with the node agent's token.
    pub async fn post_for_pod(
        &self,
        request: &OperatorRequest,
        pod: &PodName,
        addresses: &[IpAddr],
    ) -> Result<Option<Value>, OperatorError> {
        let headers = Request::builder()
            .header(FOR_POD, pod.to_string())
            .header(POD_ADDRESSES, join_addresses(addresses));
        self.post_with_headers(request, headers).await
    }

    async fn post_with_headers(
        &self,
        request: &OperatorRequest,
        headers: http::request::Builder,
    ) -> Result<Option<Value>, OperatorError> {
        let exchange = async {
            let headers = headers
                .uri(&request.path)
                .header(header::CONTENT_TYPE, "application/json")
                .header(header::CONNECTION, "close")
                .header(NEXT_HOPS, join_addresses(&request.next_hops))
                .header(ENFORCES_NETWORK_POLICIES, "true")
                .header(crds::pair_keys::SUPPORTS_PAIR_KEYS, "true")
                .header(crds::host::SUPPORTS_HOSTS, "true")
                .header(crds::link::SUPPORTS_LINKS, "true")
                .header(crds::announcements::SUPPORTS_ANNOUNCEMENTS, "true")
                .header(feed::UPGRADE_PROTOCOL, "true");
            let response = self.send(headers, request.body.to_string().into()).await?;
            parse_response(response.status(), &read_body(response).await?)
        };
        with_timeout(request.wait.saturating_add(RESPONSE_TIMEOUT), exchange).await
    }

    /// Subscribes to the operator's stream of member address and Service updates for a group.
    pub async fn subscribe(
        &self,
        group: &str,
        has_fast_heartbeats: bool,
    ) -> Result<TokioIo<Upgraded>, OperatorError> {
        let subscribe = async {
            for _ in 0..MAX_LEADER_CONNECT_ATTEMPTS {
                let mut request = Request::builder()
                    .uri(feed::ENDPOINT_PATH)
                    .header(header::CONNECTION, "upgrade")
                    .header(header::UPGRADE, feed::UPGRADE_PROTOCOL)
                    .header(feed::GROUP_HEADER, group);
                if has_fast_heartbeats {
                    request = request.header(feed::FAST_HEARTBEATS_HEADER, "1");
                }
                let response = self.send(request, Vec::new()).await?;
                let status = response.status();
                if status == StatusCode::SWITCHING_PROTOCOLS {
                    let upgraded = hyper::upgrade::on(response).await;
                    return upgraded.map(TokioIo::new).map_err(to_request_error);
                }
                let body = read_body(response).await?;
                let rejection = serde_json::from_slice::<RejectionBody>(&body);
                // Retry if this operator replica is not the leader. Also retry on 404, because a
                // replica of an older release lacks this endpoint.
                if status != StatusCode::NOT_FOUND
                    && !rejection.is_ok_and(|it| it.reason == feed::NOT_LEADER_REASON)
                {
                    parse_response::<()>(status, &body)?;
                }
            }
            Err(to_request_error("cannot reach the leader replica"))
        };
        with_timeout(RESPONSE_TIMEOUT, subscribe).await
    }

    /// Sends a request with our token on a new connection.
    async fn send(
        &self,
        request: http::request::Builder,
        body: Vec<u8>,
    ) -> Result<Response<Incoming>, OperatorError> {
        let index = self.failovers.load(Ordering::Relaxed);
        let stream = self.connect(index).await.inspect_err(|_| {
            self.failovers.fetch_max(index + 1, Ordering::Relaxed);
        })?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(to_request_error)?;
        let (credentials, attempt) = self.token.build_headers().map_err(to_request_error)?;
        let mut request = request
            .method(Method::POST)
            .header(header::HOST, "enrolment")
            .body(Full::new(Bytes::from(body)))
            .map_err(to_request_error)?;
        request.headers_mut().extend(credentials);
        // Drive the connection in a background task, which exits after the response. Ignore its
        // result, because `send_request` reports connection errors.
        tokio::spawn(connection.with_upgrades());
        let response = sender.send_request(request).await.map_err(to_request_error)?;
        self.token.handle_response(attempt, &response).map_err(to_request_error)?;
        Ok(response)
    }

    async fn connect(
        &self,
        index: usize,
    ) -> Result<tokio_rustls::client::TlsStream<TcpStream>, OperatorError> {
        let failed_at =
            |what: &str, error: &dyn Display| to_request_error(format!("{what}: {error}"));
        let endpoints = self.read_file(pod_layout::ENDPOINT_FILE)?;
        let endpoint: SocketAddr = endpoints
            .split_whitespace()
            .cycle()
            .nth(index)
            .unwrap_or_default()
            .parse()
            .map_err(|error| failed_at(pod_layout::ENDPOINT_FILE, &error))?;
        self.address.send_if_modified(|known| known.replace(endpoint) != Some(endpoint));
        let pinned = lock(&self.trust).clone();
        let name = match &pinned.name {
            Some(name) => name.clone(),
            None => self.read_file(pod_layout::SERVER_NAME_FILE)?,
        };
        let name = ServerName::try_from(name.trim().to_owned())
            .map_err(|error| failed_at(pod_layout::SERVER_NAME_FILE, &error))?;
        let trust = self.read_file(pod_layout::TRUST_FILE)?;
        let config = build_tls_config(&trust, &pinned)
            .map_err(|error| failed_at(pod_layout::TRUST_FILE, &error))?;
        let connect = async {
            let open = |address| {
                let socket = open_socket_with_fwmark(address, self.mark);
                async move { socket?.connect(address).await }
            };
            let stream = connect_any_with(&[endpoint; CONNECT_ATTEMPTS], open).await?;
            TlsConnector::from(config).connect(name, stream).await
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, connect).await {
            Ok(result) => result.map_err(|error| failed_at(&endpoint.to_string(), &error)),
            Err(_) => Err(to_request_error(format!("{endpoint}: connection timed out"))),
        }
    }

    fn read_file(&self, name: &str) -> Result<String, OperatorError> {
        let path = self.directory.join(name);
        std::fs::read_to_string(&path)
            .map_err(|error| to_request_error(format!("{}: {error}", path.display())))
    }
}

fn join_addresses(addresses: &[IpAddr]) -> String {
    addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",")
}

pub(super) async fn read_next_hops() -> Vec<IpAddr> {
    network::list_next_hops().await.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read the pod's default gateways for the operator");
        Vec::new()
    })
}

async fn with_timeout<T>(
    limit: Duration,
    request: impl Future<Output = Result<T, OperatorError>>,
) -> Result<T, OperatorError> {
    let result = tokio::time::timeout(limit, request).await;
    result.map_err(|_| to_request_error("timed out waiting for a response"))?
}

async fn read_body(response: Response<Incoming>) -> Result<Bytes, OperatorError> {
    let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
    Ok(body.map_err(to_request_error)?.to_bytes())
}

/// Opens a TCP socket with `mark` set, so that its packets pass the firewall.
fn open_socket_with_fwmark(remote: SocketAddr, mark: u32) -> io::Result<TcpSocket> {
    let socket = Socket::new(Domain::for_address(remote), Type::STREAM, Some(Protocol::TCP))?;
    // Skip mark 0: it is the default, and setting it explicitly would require privileges.
    if mark != 0 {
        socket.set_mark(mark)?;
        bind_source_port(&socket, remote)?;
    }
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(
        &TcpKeepalive::new().with_time(TCP_KEEPALIVE_IDLE_TIME).with_interval(CONNECT_TIMEOUT),
    )?;
    Ok(TcpSocket::from_std_stream(socket.into()))
}

/// Binds `socket` to a random free port from [`OPERATOR_SOURCE_PORTS`].
fn bind_source_port(socket: &Socket, remote: SocketAddr) -> io::Result<()> {
    let any = match remote {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let mut random = [0; 2];
    runtime::entropy::fill(&mut random);
    let ports = OPERATOR_SOURCE_PORTS.cycle().skip(u16::from_ne_bytes(random).into());
    for port in ports.take(OPERATOR_SOURCE_PORTS.len()) {
        match socket.bind(&SocketAddr::new(any, port).into()) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
    // All of `OPERATOR_SOURCE_PORTS` are in use, so let the kernel pick an ephemeral port. The
    // firewall must then recognize the connection by the operator's address. This works unless
    // socket-level NAT rewrites that address.
    Ok(())
}

/// Builds a TLS client configuration from a PEM CA bundle. If `trust` pins CA fingerprints, only
/// the matching CAs are trusted.
fn build_tls_config(
    ca_bundle: &str,
    trust: &OperatorTrust,
) -> Result<Arc<ClientConfig>, Box<dyn Error>> {
    let mut roots = pem::parse_certificates(ca_bundle.as_bytes(), pod_layout::TRUST_FILE)?;
    roots.retain(|certificate| trust.trusts_ca(certificate));
    if roots.is_empty() && !trust.ca_fingerprints.is_empty() {
        return Err(
            "no CA in this bundle matches the operator CA that was pinned at pod creation; if the operator was reinstalled, recreate the pod"
                .into(),
        );
    }
    let config = runtime::tls::client_builder(roots)?.with_no_client_auth();
    Ok(Arc::new(config))
}

fn parse_response<A: DeserializeOwned>(
    status: StatusCode,
    body: &[u8],
) -> Result<Option<A>, OperatorError> {
    if status == StatusCode::NO_CONTENT {
        return Ok(None);
    }
    if status.is_success() {
        return serde_json::from_slice(body)
            .map(Some)
            .map_err(|error| to_request_error(format!("cannot parse the response: {error}")));
    }
    let rejection: RejectionBody = serde_json::from_slice(body).unwrap_or_else(|_| RejectionBody {
        reason: status.as_str().to_owned(),
        message: String::from_utf8_lossy(body).into_owned(),
    });
    if status == StatusCode::SERVICE_UNAVAILABLE {
        return Err(OperatorError::NotReady(rejection.message));
    }
    Err(OperatorError::Rejected { reason: rejection.reason, message: rejection.message })
}

#[cfg(test)]
mod tests {
    use axum::Router;

    use super::*;
    use crate::test_support::mock_operator;
    use crate::test_support::test_netns::{in_new_netns, ip, nft, runtime};

    #[tokio::test]
    async fn notifies_watchers_when_endpoint_address_changes() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let operator = OperatorClient::new(directory.path(), 0, OperatorTrust::default());
        let mut address = operator.watch_operator_address();
        for endpoint in ["127.0.0.1:1", "127.0.0.2:1"] {
            std::fs::write(directory.path().join(pod_layout::ENDPOINT_FILE), endpoint)
                .expect("written");
            for first in [true, false] {
                // The server name and CA files are missing, so no connection is attempted.
                operator.connect(0).await.expect_err("files are missing");
                assert_eq!(address.has_changed().ok(), Some(first), "{endpoint}");
                assert_eq!(*address.borrow_and_update(), endpoint.parse().ok());
            }
        }
    }

    #[tokio::test]
    async fn sends_token_only_to_pinned_operator() {
        let directory = tempfile::tempdir().expect("temporary directory");
        let router = Router::new().fallback(async || "7");
        let fingerprint = mock_operator::start(directory.path(), router).await;
        let post = async |name: &str, ca_fingerprint: &str| {
            let trust = OperatorTrust {
                name: Some(name.to_owned()).filter(|name| !name.is_empty()),
                ca_fingerprints: ca_fingerprint.split_whitespace().map(str::to_owned).collect(),
            };
            let operator = OperatorClient::new(directory.path(), 0, trust);
            let response = operator.post::<u32>("/", &(), Duration::ZERO).await;
            response.map_err(|error| error.to_string())
        };
        assert_eq!(post("operator.test", &fingerprint).await, Ok(Some(7)));
        assert_eq!(post("", "").await, Ok(Some(7)), "older pods have no pins");
        let other = "0".repeat(64);
        let rejected = post("operator.test", &other).await.expect_err("the CA is not pinned");
        assert!(rejected.contains("no CA in this bundle"), "{rejected}");
        let rejected = post("another.test", &fingerprint).await;
        rejected.expect_err("the pinned name overrides the server name file");
    }

    #[test]
    #[ignore = "needs root"]
    fn sends_next_hops_header() {
        in_new_netns(|| {
            ip("link set lo up");
            ip("link add eth0 type veth peer name far");
            ip("link set eth0 up");
            ip("address add 10.0.0.9/32 dev eth0");
            ip("route add 10.0.0.148 dev eth0");
            ip("route add default via 10.0.0.148");
            runtime().block_on(async {
                let directory = tempfile::tempdir().expect("temporary directory");
                let router = Router::new().fallback(async |headers: header::HeaderMap| {
                    let next_hops =
                        headers.get(NEXT_HOPS).and_then(|next_hops| next_hops.to_str().ok());
                    serde_json::json!(next_hops).to_string()
                });
                mock_operator::start(directory.path(), router).await;
                let operator = OperatorClient::new(directory.path(), 0, OperatorTrust::default());
                let next_hops = operator.post::<String>("/", &(), Duration::ZERO).await;
                assert_eq!(next_hops.expect("an answer").as_deref(), Some("10.0.0.148"));
            });
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn reaches_the_one_replica_that_works() {
        in_new_netns(|| {
            ip("link set lo up");
            runtime().block_on(async {
                let directory = tempfile::tempdir().expect("temporary directory");
                mock_operator::start(directory.path(), Router::new().fallback(async || "7")).await;
                // The Service leads first to a dead node, and then to a replica that starts.
                nft("table ip service {
                    chain nat { type nat hook output priority -100;
                        ip protocol tcp dnat to numgen inc mod 3 map { 0: 127.0.0.2, 1: 127.0.0.3, 2: 127.0.0.1 }; }
                    chain dead { type filter hook input priority 0; ip daddr 127.0.0.2 drop; }; }");
                let operator = OperatorClient::new(directory.path(), 0, OperatorTrust::default());
                let response = operator.post::<u32>("/", &(), Duration::ZERO).await;
                assert_eq!(response.expect("an answer"), Some(7));
            });
        });
    }

    #[test]
    fn classifies_responses_by_status() {
        let nothing = parse_response::<u32>(StatusCode::NO_CONTENT, b"");
        assert!(matches!(nothing, Ok(None)));
        assert!(matches!(parse_response::<u32>(StatusCode::OK, b"7"), Ok(Some(7))));
        let body = br#"{"reason":"NotSelected","message":"no GroupMember chooses it"}"#;
        let error = parse_response::<u32>(StatusCode::FORBIDDEN, body).expect_err("refused");
        assert_eq!(
            error.to_string(),
            "the operator rejected the request: NotSelected: no GroupMember chooses it"
        );
        let later =
            parse_response::<u32>(StatusCode::SERVICE_UNAVAILABLE, body).expect_err("later");
        assert!(matches!(later, OperatorError::NotReady(_)));
        let garbage =
            parse_response::<u32>(StatusCode::BAD_GATEWAY, b"<html>").expect_err("no answer");
        assert!(matches!(garbage, OperatorError::Rejected { .. }));
    }
}
