//! The key servers of a group, asked by their admin API.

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
use operator_core::{labels, names};
use runtime::pem;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;

use super::connection::Connection;
use super::error::{ClusterError, is_forbidden};
use super::forward::{Forward, forward};
use super::member;

/// How long connection and handshake may take, each: the way leads through the API server.
const CONNECT: Duration = Duration::from_secs(5);

struct Peer {
    name: String,
    client: Client,
    _forward: Forward,
}

/// The key servers of a group that run, the primary first as far as the group's status tells.
pub struct KeyServers {
    group: String,
    peers: Vec<Peer>,
}

impl KeyServers {
    /// Forwards a port of each.
    /// Fails when none runs, or the group's administrator certificate cannot be read.
    pub async fn of(connection: &Connection, group: &GetVpnGroup) -> Result<Self, ClusterError> {
        let own = group.name_any();
        own_key_servers(group)?;
        let host = host_of(group);
        let tls = credentials(connection, &host).await?;
        let pods = connection.named::<Pod>();
        let listed = pods_of(&pods, &host).await?;
        let status = group.status.as_ref();
        let primary = status.and_then(|it| it.key_servers.as_ref()?.primary.as_ref());
        let failed = |message| ClusterError::KeyServers {
            group: host.clone(),
            message,
        };
        let mut peers = Vec::new();
        for pod in listed.iter().filter(|pod| member::is_running(pod)) {
            let name = pod.name_any();
            let Some(ordinal) = names::ordinal(&host, &name) else {
                continue;
            };
            let forward = forward(pods.clone(), &name, ADMIN_PORT).await?;
            let host_name = names::host(&host, &connection.namespace, ordinal);
            let server_name =
                ServerName::try_from(host_name).map_err(|error| failed(error.to_string()))?;
            let client = Client::new(vec![forward.address.to_string()], tls.clone())
                .with_server_name(server_name)
                .with_connect_timeout(CONNECT);
            peers.push(Peer {
                name,
                client,
                _forward: forward,
            });
        }
        peers.sort_by_key(|peer| (Some(&peer.name) != primary, peer.name.clone()));
        if peers.is_empty() {
            return Err(failed(format!(
                "none runs; see `kubectl -n {} describe getvpngroup {own}`",
                connection.namespace
            )));
        }
        Ok(Self { group: own, peers })
    }

    /// What each says of itself: its name, and its status or why there is none.
    pub async fn statuses(&self) -> Vec<(String, Result<ServerStatus, ClusterError>)> {
        let asked = self.peers.iter().map(|peer| async {
            let answer = peer.client.status().await;
            let answer = answer.map_err(|error| ClusterError::key_servers(&self.group, &error));
            (peer.name.clone(), answer)
        });
        futures::future::join_all(asked).await
    }

    /// Makes one request at the primary, or reads at whoever answers first.
    /// Errors: The first refusal that every key server would repeat, or the last answer when nobody could do it.
    pub async fn ask<T>(
        &self,
        request: impl AsyncFn(&Client) -> Result<T, ClientError>,
    ) -> Result<T, ClusterError> {
        let mut last = ClientError::NoAddress;
        for peer in &self.peers {
            match request(&peer.client).await {
                Ok(answer) => return Ok(answer),
                Err(error) if another_may_do_it(&error) => last = error,
                Err(error) => return Err(ClusterError::key_servers(&self.group, &error)),
            }
        }
        Err(ClusterError::key_servers(&self.group, &last))
    }
}

/// Refuses a group whose key servers the operator does not run.
pub fn own_key_servers(group: &GetVpnGroup) -> Result<(), ClusterError> {
    match group.spec.external_key_servers {
        Some(_) => Err(ClusterError::Usage(format!(
            "GetVpnGroup `{}` has `externalKeyServers`: its rules, keys and members are known there",
            group.name_any()
        ))),
        None => Ok(()),
    }
}

/// The group whose key servers serve a group: itself, or the one named by `keyServersFrom`.
pub fn host_of(group: &GetVpnGroup) -> String {
    let from = group.spec.key_servers_from.as_ref();
    from.map_or_else(|| group.name_any(), |from| from.group_ref.name.clone())
}

/// The key servers' pods of a group that has its own, running or not.
/// Fails when the API server does not list them.
pub async fn pods_of(pods: &Api<Pod>, host: &str) -> Result<Vec<Pod>, ClusterError> {
    let selector = labels::key_servers(host).into_iter().collect();
    let listed = pods
        .list(&ListParams::default().labels_from(&selector))
        .await
        .map_err(ClusterError::api(format!("list the key servers of {host}")))?;
    Ok(listed.items)
}

