//! Async admin API client. Opens one mutual TLS connection per request and follows redirects to the
//! primary.

mod error;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub use self::error::ClientError;
use crate::admin::error::{ErrorBody, ErrorCode};
use crate::admin::path;
use crate::admin::request::{
    AdmitRequest, DepartedRequest, EvictRequest, EvictTogetherRequest, RecoverRequest,
    RecoverWithEvictions, RekeyAccepted, RekeyRequest, SigningKeyExport, SigningKeyExportRequest,
    SigningKeyImportRequest, SigningKeyRotationRequest,
};
use crate::admin::status::{
    EvictedIdentity, GroupStatus, MemberRow, ServerStatus, SigningKeyStatus,
};
use crate::policy::GroupPolicy;

/// Maximum size of a response body.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Default timeout for the TCP connect and for the TLS handshake.
///
/// It is much shorter than the request timeout, which leaves time to try the next key server. That
/// retry is safe, because no request has been sent yet.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of `NotPrimary` redirects per request.
const MAX_REDIRECTS: usize = 4;

/// Admin API client for a key server cluster.
#[derive(Clone)]
pub struct Client {
    addresses: Vec<String>,
    tls: Arc<rustls::ClientConfig>,
    server_name: Option<ServerName<'static>>,
    timeout: Duration,
    connect_timeout: Duration,
}

impl Client {
    /// Creates a client that tries `addresses` (`host:port`) in order and authenticates with the
    /// client certificate in `tls`.
    pub fn new(addresses: Vec<String>, tls: Arc<rustls::ClientConfig>) -> Self {
        Self {
            addresses,
            tls,
            server_name: None,
            timeout: Duration::from_secs(10),
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
        }
    }

    /// Verifies server certificates against `name` instead of the host part of the address.
    #[must_use]
    pub fn with_server_name(mut self, name: ServerName<'static>) -> Self {
        self.server_name = Some(name);
        self
    }

