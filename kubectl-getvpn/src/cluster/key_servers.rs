//! Admin API client for a group's key servers.

use std::sync::Arc;
use std::time::Duration;

use crds::admin::client::{Client, ClientError};
use crds::admin::error::ErrorCode;
use crds::admin::status::ServerStatus;
use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::core::v1::{Pod, Secret};
use kube::ResourceExt;
use kube::api::{Api, ListParams};
use operator_core::key_server::build::ADMIN_PORT;
use operator_core::objects::{labels, names};
use operator_core::resources::group_sharing::key_server_owner_group_name;
use runtime::pem;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;

use super::connection::Connection;
use super::error::{ClusterError, is_forbidden, is_not_found};
use super::member;
use super::port_forward::{PortForward, forward_port};

/// Timeout for connecting to a key server. It applies separately to the TCP and TLS handshakes, and
/// allows for the latency of port forwarding.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

struct KeyServerClient {
    name: String,
    client: Client,
    _forward: Option<PortForward>,
}

/// Admin clients for a group's running key servers. The primary named in the group's status comes
/// first.
pub struct KeyServerClients {
    group: String,
    peers: Vec<KeyServerClient>,
}

impl KeyServerClients {
    /// Sets up a port forward to each running key server. Fails if none is running or the client
    /// certificate cannot be read.
    pub async fn connect(
        connection: &Connection,
        group: &GetVpnGroup,
    ) -> Result<Self, ClusterError> {
        let group_name = group.name_any();
        require_managed_key_servers(group)?;
        let host = key_server_owner_group_name(group);
        let tls = load_tls_config(connection, &host).await?;
        let pods = connection.namespaced_api::<Pod>();
        let listed = list_pods(&pods, &host).await?;
        let status = group.status.as_ref();
        let primary = status.and_then(|it| it.key_servers.as_ref()?.primary.as_ref());
        let failed = |message| ClusterError::KeyServers { group: host.clone(), message };
        let mut peers = Vec::new();
        for pod in listed.iter().filter(|pod| member::is_pod_running(pod)) {
            let name = pod.name_any();
            let Some(ordinal) = names::parse_pod_ordinal(&host, &name) else {
                continue;
            };
            let forward = forward_port(pods.clone(), &name, ADMIN_PORT).await?;
            let host_name = names::key_server_dns_name(&host, &connection.namespace, ordinal);
            let server_name =
                ServerName::try_from(host_name).map_err(|error| failed(error.to_string()))?;
            let client = Client::new(vec![forward.address.to_string()], tls.clone())
                .with_server_name(server_name)
                .with_connect_timeout(CONNECT_TIMEOUT);
            peers.push(KeyServerClient { name, client, _forward: Some(forward) });
        }
        peers.sort_by_key(|peer| (Some(&peer.name) != primary, peer.name.clone()));
        if peers.is_empty() {
            return Err(failed(format!(
                "no key server is running; see `kubectl -n {} describe getvpngroup {group_name}`",
                connection.namespace
            )));
        }
        Ok(Self { group: group_name, peers })
    }

    /// Creates the set from `(key server name, client)` pairs that need no port forward. Error
    /// messages call them "the key servers of `owner`".
    pub fn from_clients(owner: String, clients: impl Iterator<Item = (String, Client)>) -> Self {
        let peers = clients.map(|(name, client)| KeyServerClient { name, client, _forward: None });
        Self { group: owner, peers: peers.collect() }
    }

    pub fn error(&self, message: &str) -> ClusterError {
        ClusterError::KeyServers { group: self.group.clone(), message: message.to_owned() }
    }

    /// Sends a request to the named key server.
    pub async fn send_request_to_server<T>(
        &self,
        name: &str,
        request: impl AsyncFn(&Client) -> Result<T, ClientError>,
    ) -> Result<T, ClusterError> {
        let response = match self.peers.iter().find(|peer| peer.name == name) {
            Some(peer) => request(&peer.client).await,
            None => Err(ClientError::NoAddress),
        };
        response.map_err(|error| ClusterError::from_admin_error(&self.group, &error))
    }

