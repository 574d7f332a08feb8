//! Builds the table that shows each key server's identity, registration address and Raft
//! replication state.

use crds::admin::status::{PeerStatus, ServerStatus};
use crds::v1alpha1::GetVpnGroup;
use kube::ResourceExt;
use operator_core::objects::names;
use operator_core::resources::group_sharing::key_server_owner_group_name;
use serde_json::{Value, json};

use super::{list_groups, to_json};
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServerClients;
use crate::cluster::table::{Column, format_duration};

pub const KEY_SERVER_COLUMNS: &[Column] = &[
    Column::new("GROUP", "/group"),
    Column::new("NAME", "/name"),
    Column::new("ROLE", "/role"),
    Column::new("PRIORITY", "/priority"),
    Column::new("REACHED", "/reachable"),
    Column::new("LAG", "/lag"),
    Column::new("REGISTERED", "/registered"),
    Column::new("VERSION", "/version"),
    Column::new_wide_only("IDENTITY", "/identity"),
    Column::new_wide_only("REGISTRATION-ADDRESS", "/registrationAddress"),
    Column::new_wide_only("TERM", "/term"),
    Column::new_wide_only("APPLIED", "/appliedIndex"),
    Column::new_wide_only("SENT", "/messagesSent"),
    Column::new_wide_only("RECEIVED", "/messagesReceived"),
    Column::new_wide_only("UP", "/up"),
    Column::new_wide_only("ERROR", "/error"),
];

/// Returns one table row per key server. A row combines the server's own status with replication
/// data from the primary (Raft leader).
///
/// An unreachable key server produces an error row. Fails only if [`list_groups`] fails.
pub async fn fetch_key_server_rows(
    connection: &Connection,
    name: Option<&str>,
) -> Result<Vec<Value>, ClusterError> {
    Ok(fetch_key_server_rows_for_groups(connection, list_groups(connection, name).await?).await)
}

/// Returns one table row per key server of the given groups. See [`fetch_key_server_rows`].
pub async fn fetch_key_server_rows_for_groups(
    connection: &Connection,
    groups: Vec<GetVpnGroup>,
) -> Vec<Value> {
    let mut rows = Vec::new();
    for group in groups {
        if group.spec.external_key_servers.is_some() {
            continue;
        }
        let own = group.name_any();
        let space = group.namespace().unwrap_or_default();
        let servers = match KeyServerClients::connect(&connection.with_namespace(&space), &group)
            .await
        {
            Ok(servers) => servers,
            Err(error) => {
                let mut row = json!({"group": own, "namespace": space, "error": error.to_string()});
                if error.is_forbidden() {
                    row["forbidden"] = true.into();
                }
                rows.push(row);
                continue;
            }
        };
        let statuses = servers.fetch_statuses().await;
        let seen: Vec<_> = statuses
            .iter()
            .filter_map(|(_, status)| status.as_ref().ok())
            .flat_map(|status| &status.peers)
            .collect();
        for (pod, status) in &statuses {
            // Prefer the peer status from the primary (Raft leader). Only the primary tracks which
            // key servers are reachable.
            let peer = seen
                .iter()
                .copied()
                .filter(|peer| peer.name == *pod)
                .max_by_key(|peer| peer.reachable.is_some());
            rows.push(build_key_server_row(&group, pod, peer, status));
        }
    }
    rows
}

/// Builds the table row for one key server. `response` is the result of querying the server's
/// status. `peer` is its Raft replication status, if known.
fn build_key_server_row(
    group: &GetVpnGroup,
    pod: &str,
    peer: Option<&PeerStatus>,
    response: &Result<ServerStatus, ClusterError>,
) -> Value {
    let group_name = group.name_any();
    let namespace = group.namespace().unwrap_or_default();
    let host = key_server_owner_group_name(group);
    let identity = crds::pod::key_server_identity(&names::key_server_set_name(&host), &namespace);
    let mut row = json!({
        "group": group_name,
        "namespace": namespace,
        "name": pod,
        "identity": format!("FQDN:{identity}"),
        "registrationAddress": registration_address(group, &host, pod),
    });
    if let Some(peer) = peer {
        row["priority"] = peer.priority.into();
        row["reachable"] = peer.reachable.into();
        row["lag"] = peer.lag.into();
        row["voter"] = peer.voter.into();
    }
    match response {
        Ok(status) => {
            let registered: u32 =
                status.groups.iter().filter(|it| it.name == group_name).map(|it| it.members).sum();
            let sent: u64 = status.peers.iter().map(|it| it.messages_sent).sum();
            let received: u64 = status.peers.iter().map(|it| it.messages_received).sum();
            row["role"] = to_json(&status.role);
            row["term"] = status.term.into();
            row["appliedIndex"] = status.applied_index.into();
            row["version"] = status.version.clone().into();
            row["registered"] = registered.into();
            row["messagesSent"] = sent.into();
            row["messagesReceived"] = received.into();
            row["peers"] = to_json(&status.peers);
            row["up"] = format_duration(status.uptime_seconds.saturating_mul(1000)).into();
        }
        Err(error) => {
            row["role"] = "NoAnswer".into();
            row["error"] = error.to_string().into();
        }
    }
    row
}