    /// Replaces the key server addresses, for example to contact the primary directly.
    #[must_use]
    pub fn with_addresses(mut self, addresses: Vec<String>) -> Self {
        self.addresses = addresses;
        self
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `with_addresses`")]
    pub fn at(self, addresses: Vec<String>) -> Self {
        self.with_addresses(addresses)
    }

    /// Sets the per-request timeout. The default is 10 s.
    #[must_use]
    pub const fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the connect timeout. The TCP connect and the TLS handshake each get the full timeout.
    /// The default is 2 s.
    #[must_use]
    pub const fn with_connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Returns the status of the first key server that responds.
    ///
    /// # Errors
    /// The [`ClientError`] for the last address tried, if no key server responded.
    pub async fn status(&self) -> Result<ServerStatus, ClientError> {
        self.send_request(Method::GET, path::STATUS, &()).await
    }

    /// Sets the policy of a group, creating the group if it does not exist.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::InvalidPolicy`] if the policy fails validation.
    pub async fn put_group(&self, policy: &GroupPolicy) -> Result<GroupStatus, ClientError> {
        self.send_request(Method::PUT, &path::group(&policy.name), policy).await
    }

    /// Returns the status of a group.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::GroupNotFound`].
    pub async fn group(&self, name: &str) -> Result<GroupStatus, ClientError> {
        self.send_request(Method::GET, &path::group(name), &()).await
    }

    /// Returns the active policy of a group.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::GroupNotFound`].
    pub async fn policy(&self, name: &str) -> Result<GroupPolicy, ClientError> {
        self.send_request(Method::GET, &path::policy(name), &()).await
    }

    /// Deletes a group and its keys from the key servers. Members keep working until their keys
    /// expire.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::GroupNotFound`].
    pub async fn delete_group(&self, name: &str) -> Result<(), ClientError> {
        self.send_request(Method::DELETE, &path::group(name), &()).await
    }

    /// Lists the members of a group.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::GroupNotFound`].
    pub async fn members(&self, name: &str) -> Result<Vec<MemberRow>, ClientError> {
        self.send_request(Method::GET, &path::members(name), &()).await
    }

    /// Triggers a rekey, which switches the group to its next traffic key immediately.
    ///
    /// # Errors
    /// [`ClientError::Refused`].
    pub async fn rekey(
        &self,
        name: &str,
        request: &RekeyRequest,
    ) -> Result<RekeyAccepted, ClientError> {
        self.send_request(Method::POST, &path::rekey(name), request).await
    }

    /// Evicts (bans) a member from a group. The member cannot decrypt new traffic. It cannot
    /// register again until [`Self::admit`] lifts the ban.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::MemberNotFound`].
    pub async fn evict(
        &self,
        name: &str,
        request: &EvictRequest,
    ) -> Result<RekeyAccepted, ClientError> {
        self.send_request(Method::POST, &path::evict(name), request).await
    }

    /// Evicts (bans) a member and rekeys the group. The same rekey also withholds the new keys from
    /// the members in `request.others`, but does not ban them.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::MemberNotFound`], or with
    /// [`ErrorCode::BadRequest`] if the key server runs version 0.1.
    pub async fn evict_together(
        &self,
        name: &str,
        request: &EvictTogetherRequest,
    ) -> Result<RekeyAccepted, ClientError> {
        self.send_request(Method::POST, &path::evict_together(name), request).await
    }

    /// Lists the identities that were evicted from a group and are banned from registering again.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::GroupNotFound`], or with
    /// [`ErrorCode::BadRequest`] if the key server predates this endpoint.
    pub async fn evicted(&self, name: &str) -> Result<Vec<EvictedIdentity>, ClientError> {
        self.send_request(Method::GET, &path::evicted(name), &()).await
    }

    /// Lets an evicted identity register again.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::MemberNotFound`] when no such identity was
    /// evicted.
    pub async fn admit(&self, name: &str, request: &AdmitRequest) -> Result<(), ClientError> {
        self.send_request(Method::POST, &path::admit(name), request).await
    }

    /// Reports members that exited without deregistering. The key server removes them from the
    /// member list, but does not rekey immediately.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::GroupNotFound`].
    pub async fn report_departed(
        &self,
        name: &str,
        request: &DepartedRequest,
    ) -> Result<(), ClientError> {
        self.send_request(Method::POST, &path::departed(name), request).await
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `report_departed`")]
    pub async fn departed(&self, name: &str, request: &DepartedRequest) -> Result<(), ClientError> {
        self.report_departed(name, request).await
    }

    /// Exports the signing key, encrypted under a passphrase.
    ///
    /// # Errors
    /// [`ClientError::Refused`].
    pub async fn export_signing_key(
        &self,
        name: &str,
        request: &SigningKeyExportRequest,
    ) -> Result<SigningKeyExport, ClientError> {
        self.send_request(Method::POST, &path::signing_key_export(name), request).await
    }

    /// Replaces the signing key with a newly generated key.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::SigningKeyConflict`] if the current key already
    /// has the requested label.
    pub async fn rotate_signing_key(
        &self,
        name: &str,
        request: &SigningKeyRotationRequest,
    ) -> Result<SigningKeyStatus, ClientError> {
        self.send_request(Method::POST, &path::signing_key_rotation(name), request).await
    }

    /// Imports a signing key.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::SigningKeyConflict`] or
    /// [`ErrorCode::InvalidSigningKey`].
    pub async fn import_signing_key(
        &self,
        name: &str,
        request: &SigningKeyImportRequest,
    ) -> Result<SigningKeyStatus, ClientError> {
        self.send_request(Method::POST, &path::signing_key_import(name), request).await
    }

    /// Recovers the Raft cluster after a majority of key servers have lost their data. The key
    /// server that receives the request restarts as the only voter.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::BadRequest`] if a quorum may still exist.
    pub async fn recover(&self, request: &RecoverRequest) -> Result<(), ClientError> {
        self.send_request(Method::POST, path::RECOVER, request).await
    }

    /// Works like [`Self::recover`], and also restores evictions.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::BadRequest`] if a quorum may still exist, or if
    /// there are evictions and the key server is older than 0.4.0.
    pub async fn recover_with_evictions(
        &self,
        request: &RecoverWithEvictions,
    ) -> Result<(), ClientError> {
        self.send_request(Method::POST, path::RECOVER, request).await
    }

    /// Asks the primary to transfer leadership to another key server.
    ///
    /// # Errors
    /// [`ClientError::Refused`].
    pub async fn step_down(&self) -> Result<(), ClientError> {
        self.send_request(Method::POST, path::STEP_DOWN, &()).await
    }

    /// Removes a key server from the Raft cluster. The removed server cannot rejoin with the same
    /// data directory.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with [`ErrorCode::PeerNotFound`], or with [`ErrorCode::NoQuorum`]
    /// if no other key server could take over.
    pub async fn remove_peer(&self, name: &str) -> Result<(), ClientError> {
        self.send_request(Method::DELETE, &path::peer(name), &()).await
    }

    /// Sends a request to the first address that responds, following `NotPrimary` redirects.
    async fn send_request<B: Serialize + Sync, A: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: &B,
    ) -> Result<A, ClientError> {
        let is_bodyless = method == Method::GET || method == Method::DELETE;
        let bytes = if is_bodyless || path == path::STEP_DOWN {
            Bytes::new()
        } else {
            Bytes::from(serde_json::to_vec(body).map_err(|source| ClientError::Answer {
                address: "request".to_owned(),
                status: 0,
                source,
            })?)
        };
        let mut last_error = ClientError::NoAddress;
        for address in &self.addresses {
            match self.send_with_redirects(address, &method, path, bytes.clone()).await {
                // Try the next key server. This is safe because the request was not sent or had no
                // effect.
                Err(
                    error @ (ClientError::Address { .. }
                    | ClientError::Connect { .. }
                    | ClientError::Tls { .. }),
                ) => last_error = error,
                Err(error) if is_retryable(&error) => last_error = error,
                Err(error @ (ClientError::TimedOut { .. } | ClientError::Http { .. }))
                    if method == Method::GET =>
                {
                    last_error = error;
                }
                other => return other,
            }
        }
        Err(last_error)
    }

    async fn send_with_redirects<A: DeserializeOwned>(
        &self,
        address: &str,
        method: &Method,
        path: &str,
        body: Bytes,
    ) -> Result<A, ClientError> {
        let mut address = address.to_owned();
        for _ in 0..MAX_REDIRECTS {
            let exchange =
                self.send_without_redirects(&address, method.clone(), path, body.clone());
            let result = tokio::time::timeout(self.timeout, exchange).await.unwrap_or_else(|_| {
                Err(ClientError::TimedOut {
                    address: address.clone(),
                    seconds: self.timeout.as_secs(),
                })
            });
            match result {
                Err(ClientError::Refused { status, body }) => match (&body.code, &body.primary) {
                    (ErrorCode::NotPrimary, Some(primary)) if *primary != address => {
                        address.clone_from(primary)
                    }
                    _ => return Err(ClientError::Refused { status, body }),
                },
                other => return other,
            }
        }
        Err(ClientError::Refused {
            status: 409,
            body: ErrorBody {
                code: ErrorCode::NotPrimary,
                message: "the key servers disagree on which one is the primary; try again"
                    .to_owned(),
                primary: None,
            },
        })
    }

    async fn send_without_redirects<A: DeserializeOwned>(
        &self,
        address: &str,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<A, ClientError> {
        let malformed = || ClientError::Address { address: address.to_owned() };
        let (host, _) = address.rsplit_once(':').ok_or_else(malformed)?;
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let name = match &self.server_name {
            Some(name) => name.clone(),
            None => ServerName::try_from(host.to_owned()).map_err(|_| malformed())?,
        };
        let http = |source: Box<dyn std::error::Error + Send + Sync>| ClientError::Http {
            address: address.to_owned(),
            source,
        };
        let tcp = with_io_timeout(self.connect_timeout, TcpStream::connect(address))
            .await
            .map_err(|source| ClientError::Connect { address: address.to_owned(), source })?;
        let handshake = TlsConnector::from(self.tls.clone()).connect(name, tcp);
        let tls = with_io_timeout(self.connect_timeout, handshake)
            .await
            .map_err(|source| ClientError::Tls { address: address.to_owned(), source })?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(tls))
            .await
            .map_err(|error| http(error.into()))?;
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(http::header::HOST, address)
            .header(http::header::CONTENT_TYPE, "application/json")
            .header(http::header::CONNECTION, "close")
            .body(Full::new(body))
            .map_err(|error| http(error.into()))?;
        let round_trip = async {
            let response =
                sender.send_request(request).await.map_err(|error| http(error.into()))?;
            let status = response.status();
            let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
                .collect()
                .await
                .map_err(http)?;
            Ok::<_, ClientError>((status, body.to_bytes()))
        };
        let driver = async {
            // Ignore connection errors here, because the HTTP request then fails too.
            let _closed = connection.await;
            std::future::pending::<()>().await;
        };
        let (status, body) = tokio::select! {
            biased;
            result = round_trip => result?,
            () = driver => return Err(http("connection closed before a response was received".into())),
        };
        parse_response(address, status, &body)
    }
}

/// Awaits `future`, failing with `TimedOut` after `limit`.
async fn with_io_timeout<T>(
    limit: Duration,
    future: impl Future<Output = std::io::Result<T>>,
) -> std::io::Result<T> {
    tokio::time::timeout(limit, future)
        .await
        .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
}

/// Returns whether a rejected request can be retried on another key server.
fn is_retryable(error: &ClientError) -> bool {
    matches!(error, ClientError::Refused { status: 409 | 503, body }
        if matches!(body.code, ErrorCode::NotPrimary | ErrorCode::NoQuorum))
}

fn parse_response<A: DeserializeOwned>(
    address: &str,
    status: StatusCode,
    body: &[u8],
) -> Result<A, ClientError> {
    let parse_error = |source| ClientError::Answer {
        address: address.to_owned(),
        status: status.as_u16(),
        source,
    };
    if status.is_success() {
        let body = if body.is_empty() { b"null".as_slice() } else { body };
        return serde_json::from_slice(body).map_err(parse_error);
    }
    let body = serde_json::from_slice(body).map_err(parse_error)?;
    Err(ClientError::Refused { status: status.as_u16(), body })
}

#[cfg(test)]
mod tests;