    /// Queries all key servers and returns each server's name with its status or error.
    pub async fn fetch_statuses(&self) -> Vec<(String, Result<ServerStatus, ClusterError>)> {
        let requests = self.peers.iter().map(|peer| async {
            let response = peer.client.status().await;
            let response =
                response.map_err(|error| ClusterError::from_admin_error(&self.group, &error));
            (peer.name.clone(), response)
        });
        futures::future::join_all(requests).await
    }

    /// Tries a request on each key server until one accepts it. Only the primary (Raft leader)
    /// accepts writes.
    ///
    /// Returns the first non-retryable error, or the last error if all key servers fail.
    pub async fn request<T>(
        &self,
        request: impl AsyncFn(&Client) -> Result<T, ClientError>,
    ) -> Result<T, ClusterError> {
        let mut last_error = ClientError::NoAddress;
        for peer in &self.peers {
            match request(&peer.client).await {
                Ok(response) => return Ok(response),
                Err(error) if should_try_next_server(&error) => last_error = error,
                Err(error) => return Err(ClusterError::from_admin_error(&self.group, &error)),
            }
        }
        Err(ClusterError::from_admin_error(&self.group, &last_error))
    }
}

/// Fails if the group uses external key servers, which the operator does not manage.
pub fn require_managed_key_servers(group: &GetVpnGroup) -> Result<(), ClusterError> {
    match group.spec.external_key_servers {
        Some(_) => Err(ClusterError::Usage(format!(
            "GetVpnGroup `{}` has `externalKeyServers`, which this command does not support; query those key servers for the group's rules, keys and members",
            group.name_any()
        ))),
        None => Ok(()),
    }
}

/// Lists the key server pods of the group named `owner`. Includes pods that are not running.
pub async fn list_pods(pods: &Api<Pod>, owner: &str) -> Result<Vec<Pod>, ClusterError> {
    let selector = labels::for_key_server_pods(owner).into_iter().collect();
    let listed = pods
        .list(&ListParams::default().labels_from(&selector))
        .await
        .map_err(ClusterError::wrap_api_error(format!("list the key servers of {owner}")))?;
    Ok(listed.items)
}

/// Returns whether to retry a failed request on the next key server. The plugin does not follow
/// redirects to the primary, because they point to a cluster-internal address.
fn should_try_next_server(error: &ClientError) -> bool {
    match error {
        ClientError::Address { .. } | ClientError::Connect { .. } | ClientError::Tls { .. } => true,
        ClientError::Refused { body, .. } => {
            matches!(body.code, ErrorCode::NotPrimary | ErrorCode::NoQuorum)
        }
        _ => false,
    }
}

/// Builds a TLS client configuration from the group's admin certificate. Falls back to the
/// read-only certificate if access to the admin Secret is forbidden. Key servers then reject write
/// requests with an explanatory error.
async fn load_tls_config(
    connection: &Connection,
    group: &str,
) -> Result<Arc<ClientConfig>, ClusterError> {
    let secrets = connection.namespaced_api::<Secret>();
    let admin = names::admin_secret_name(group);
    let reader = names::read_only_client_secret_name(group);
    let mut secret_name = format!("{}/{admin}", connection.namespace);
    let mut operation = format!("read the administrator's certificate in Secret {secret_name}");
    let mut found = secrets.get(&admin).await;
    if found.as_ref().is_err_and(is_forbidden) {
        match secrets.get(&reader).await {
            Ok(secret) => {
                secret_name = format!("{}/{reader}", connection.namespace);
                found = Ok(secret);
            }
            Err(_) => operation.push_str(&format!(" or the read-only certificate in {reader}")),
        }
    }
    if found.as_ref().is_err_and(is_not_found) {
        let message = format!(
            "the operator has not created the Secret {secret_name} yet; a new group takes a minute to start"
        );
        return Err(ClusterError::KeyServers { group: group.to_owned(), message });
    }
    let secret = found.map_err(ClusterError::wrap_api_error(operation))?;
    let data = secret.data.unwrap_or_default();
    let unusable = |error: &dyn std::fmt::Display| ClusterError::Credentials {
        name: secret_name.clone(),
        message: error.to_string(),
    };
    let entry = |key: &str| match data.get(key) {
        Some(value) => Ok(value.0.as_slice()),
        None => Err(unusable(&format!("has no `{key}`"))),
    };
    let certificates =
        |name| pem::parse_certificates(entry(name)?, name).map_err(|error| unusable(&error));
    let trusted = certificates("ca.crt")?;
    let chain = certificates("tls.crt")?;
    let key =
        pem::parse_private_key(entry("tls.key")?, "tls.key").map_err(|error| unusable(&error))?;
    runtime::tls::client_builder(trusted)
        .and_then(|client| client.with_client_auth_cert(chain, key))
        .map(Arc::new)
        .map_err(|error| unusable(&error))
}

