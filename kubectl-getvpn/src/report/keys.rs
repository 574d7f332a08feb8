//! The report's tables on keys, certificates, rekeys and evictions. They contain no secret.

use crds::admin::status::GroupStatus;
use crds::v1alpha1::GetVpnGroup;
use k8s_openapi::api::core::v1::{Event, Secret};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::ListParams;
use operator_core::objects::names;
use operator_core::resources::group_sharing::key_server_owner_group_name;
use serde_json::{Value, json};
use x509_parser::pem::Pem;
use zeroize::Zeroizing;

use super::{Section, format_time, now};
use crate::cluster::addresses::namespaced_name;
use crate::cluster::connection::{Connection, list_valid};
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServerClients;
use crate::cluster::resources::to_json;
use crate::cluster::table::{format_cell, format_duration};

pub(super) struct Sections {
    pub(super) keys: Section,
    pub(super) events: Section,
}

fn key_row(
    group: &str,
    kind: &str,
    identifier: &str,
    start: Option<i64>,
    end: Option<i64>,
) -> Value {
    let age =
        start.and_then(|it| u64::try_from(now() - it).ok()).map(|it| format_duration(it * 1000));
    json!([group, kind, identifier, age, end.map(format_time)])
}

impl Sections {
    pub(super) fn new() -> Self {
        Self {
            keys: Section::new(
                "keys",
                "Keys and certificates",
                &["group", "kind", "identifier", "age", "expires"],
                "Members renew their own certificates, which are not listed.",
            ),
            events: Section::new(
                "events",
                "Rekeys and evictions",
                &["group", "time", "event", "detail"],
                "Kubernetes keeps events for an hour by default. The key servers log all of them.",
            ),
        }
    }

    pub(super) async fn add_group(&mut self, connection: &Connection, group: &GetVpnGroup) {
        let name = namespaced_name(group);
        let status = to_json(&group.status);
        if let Some(key) = status.get("signingKey") {
            let created = key["createdTime"]
                .as_str()
                .and_then(|it| it.parse().ok())
                .map(Timestamp::as_second);
            self.keys.rows.push(key_row(
                &name,
                "signing key",
                &format_cell(key, "/fingerprint"),
                created,
                None,
            ));
        }
        let response = async {
            let servers = KeyServerClients::connect(connection, group).await?;
            let group = group.name_any();
            servers
                .request(async |it| Ok((it.group(&group).await?, it.evicted(&group).await?)))
                .await
        }
        .await;
        self.keys.accept(response.as_ref());
        if let Some((status, evicted)) = self.events.accept(response) {
            self.add_group_keys(&name, &status);
            self.events
                .rows
                .extend(evicted.iter().map(|it| json!([name, null, "is evicted", it.identity])));
        }
        self.add_certificates(connection, &name, &key_server_owner_group_name(group)).await;

        let about_group = ListParams::default()
            .fields(&format!("involvedObject.uid={}", group.uid().unwrap_or_default()));
        let events = list_valid::<Event>(connection.namespaced_api(), &about_group).await;
        for event in self
            .events
            .accept(events.map_err(ClusterError::wrap_api_error("list events")))
            .into_iter()
            .flatten()
        {
            if event.reason.as_ref().is_some_and(|reason| {
                ["Rekey", "SigningKey", "Evict"].iter().any(|it| reason.contains(it))
            }) {
                self.events.rows.push(json!([
                    name,
                    event.metadata.creation_timestamp,
                    event.reason,
                    event.message
                ]));
            }
        }
    }

    fn add_group_keys(&mut self, name: &str, status: &GroupStatus) {
        let after = |milliseconds: u64| Some(now().saturating_add_unsigned(milliseconds / 1000));
        for key in &status.traffic_keys {
            let kind =
                format!("traffic key, {}", format_cell(&to_json(&key.state), "").to_lowercase());
            let identifier = format!(
                "SPI {} of {}, IPv{}",
                key.spi, key.security_association, key.address_family
            );
            self.keys.rows.push(key_row(
                name,
                &kind,
                &identifier,
                None,
                after(key.lifetime_left_ms),
            ));
        }
        self.keys.rows.extend(status.rekey_sa.iter().map(|it| {
            key_row(
                name,
                "key encryption key",
                &format!("SPI {}", it.spi),
                None,
                after(it.lifetime_left_ms),
            )
        }));
        if let Some(last) = &status.last_rekey {
            let detail = format!(
                "{}; {} of {} members acknowledged",
                last.reason,
                format_cell(&json!(last.acknowledged), ""),
                last.addressed
            );
            self.events.rows.push(json!([
                name,
                format_time((last.committed_unix_ms / 1000).cast_signed()),
                "last rekey",
                detail
            ]));
        }
        self.events.rows.extend(
            status
                .next_rekey_ms
                .and_then(after)
                .map(|it| json!([name, format_time(it), "next rekey", status.next_rekey_reason])),
        );
    }

    async fn add_certificates(&mut self, connection: &Connection, group: &str, owner: &str) {
        let mut seen = std::collections::BTreeSet::new();
        for name in [
            names::ike_secret_name,
            names::tls_secret_name,
            names::admin_secret_name,
            names::read_only_client_secret_name,
        ]
        .map(|it| it(owner))
        {
            let secret = connection.namespaced_api::<Secret>().get(&name).await;
            let secret = self.keys.accept(secret.map_err(ClusterError::wrap_api_error(format!(
                "read the certificates in Secret {name}"
            ))));
            let files = secret
                .and_then(|it| it.data)
                .into_iter()
                .flatten()
                .map(|(file, it)| (file, Zeroizing::new(it.0)));
            for (_, bytes) in files.filter(|(file, _)| {
                ["ca.crt", "tls.crt", "chain.pem", "trust.pem"].contains(&file.as_str())
            }) {
                for pem in Pem::iter_from_buffer(&bytes)
                    .map_while(Result::ok)
                    .filter(|it| seen.insert(it.contents.clone()))
                {
                    if let Some(it) = self
                        .keys
                        .accept(pem.parse_x509().map_err(|error| format!("Secret {name}: {error}")))
                    {
                        let [start, end] = [it.validity().not_before, it.validity().not_after]
                            .map(|it| Some(it.timestamp()));
                        let kind = if it.is_ca() { "CA certificate" } else { "certificate" };
                        self.keys.rows.push(key_row(
                            group,
                            kind,
                            &format!("{} (Secret {name})", it.subject()),
                            start,
                            end,
                        ));
                    }
                }
            }
        }
    }
}
