//! Client for the admin API of a group's key servers.
//!
//! It connects to pod IP addresses and verifies certificates against the pods' DNS names, so it
//! does not depend on DNS resolution.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::admin::client::Client;
use crds::admin::status::ServerStatus;
use futures::future::join_all;
use operator_core::key_server::build::ADMIN_PORT;
use operator_core::key_server::observed_state::{
    ObservedKeyServerPod, ObservedKeyServers, PodState,
};
use operator_core::objects::names;
use runtime::pem;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::sync::Mutex;

use crate::ca::{Ca, CaStore, CertificateUsage, GroupCas};
use crate::error::Error;

/// Lifetime of the operator's client certificate for a group's key servers.
const CLIENT_CERT_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Age at which the client certificate is replaced.
const CLIENT_CERT_RENEW_AFTER: Duration = Duration::from_secs(12 * 3600);
/// Timeout for the TCP connection and, separately, for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a status request.
const STATUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of a write request, which must be committed by a Raft majority.
const WRITE_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// A factory for key server admin API clients, with a cache of TLS credentials. Clones share the
/// cache.
#[derive(Clone)]
pub struct KeyServerConnector {
    ca_store: CaStore,
    credentials: Arc<Mutex<HashMap<(String, String), CachedTlsCredentials>>>,
}

struct CachedTlsCredentials {
    tls: Arc<ClientConfig>,
    cas: Arc<GroupCas>,
    issued_at: Instant,
}

/// Admin API client for the key servers of one group.
pub struct KeyServerClient {
    tls: Arc<ClientConfig>,
    namespace: String,
    group: String,
}

impl KeyServerConnector {
    /// Creates a connector. The CAs in `ca_store` issue the TLS client certificates.
    pub fn new(ca_store: CaStore) -> Self {
        Self { ca_store, credentials: Arc::default() }
    }

    /// Returns a client for the key servers of a group. Fails if the group has no CAs or a client
    /// certificate cannot be issued.
    pub async fn client_for_group(
        &self,
        namespace: &str,
        group: &str,
    ) -> Result<KeyServerClient, Error> {
        let cas = self.ca_store.get(namespace, group).await?;
        let key = (namespace.to_owned(), group.to_owned());
        let mut cache = self.credentials.lock().await;
        let usable = cache.get(&key).filter(|credentials| {
            Arc::ptr_eq(&credentials.cas, &cas)
                && runtime::clock::now().duration_since(credentials.issued_at)
                    < CLIENT_CERT_RENEW_AFTER
        });
        let tls = match usable {
            Some(credentials) => credentials.tls.clone(),
            None => {
                let tls = build_tls_client_config(&cas.tls)
                    .map_err(|error| Error::Credentials(error.to_string()))?;
                let issued = CachedTlsCredentials {
                    tls: tls.clone(),
                    cas,
                    issued_at: runtime::clock::now(),
                };
                cache.insert(key, issued);
                tls
            }
        };
        Ok(KeyServerClient { tls, namespace: namespace.to_owned(), group: group.to_owned() })
    }

    pub async fn remove_credentials(&self, namespace: &str, group: &str) {
        let key = (namespace.to_owned(), group.to_owned());
        self.credentials.lock().await.remove(&key);
    }
}

impl KeyServerClient {
    /// Queries the status of each running pod. Returns the responses keyed by ordinal, omitting
    /// pods that do not respond.
    pub async fn fetch_statuses(
        &self,
        pods: &BTreeMap<usize, ObservedKeyServerPod>,
    ) -> BTreeMap<usize, ServerStatus> {
        let requests = pods.iter().filter_map(|(ordinal, pod)| {
            if pod.state == PodState::NotRunning {
                return None;
            }
            let client = self.client_for_pod(*ordinal, pod)?.with_timeout(STATUS_REQUEST_TIMEOUT);
            Some(async move {
                match client.status().await {
                    Ok(status) if status.name == pod.name => Some((*ordinal, status)),
                    // Ignore a response with the wrong pod name. The IP address was reassigned to
                    // another pod.
                    Ok(_) => None,
                    Err(error) => {
                        tracing::debug!(
                            pod = pod.name,
                            error = runtime::format_error_chain(&error),
                            "key server status request failed"
                        );
                        None
                    }
                }
            })
        });
        join_all(requests).await.into_iter().flatten().collect()
    }

    /// Returns the StatefulSet ordinal and a client for the primary key server (Raft leader).
    /// Returns `None` if no primary responded.
    pub fn client_for_primary(&self, observed: &ObservedKeyServers) -> Option<(usize, Client)> {
        let (ordinal, _) = observed.primary()?;
        Some((ordinal, self.client_for_pod(ordinal, observed.pods.get(&ordinal)?)?))
    }

    /// Returns a client for one pod, with the timeout for write requests.
    pub fn client_for_pod(&self, ordinal: usize, pod: &ObservedKeyServerPod) -> Option<Client> {
        let address = SocketAddr::new(pod.address?, ADMIN_PORT);
        let host = names::key_server_dns_name(&self.group, &self.namespace, ordinal);
        let name = ServerName::try_from(host).ok()?;
        Some(
            Client::new(vec![address.to_string()], self.tls.clone())
                .with_server_name(name)
                .with_connect_timeout(CONNECT_TIMEOUT)
                .with_timeout(WRITE_REQUEST_TIMEOUT),
        )
    }
}

fn build_tls_client_config(ca: &Ca) -> anyhow::Result<Arc<ClientConfig>> {
    let (chain, key) =
        ca.issue_operator_certificate(Vec::new(), CertificateUsage::Client, CLIENT_CERT_LIFETIME)?;
    let trusted = pem::parse_certificates(ca.certificate().as_bytes(), "tls.crt")?;
    let config = runtime::tls::client_builder(trusted)?.with_client_auth_cert(chain, key)?;
    Ok(Arc::new(config))
}