/// Whether it is worth asking the next key server. The way to the primary that a replica names leads inside the cluster;
/// the next one may be it.
fn another_may_do_it(error: &ClientError) -> bool {
    match error {
        ClientError::Address { .. } | ClientError::Connect { .. } | ClientError::Tls { .. } => true,
        ClientError::Refused { body, .. } => {
            matches!(body.code, ErrorCode::NotPrimary | ErrorCode::NoQuorum)
        }
        _ => false,
    }
}

/// The administrator's certificate of a group, or for who may not read that the one for reading alone. With it key servers refuse
/// changes, and say why.
async fn credentials(
    connection: &Connection,
    group: &str,
) -> Result<Arc<ClientConfig>, ClusterError> {
    let secrets = connection.named::<Secret>();
    let (admin, reader) = (names::admin_secret(group), names::reader_secret(group));
    let mut shown = format!("{}/{admin}", connection.namespace);
    let mut doing = format!("read the administrator's certificate in Secret {shown}");
    let mut found = secrets.get(&admin).await;
    if found.as_ref().is_err_and(is_forbidden) {
        match secrets.get(&reader).await {
            Ok(secret) => {
                shown = format!("{}/{reader}", connection.namespace);
                found = Ok(secret);
            }
            Err(_) => doing.push_str(&format!(", nor that for reading alone in {reader}")),
        }
    }
    let secret = found.map_err(ClusterError::api(doing))?;
    let data = secret.data.unwrap_or_default();
    let unusable = |error: &dyn std::fmt::Display| ClusterError::Credentials {
        name: shown.clone(),
        message: error.to_string(),
    };
    let entry = |key: &str| match data.get(key) {
        Some(value) => Ok(value.0.as_slice()),
        None => Err(unusable(&format!("has no `{key}`"))),
    };
    let certificates =
        |name| pem::certificates(entry(name)?, name).map_err(|error| unusable(&error));
    let trusted = certificates("ca.crt")?;
    let chain = certificates("tls.crt")?;
    let key = pem::private_key(entry("tls.key")?, "tls.key").map_err(|error| unusable(&error))?;
    runtime::tls::client_trusting(trusted)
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
    fn a_refusal_that_every_key_server_would_repeat_is_the_answer() {
        let refused = |code: ErrorCode| ClientError::Refused {
            status: code.http_status(),
            body: ErrorBody {
                code,
                message: String::new(),
                primary: None,
            },
        };
        for code in [ErrorCode::NotPrimary, ErrorCode::NoQuorum] {
            assert!(another_may_do_it(&refused(code)), "{code:?}");
        }
        // Both of these have the status of `NotPrimary`.
        for code in [ErrorCode::SigningKeyConflict, ErrorCode::Superseded] {
            assert!(!another_may_do_it(&refused(code)), "{code:?}");
        }
    }

    /// An API server that gives out these Secrets and refuses to tell of all others.
    fn api_server(secrets: Vec<Secret>) -> Connection {
        let answer = move |uri: Uri| {
            let name = uri.path().rsplit('/').next();
            let found = secrets
                .iter()
                .find(|it| it.metadata.name.as_deref() == name);
            let answer = match found {
                Some(secret) => (StatusCode::OK, Json(json!(secret))),
                None => {
                    let refusal = json!({ "status": "Failure", "code": 403, "message": "may not" });
                    (StatusCode::FORBIDDEN, Json(refusal))
                }
            };
            std::future::ready(answer)
        };
        let router: Router = Router::new().fallback(answer);
        Connection {
            client: kube::Client::new(router, "shop"),
            server: String::new(),
            namespace: "shop".to_owned(),
            all_namespaces: false,
        }
    }

    #[tokio::test]
    async fn who_may_not_read_the_administrators_certificate_looks_with_that_of_readers() {
        let issued = rcgen::generate_simple_self_signed(["a".to_owned()]).expect("certificate");
        let (certificate, key) = (issued.cert.pem(), issued.signing_key.serialize_pem());
        let secret = |name: &str| {
            let entries = [
                ("ca.crt", &certificate),
                ("tls.crt", &certificate),
                ("tls.key", &key),
            ];
            let data =
                entries.map(|(entry, pem)| (entry.to_owned(), ByteString(pem.clone().into())));
            Secret {
                metadata: ObjectMeta {
                    name: Some(name.to_owned()),
                    ..ObjectMeta::default()
                },
                data: Some(data.into()),
                ..Secret::default()
            }
        };
        let connection = api_server(vec![secret("wan-reader")]);
        assert!(credentials(&connection, "wan").await.is_ok());
        let connection = api_server(vec![secret("other-reader")]);
        let error = credentials(&connection, "wan").await.expect_err("neither");
        let words = error.to_string();
        assert!(
            words.contains("shop/wan-admin") && words.contains("wan-reader"),
            "{words}"
        );
    }
}