#[cfg(test)]
mod tests {
    use axum::http::{StatusCode, Uri};
    use axum::{Json, Router};
    use crds::admin::error::ErrorBody;
    use k8s_openapi::ByteString;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use serde_json::json;

    use super::*;

    #[test]
    fn retries_only_server_specific_rejections() {
        let rejected = |code: ErrorCode| ClientError::Refused {
            status: code.http_status(),
            body: ErrorBody { code, message: String::new(), primary: None },
        };
        for code in [ErrorCode::NotPrimary, ErrorCode::NoQuorum] {
            assert!(should_try_next_server(&rejected(code)), "{code:?}");
        }
        // These two codes have the same HTTP status as `NotPrimary`.
        for code in [ErrorCode::SigningKeyConflict, ErrorCode::Superseded] {
            assert!(!should_try_next_server(&rejected(code)), "{code:?}");
        }
    }

    /// Returns a connection to a mock API server that serves `secrets` and returns 403 for all
    /// other Secrets.
    fn api_server(secrets: Vec<Secret>) -> Connection {
        let response = move |uri: Uri| {
            let name = uri.path().rsplit('/').next();
            let found = secrets.iter().find(|it| it.metadata.name.as_deref() == name);
            let response = match found {
                Some(secret) => (StatusCode::OK, Json(json!(secret))),
                None => {
                    let rejection =
                        json!({ "status": "Failure", "code": 403, "message": "may not" });
                    (StatusCode::FORBIDDEN, Json(rejection))
                }
            };
            std::future::ready(response)
        };
        let router: Router = Router::new().fallback(response);
        Connection {
            is_dry_run: false,
            cluster_name: None,
            group_selector: None,
            operator_namespace: None,
            client: kube::Client::new(router, "shop"),
            server: String::new(),
            namespace: "shop".to_owned(),
            all_namespaces: false,
        }
    }

    #[tokio::test]
    async fn falls_back_to_reader_certificate_when_admin_secret_is_forbidden() {
        let issued = rcgen::generate_simple_self_signed(["a".to_owned()]).expect("certificate");
        let certificate = issued.cert.pem();
        let key = issued.signing_key.serialize_pem();
        let secret = |name: &str| {
            let entries = [("ca.crt", &certificate), ("tls.crt", &certificate), ("tls.key", &key)];
            let data =
                entries.map(|(entry, pem)| (entry.to_owned(), ByteString(pem.clone().into())));
            Secret {
                metadata: ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() },
                data: Some(data.into()),
                ..Secret::default()
            }
        };
        let connection = api_server(vec![secret("wan-reader")]);
        assert!(load_tls_config(&connection, "wan").await.is_ok());
        let connection = api_server(vec![secret("other-reader")]);
        let error =
            load_tls_config(&connection, "wan").await.expect_err("neither Secret is readable");
        let message = error.to_string();
        assert!(message.contains("shop/wan-admin") && message.contains("wan-reader"), "{message}");
    }
}
