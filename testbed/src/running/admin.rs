//! Client for the key servers' admin API. It runs in the network namespace of the lab's core
//! router.

use std::sync::Arc;
use std::time::Duration;

use crds::admin::client::{Client, ClientError};
use crds::admin::error::ErrorCode;
use crds::admin::status::ServerStatus;
use runtime::tls::{self, TlsFiles};

use super::error::LabError;
use super::name::LabName;
use super::namespace;
use super::state::{Lab, Node};
use super::wait;

/// Default timeout of an admin request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an admin request is retried while no primary key server is elected.
const PRIMARY_WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the paths of the administrator's TLS credentials.
pub fn admin_tls_paths(lab: &LabName) -> TlsFiles {
    client_tls_paths(lab, "admin")
}

/// Returns the paths of the read-only client's TLS credentials.
pub fn read_only_tls_paths(lab: &LabName) -> TlsFiles {
    client_tls_paths(lab, "reader")
}

fn client_tls_paths(lab: &LabName, name: &str) -> TlsFiles {
    let directory = lab.directory().join("admin");
    TlsFiles {
        certificate: directory.join(format!("{name}.pem")),
        key: directory.join(format!("{name}.key")),
        trust: directory.join("ca.pem"),
    }
}

/// Blocking admin API client for a lab's key servers.
pub struct LabAdminClient {
    core_namespace: String,
    tls: Arc<rustls::ClientConfig>,
}

impl LabAdminClient {
    /// Reads the lab's administrator credentials.
    pub fn new(lab: &LabName) -> Result<Self, LabError> {
        let tls = tls::build_client_config(&admin_tls_paths(lab)).map_err(|error| {
            LabError::Provision {
                what: "the admin client's TLS configuration".to_owned(),
                message: error.to_string(),
            }
        })?;
        Ok(Self { core_namespace: lab.core_router_netns_name(), tls: Arc::new(tls) })
    }

    /// Sends one admin API request, trying each key server in turn.
    ///
    /// Fails with [`LabError::Admin`], which includes the full error chain.
    pub fn send_request<T: Send>(
        &self,
        key_servers: &[&Node],
        timeout: Duration,
        request: impl AsyncFnOnce(&Client) -> Result<T, ClientError> + Send,
    ) -> Result<T, LabError> {
        let names = key_servers.iter().map(|node| node.name.as_str());
        self.try_send_request(key_servers, timeout, request)?.map_err(|error| LabError::Admin {
            node: names.collect::<Vec<_>>().join(", "),
            message: runtime::format_error_chain(&error),
        })
    }

    /// Sends a request like [`Self::send_request`], but returns the admin API's `ClientError`
    /// unchanged in the inner `Result`. The outer `Result` reports local setup failures.
    pub fn try_send_request<T: Send>(
        &self,
        key_servers: &[&Node],
        timeout: Duration,
        request: impl AsyncFnOnce(&Client) -> Result<T, ClientError> + Send,
    ) -> Result<Result<T, ClientError>, LabError> {
        let addresses: Vec<String> = key_servers
            .iter()
            .filter_map(|node| node.admin)
            .map(|address| address.to_string())
            .collect();
        let client = Client::new(addresses, Arc::clone(&self.tls)).with_timeout(timeout);
        namespace::run_in(&self.core_namespace, || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(LabError::wrap_syscall_error("start the admin API client"))?;
            Ok(runtime.block_on(request(&client)))
        })
    }

    /// Queries one key server for its status. Fails with [`LabError::Admin`] if the server does not
    /// respond.
    pub fn fetch_status(&self, key_server: &Node) -> Result<ServerStatus, LabError> {
        self.send_request(&[key_server], STATUS_TIMEOUT, async |client| client.status().await)
    }

    /// Sends one request to the primary key server of a group, retrying while there is no primary.
    ///
    /// Fails with [`LabError::Admin`], or with [`LabError::Usage`] if the lab has no such group.
    pub fn call_primary_key_server<T, W>(
        &self,
        lab: &Lab,
        group: &str,
        request: W,
    ) -> Result<T, LabError>
    where
        T: Send,
        W: AsyncFn(&Client) -> Result<T, ClientError> + Sync,
    {
        let names = lab
            .groups
            .iter()
            .find(|candidate| candidate.policy.name == group)
            .map(|candidate| &candidate.key_servers)
            .ok_or_else(|| LabError::Usage(format!("lab `{}` has no group `{group}`", lab.name)))?;
        let running: Vec<_> = lab.key_servers_of(group).filter(|it| it.is_running()).collect();
        if running.is_empty() {
            return Err(LabError::Usage(format!(
                "no key server of group `{group}` is running: start the key servers with `lab heal`"
            )));
        }
        wait::until("a primary key server", PRIMARY_WAIT_TIMEOUT, || {
            match self
                .try_send_request(&running, REQUEST_TIMEOUT, async |client| request(client).await)?
            {
                Ok(response) => Ok(Ok(response)),
                Err(error) if is_retryable(&error) => Ok(Err(runtime::format_error_chain(&error))),
                Err(error) => Err(LabError::Admin {
                    node: names.join(", "),
                    message: runtime::format_error_chain(&error),
                }),
            }
        })
    }
}

/// Returns whether a failed admin API request is safe to retry. The error must prove that the
/// request had no effect.
fn is_retryable(error: &ClientError) -> bool {
    match error {
        ClientError::Connect { .. } | ClientError::Tls { .. } => true,
        ClientError::Refused { body, .. } => {
            matches!(body.code, ErrorCode::NotPrimary | ErrorCode::NoQuorum)
        }
        ClientError::NoAddress
        | ClientError::Address { .. }
        | ClientError::Http { .. }
        | ClientError::TimedOut { .. }
        | ClientError::Answer { .. } => false,
    }
}
