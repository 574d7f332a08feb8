//! The `exposure` command, which lists the unencrypted flows recorded in GroupMember statuses.

use std::collections::BTreeMap;
use std::process::ExitCode;

use crds::feed::Treatment;
use crds::v1alpha1::{
    Edge, ExposureReason, ExposureStatus, FlowDirection, GroupMember, OutgoingPlaintext,
};
use kube::ResourceExt;
use kube::api::ListParams;
use operator_core::objects::list_utils::sorted_unique;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::strictness::{
    build_public_networks, current_outgoing_plaintext, desired_outgoing_plaintext,
};
use serde_json::{Value, json};

use super::ClusterSession;
use crate::cli::OutputFormat;
use crate::cluster::addresses::namespaced_name;
use crate::cluster::exposure::exceptions::{build_bypass_entries, build_outgoing_spec};
use crate::cluster::exposure::{PeerIndex, UnencryptedFlowRow};
use crate::cluster::hosts::{list_hosts, list_nodes};
use crate::cluster::resources::get_group;
use crate::cluster::table::{align_columns, format_age, render_structured};
use crate::command::CommandError;
use crate::report::traffic::{describe_reason, format_port};

impl ClusterSession {
    pub(super) async fn show_exposure(&self, if_strict: bool) -> Result<ExitCode, CommandError> {
        let members: Vec<GroupMember> = self.connection.list(None, "list GroupMembers").await?;
        if members.is_empty() {
            return Err(CommandError::usage_error(
                "there is no GroupMember, so no traffic is encrypted or monitored; create one with `kubectl getvpn protect`",
            ));
        }
        let peers = self.load_peer_index().await;
        let mut objects = Vec::new();
        let mut pages = Vec::new();
        for member in &members {
            let status = member.status.as_ref().and_then(|it| it.exposure.as_ref());
            let mut rows = status.map(|it| peers.aggregate_flows(&it.flows)).unwrap_or_default();
            let is_for_pods = member.spec.host.is_none();
            let outgoing: Vec<_> = rows
                .extract_if(.., |row| if_strict && is_for_pods && row.is_outgoing_plaintext())
                .collect();
            rows.retain(|it| !if_strict || it.is_inbound_from_non_member());
            let (desired, outgoing_spec) = if if_strict && is_for_pods {
                self.propose_limit(member, &outgoing).await
            } else {
                Default::default()
            };
            let exceptions = if if_strict { build_bypass_entries(&rows) } else { BTreeMap::new() };
            let mut page = format!(
                "GroupMember {}: {}\n",
                namespaced_name(member),
                describe_monitoring_coverage(status)
            );
            if !outgoing.is_empty() {
                page += "\nThese outgoing flows are not encrypted:\n\n";
                page += &render_flow_table(&outgoing, &[], true);
                page += "\nTo forbid all other outgoing plaintext, merge this into the GroupMember's `spec`:\n\n";
                page += &render_structured(OutputFormat::Yaml, &outgoing_spec);
            } else if desired > OutgoingPlaintext::Allow && status.is_some() {
                page += "\n`outgoingPlaintext` drops no flow, and needs no exception.\n";
            }
            if status.is_some() && (!outgoing.is_empty() || desired > OutgoingPlaintext::Allow) {
                page += "\nIf you also set `outsiders: Deny`, it refuses these flows:\n\n";
            }
            if status.is_some() {
                let traffic = member.status.as_ref().and_then(|it| it.traffic.as_ref());
                page += &render_flow_table(&rows, traffic.map_or(&[], |it| &it.edges), if_strict);
            }
            if !exceptions.is_empty() {
                page += "\nTo allow these flows, add this to its `spec`:\n\n";
                page += &render_structured(OutputFormat::Yaml, &exceptions);
                if !outgoing.is_empty() {
                    page +=
                        "\nThe two proposals are independent. To apply both, join their lists.\n";
                }
            }
            let lasting = outgoing.iter().filter(|row| row.reason != ExposureReason::Migrating);
            let unselectable =
                rows.iter().chain(lasting).filter(|it| if_strict && it.is_unselectable_pod());
            let unselectable = sorted_unique(unselectable.map(|it| it.peer.as_str())).join(", ");
            if !unselectable.is_empty() {
                page += &format!(
                    "\nNo exception is proposed for {unselectable}, because the next pod may get such an address. Protect their namespaces, or select them by label in `bypassPods`.\n"
                );
            }
            pages.push(page);
            let mut object = json!(status);
            for (field, value) in [
                ("namespace", json!(member.namespace())),
                ("name", json!(member.name_any())),
                ("observed", json!(status.is_some())),
                ("flows", json!(rows)),
                ("exceptions", json!(exceptions)),
            ] {
                object[field] = value;
            }
            if if_strict && is_for_pods {
                object["outgoingFlows"] = json!(outgoing);
                object["outgoingExceptions"] = json!(outgoing_spec);
            }
            objects.push(object);
        }
        try_print!(
            "{}",
            if self.output.is_structured() {
                render_structured(self.output, &objects)
            } else {
                pages.join("\n")
            }
        );
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the limit that the GroupMember asks for, and the `spec` that lets `rows` pass.
    async fn propose_limit(
        &self,
        member: &GroupMember,
        rows: &[UnencryptedFlowRow],
    ) -> (OutgoingPlaintext, BTreeMap<&'static str, Value>) {
        let key = GroupKey::from_member(member);
        // A tenant may not read the group. The rehearsal then names what this misses.
        let group = get_group(&self.connection.with_namespace(key.namespace), key.name).await.ok();
        let desired = match &group {
            Some(group) => desired_outgoing_plaintext(group, member),
            None => member.spec.outgoing_plaintext.max(current_outgoing_plaintext(member)),
        };
        let networks = build_public_networks(&Vec::from_iter(&group));
        (desired, build_outgoing_spec(rows, desired, |address| networks.may_be_public(address)))
    }

    /// Builds an index from IP address to pod, Service or node name. Objects that cannot be listed
    /// are omitted, so the output shows their IP addresses.
    async fn load_peer_index(&self) -> PeerIndex {
        let connection = &self.connection;
        let params = ListParams::default();
        let pods = connection
            .list_in_accessible_namespaces(&params, "list pods")
            .await
            .unwrap_or_default();
        let services = connection
            .list_in_accessible_namespaces(&params, "list Services")
            .await
            .unwrap_or_default();
        let nodes = list_nodes(connection).await.unwrap_or_default();
        PeerIndex::new(&pods, &services, &nodes)
            .with_hosts(list_hosts(connection).await.unwrap_or_default())
    }
}

/// Describes how long unencrypted flows have been monitored, and whether any data is missing.
fn describe_monitoring_coverage(status: Option<&ExposureStatus>) -> String {
    let Some(status) = status else {
        return "not observed; flows are reported only by running pods that a member-to-member rule covers"
            .to_owned();
    };
    let since = format_age(&status.since_time);
    let updated = format_age(&status.update_time);
    let mut lines = vec![format!(
        "observed for {since}, updated {updated} ago; a flow is listed for an hour after its last packet"
    )];
    let overflow = status.overflow_time.as_ref().map(format_age);
    lines.extend(overflow.map(|it| format!("incomplete: a pod's flow table overflowed {it} ago")));
    for (count, description) in [
        (status.omitted_flows, "more flows are not listed"),
        (status.unobserved_pods, "pods do not report"),
    ] {
        lines.extend((count > 0).then(|| format!("incomplete: {count} {description}")));
    }
    lines.join("\n")
}

fn render_flow_table(rows: &[UnencryptedFlowRow], edges: &[Edge], if_strict: bool) -> String {
    if rows.is_empty() {
        return format!(
            "No {} was seen.\n",
            if if_strict { "connection from an outsider" } else { "unencrypted flow" }
        );
    }
    let cells = |row: &UnencryptedFlowRow| {
        let direction = if row.direction == FlowDirection::Inbound { "in" } else { "out" };
        let port = format_port(row.protocol_number, row.port);
        let treatment = match row.reason {
            ExposureReason::Outsider => Treatment::Outsider,
            ExposureReason::Refused => Treatment::OutsiderRefused,
            ExposureReason::Migrating => Treatment::Migrating,
            ExposureReason::NoRule => Treatment::NoRule,
            ExposureReason::Exception => Treatment::Exception,
        };
        let is_same = |it: &&Edge| {
            (&it.workload, it.direction, it.protocol_number, it.port)
                == (&row.workload, row.direction, row.protocol_number, row.port)
                && row.peer.ends_with(&it.peer)
        };
        let exceptions = edges.iter().filter(is_same).filter_map(|it| it.exception.clone());
        vec![
            row.workload.clone(),
            row.peer.clone(),
            format!("{direction} {port}"),
            format_age(&row.last_seen_time),
            if (row.direction, row.reason) == (FlowDirection::Outbound, ExposureReason::Refused) {
                "dropped: would not be encrypted".to_owned()
            } else {
                describe_reason(treatment, &exceptions.collect())
            },
        ]
    };
    let headings = ["WORKLOAD", "PEER", "PORT", "LAST-SEEN", "REASON"].map(str::to_owned).to_vec();
    align_columns(std::iter::once(headings).chain(rows.iter().map(cells)))
}
