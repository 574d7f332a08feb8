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
use operator_core::key_server::observed::{Observed, PodState, PodView};
use operator_core::names;
use runtime::pem;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::sync::Mutex;

use crate::ca::{Authorities, Authority, GroupAuthorities, Purpose};
use crate::error::Error;

/// Lifetime of the operator's client certificate for a group's key servers.
const LIFE: Duration = Duration::from_secs(24 * 3600);
/// Age at which the client certificate is replaced.
const USE: Duration = Duration::from_secs(12 * 3600);
/// Timeout for the TCP connection and, separately, for the TLS handshake.
const CONNECT: Duration = Duration::from_secs(2);
/// Timeout of a status request.
const QUESTION: Duration = Duration::from_secs(4);
/// Timeout of a write request, which must be committed by a Raft majority.
const CHANGE: Duration = Duration::from_secs(15);

/// Creates admin API clients and caches their TLS credentials. Clones share the cache.
#[derive(Clone)]
pub struct KeyServers {
    authorities: Authorities,
    credentials: Arc<Mutex<HashMap<(String, String), Credentials>>>,
}

struct Credentials {
    tls: Arc<ClientConfig>,
    authorities: Arc<GroupAuthorities>,
    made: Instant,
}

/// Admin API client for the key servers of one group.
pub struct Dialled {
    tls: Arc<ClientConfig>,
    namespace: String,
    group: String,
}

impl KeyServers {
    /// Creates a connector that issues its client certificates from the CAs in `ca_store`.
    pub fn new(authorities: Authorities) -> Self {
        Self {
            authorities,
            credentials: Arc::default(),
        }
    }

    /// Returns a client for the key servers of a group. Fails if the group has no CAs or a client
    /// certificate cannot be issued.
    pub async fn of(&self, namespace: &str, group: &str) -> Result<Dialled, Error> {
        let authorities = self.authorities.get(namespace, group).await?;
        let key = (namespace.to_owned(), group.to_owned());
        let mut known = self.credentials.lock().await;
        let usable = known.get(&key).filter(|credentials| {
            Arc::ptr_eq(&credentials.authorities, &authorities)
                && runtime::clock::now().duration_since(credentials.made) < USE
        });
        let tls = match usable {
            Some(credentials) => credentials.tls.clone(),
            None => {
                let tls = client_config(&authorities.tls)
                    .map_err(|error| Error::Credentials(error.to_string()))?;
                let made = Credentials {
                    tls: tls.clone(),
                    authorities,
                    made: runtime::clock::now(),
                };
                known.insert(key, made);
                tls
            }
        };
        Ok(Dialled {
            tls,
            namespace: namespace.to_owned(),
            group: group.to_owned(),
        })
    }

    pub async fn forget(&self, namespace: &str, group: &str) {
        let key = (namespace.to_owned(), group.to_owned());
        self.credentials.lock().await.remove(&key);
    }
}

impl Dialled {
    /// Queries the status of each running pod. Returns the responses keyed by ordinal, omitting
    /// pods that do not respond.
    pub async fn statuses(&self, pods: &BTreeMap<usize, PodView>) -> BTreeMap<usize, ServerStatus> {
        let questions = pods.iter().filter_map(|(ordinal, pod)| {
            if pod.state == PodState::NotRunning {
                return None;
            }
            let client = self.client(*ordinal, pod)?.with_timeout(QUESTION);
            Some(async move {
                match client.status().await {
                    Ok(status) if status.name == pod.name => Some((*ordinal, status)),
                    // Ignore the response, because the IP address now belongs to another pod.
                    Ok(_) => None,
                    Err(error) => {
                        tracing::debug!(
                            pod = pod.name,
                            error = runtime::causes(&error),
                            "key server status request failed"
                        );
                        None
                    }
                }
            })
        });
        join_all(questions).await.into_iter().flatten().collect()
    }

    /// Returns the ordinal of the primary and a client for it, if a primary responded.
    pub fn primary(&self, observed: &Observed) -> Option<(usize, Client)> {
        let (ordinal, _) = observed.primary()?;
        Some((ordinal, self.client(ordinal, observed.pods.get(&ordinal)?)?))
    }

    /// Returns a client for one pod, with the timeout for write requests.
    pub fn client(&self, ordinal: usize, pod: &PodView) -> Option<Client> {
        let address = SocketAddr::new(pod.address?, ADMIN_PORT);
        let host = names::host(&self.group, &self.namespace, ordinal);
        let name = ServerName::try_from(host).ok()?;
        Some(
            Client::new(vec![address.to_string()], self.tls.clone())
                .with_server_name(name)
                .with_connect_timeout(CONNECT)
                .with_timeout(CHANGE),
        )
    }
}

fn client_config(authority: &Authority) -> anyhow::Result<Arc<ClientConfig>> {
    let (chain, key) = authority.certify_operator(Vec::new(), Purpose::Client, LIFE)?;
    let trusted = pem::certificates(authority.certificate().as_bytes(), "tls.crt")?;
    let config = runtime::tls::client_trusting(trusted)?.with_client_auth_cert(chain, key)?;
    Ok(Arc::new(config))
}