/// Returns the address at which members register with a key server, which is its pod IP.
fn registration_address(group: &GetVpnGroup, host: &str, pod: &str) -> Option<String> {
    let ordinal = names::parse_pod_ordinal(host, pod)?;
    let servers = group.status.as_ref()?.key_servers.as_ref()?;
    let mut peers = servers.peers.iter();
    let entry = peers.find(|peer| usize::try_from(peer.ordinal.0) == Ok(ordinal))?;
    entry.address.clone()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::diagnosis::{NamespaceSnapshot, diagnose};
    use crate::cluster::table::{OutputFormat, render};

    fn secondary_row(reachable: Option<bool>) -> Value {
        let group: GetVpnGroup = serde_json::from_value(json!({
            "apiVersion": "getvpn.dev/v1alpha1",
            "kind": "GetVpnGroup",
            "metadata": {"name": "wan", "namespace": "shop"},
            "spec": {"groupID": 7, "keyServers": {}},
            "status": {"keyServers": {"peers": [
                {"ordinal": 0, "role": "Primary", "state": "Up", "address": "10.1.0.4"},
                {"ordinal": 1, "role": "Secondary", "state": "Up", "address": "10.1.0.5"},
            ]}},
        }))
        .expect("a group");
        let peer = |name: &str, priority: u8, sent: u64, received: u64| {
            json!({
                "name": name, "address": format!("{name}:9443"), "priority": priority, "voter": true, "primary": false,
                "messagesSent": sent, "messagesReceived": received, "octetsSent": 0, "octetsReceived": 0,
            })
        };
        let status: ServerStatus = serde_json::from_value(json!({
            "name": "wan-ks-1", "version": "1.2.3", "role": "Secondary", "term": 4, "appliedIndex": 9,
            "peers": [peer("wan-ks-0", 100, 30, 41), peer("wan-ks-1", 75, 0, 0), peer("wan-ks-2", 50, 5, 6)],
            "groups": [], "uptimeSeconds": 60,
        }))
        .expect("a status");
        let own = PeerStatus { reachable, ..status.peers[1].clone() };
        build_key_server_row(&group, "wan-ks-1", Some(&own), &Ok(status))
    }

    #[test]
    fn the_diagnosis_reads_the_fields_of_a_row() {
        let findings = diagnose(&NamespaceSnapshot {
            key_servers: [None, Some(false)].map(secondary_row).into(),
            ..NamespaceSnapshot::default()
        });
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert_eq!(findings[0].reason, "NotReached");
    }

    /// Renders the row of a secondary in a three-server cluster and returns its (heading, cell)
    /// pairs.
    fn render_cells(output: OutputFormat) -> Vec<(String, String)> {
        let rows = [secondary_row(None)];
        let table = render(output, &rows, KEY_SERVER_COLUMNS);
        let mut lines = table.lines().map(str::split_whitespace);
        let heading = lines.next().expect("names");
        let cells = lines.next().expect("cells");
        heading.map(str::to_owned).zip(cells.map(str::to_owned)).collect()
    }

    fn has_cell(cells: &[(String, String)], column: &str, cell: &str) -> bool {
        cells.iter().any(|(name, value)| name == column && value == cell)
    }

    // GET VPN row 48
    #[test]
    fn wide_output_shows_identity_address_and_priority() {
        let wide = render_cells(OutputFormat::Wide);
        for (column, cell) in [
            ("NAME", "wan-ks-1"),
            ("IDENTITY", "FQDN:wan-ks.shop.keyserver.getvpn"),
            ("PRIORITY", "75"),
            ("REGISTRATION-ADDRESS", "10.1.0.5"),
        ] {
            assert!(has_cell(&wide, column, cell), "{column}: {wide:?}");
        }
        let narrow = render_cells(OutputFormat::Table);
        assert!(narrow.iter().all(|(name, _)| name != "IDENTITY"));
    }

    #[test]
    fn wide_output_sums_messages_over_all_peers() {
        let wide = render_cells(OutputFormat::Wide);
        assert!(has_cell(&wide, "SENT", "35"), "{wide:?}");
        assert!(has_cell(&wide, "RECEIVED", "47"), "{wide:?}");
    }
}
