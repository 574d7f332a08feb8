//! The `status` and `encrypt-status` commands.

use std::collections::BTreeMap;
use std::process::ExitCode;

use crds::member_report::format_flow;
use crds::v1alpha1::{GetVpnGroup, GroupMember, Keying, Problem};
use kube::ResourceExt;
use operator_core::health::{self, REASON_STATUS_STALE, Recorder};
use operator_core::link::is_link_group;
use operator_core::objects::list_utils::{array_items, sorted_unique};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::traffic::verdict::Answer;
use serde_json::{Value, json};

use super::{ClusterSession, link};
use crate::cluster::diagnosis::{self, NamespaceSnapshot, Resource};
use crate::cluster::diagnosis_context::{fetch_operator_objects, record_agents};
use crate::cluster::error::{ClusterError, describe_api_error};
use crate::cluster::keying;
use crate::cluster::object_reference::{Target, resolve_target};
use crate::cluster::table::{self, Column, render, render_section, render_structured};
use crate::cluster::{addresses, member, resources};
use crate::command::CommandError;
use crate::report::list_associations;
use crate::report::traffic::Traffic;

const MEMBER_KEY_COLUMNS: &[Column] = &[
    Column::new("SPI", "/spi"),
    Column::new("PHASE", "/phase"),
    Column::new("ALGORITHM", "/algorithm"),
    Column::new("REMAINING-S", "/remaining"),
    Column::new("SENT", "/sentPackets"),
    Column::new("RECEIVED", "/receivedPackets"),
];
/// Columns of the table that lists the sources of recently dropped packets.
const DROP_SOURCE_COLUMNS: &[Column] = &[
    Column::new("DROPPED-FROM", "/source"),
    Column::new("SENDER-ID", "/senderID"),
    Column::new("REASON", "/reason"),
    Column::new("PACKETS", "/packets"),
    Column::new("LAST-SEEN-S", "/lastSeenSeconds"),
    Column::new("NAME", "/sourceName"),
];
/// Columns of the table that shows a member's effective ACL (local entries and group rules).
const ACCESS_LIST_COLUMNS: &[Column] = &[
    Column::new("NUMBER", "/number"),
    Column::new("FROM", "/origin"),
    Column::new("ACTION", "/action"),
    Column::new("FLOW", "/flow"),
];

impl ClusterSession {
    pub(super) async fn show_statuses(
        &self,
        name: Option<String>,
    ) -> Result<ExitCode, CommandError> {
        let mut groups = Vec::new();
        let mut objects = Vec::new();
        if self.connection.all_namespaces && name.is_none() {
            let all = resources::list_groups(&self.connection, None).await?;
            for group in all.iter().filter(|group| !is_link_group(group)) {
                groups.push((
                    self.in_namespace(&group.namespace().unwrap_or_default()),
                    group.name_any(),
                ));
            }
        }
        if groups.is_empty() {
            groups.push(self.resolve_group(name).await?);
        }
        for (index, (session, group)) in groups.iter().enumerate() {
            if index > 0 && self.output.is_table() {
                try_print!("\n");
            }
            objects.extend(session.show_status(group).await?);
        }
        match objects.as_slice() {
            [] => {}
            [one] => try_print!("{}", render_structured(self.output, one)),
            several => try_print!("{}", render_structured(self.output, &several)),
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns what the group's members have counted, and the ciphers of its policy.
    async fn fetch_encryption(
        &self,
        group: &str,
        object: &GetVpnGroup,
    ) -> Result<(Value, Traffic), ClusterError> {
        let connection = &self.connection;
        let status = object.status.as_ref();
        let mut namespaces = status.into_iter().flat_map(|status| &status.namespaces).flatten();
        let is_shared = namespaces.any(|name| *name != connection.namespace);
        let scope = if is_shared { connection.with_all_namespaces() } else { connection.clone() };
        let mut members: Vec<GroupMember> = scope.list(None, "list GroupMembers").await?;
        members.retain(|it| {
            GroupKey::from_member(it) == GroupKey { namespace: &connection.namespace, name: group }
        });
        let associations = list_associations(connection, group).await?;
        let mut traffic = Traffic::new(&members);
        traffic.judgement.add_lost_namespaces(health::Subject::from(object).stored_problems());
        let mut summary = traffic.summary();
        summary["ciphers"] = json!(sorted_unique(
            associations
                .iter()
                .map(|it| { table::format_json_value(&json!(it.spec.transform.encryption)) })
        ));
        summary["keying"] =
            json!(sorted_unique(associations.iter().map(|it| match it.spec.transform.keying {
                Keying::Group => "Group",
                Keying::Pairs if keying::is_in_policy(it, status) => "Pairs",
                Keying::Pairs => "Pairs (not in effect yet)",
            })));
        Ok((summary, traffic))
    }

    /// Returns the problems of a group, its GroupMembers and its key servers.
    async fn list_problems(
        &self,
        group: &GetVpnGroup,
        members: &kube::Result<Vec<GroupMember>>,
        key_servers: Vec<Value>,
    ) -> Result<Vec<Problem>, ClusterError> {
        let connection = &self.connection;
        let now = diagnosis::unix_now();
        let operator = fetch_operator_objects(connection).await?.check(&connection.namespace, now);
        let mut problems = Vec::new();
        for object in members.iter().flatten() {
            let name = member::namespace_relative_name(connection, object);
            for mut problem in health::read(object, now) {
                problem.object = format!("GroupMember/{name}");
                problems.push(problem);
            }
        }
        problems.retain(|problem| operator.is_none() || problem.reason != REASON_STATUS_STALE);
        if let Err(error) = members {
            let error = describe_api_error(error);
            let message =
                format!("cannot list the GroupMembers, so they were not checked: {error}");
            let remedy = "run the command with permission to `list` groupmembers";
            let mut recorder = Recorder::new("GetVpnGroup", &group.name_any(), &mut problems);
            recorder.add_warning("GroupMembersUnread", &message, remedy);
        }
        let snapshot = NamespaceSnapshot {
            resources: vec![Resource::parse(json!(group))],
            key_servers,
            operator_finding: operator,
            now,
            ..NamespaceSnapshot::default()
        };
        let mut snapshots = BTreeMap::from([(connection.namespace.clone(), snapshot)]);
        record_agents(connection, &mut snapshots).await?;
        problems.extend(snapshots.values().flat_map(diagnosis::diagnose));
        health::sort(&mut problems);
        diagnosis::remove_repetitions(&mut problems, |problem| problem);
        for problem in &mut problems {
            problem.message =
                addresses::replace_ips_with_pod_names(connection, &problem.message).await;
        }
        Ok(problems)
    }

    /// Prints the status, or returns it if the output format is structured.
    async fn show_status(&self, group: &str) -> Result<Option<Value>, CommandError> {
        let connection = &self.connection;
        let object = &resources::get_group(connection, group).await?;
        let group_members = resources::fetch_group_members(connection, object).await;
        let (encryption, traffic) = match self.fetch_encryption(group, object).await {
            Ok((encryption, traffic)) => (encryption, Some(traffic)),
            Err(error) => (json!({ "verdict": format!("unknown: {error}") }), None),
        };
        let servers = resources::fetch_key_server_rows(connection, Some(group)).await?;
        // Show the group's status even if no key server responds.
        let members = resources::fetch_member_rows(connection, Some(group)).await;
        let members_error = members.as_ref().err().map(ToString::to_string);
        let members = members.unwrap_or_default();
        let problems = self.list_problems(object, &group_members, servers.clone()).await?;
        let row = resources::build_group_row(connection, object, Some(&group_members));
        if self.output.is_structured() {
            return Ok(Some(json!({
                "encryption": encryption, "group": row, "problems": problems, "keyServers": servers, "members": members, "membersError": members_error,
            })));
        }
        let cell = |pointer| table::format_cell(&encryption, pointer);
        let verdict = traffic.as_ref().map(|traffic| traffic.judgement.headline());
        let mut lines = vec![("Verdict", verdict.map_or(cell("/verdict"), str::to_owned))];
        let reasons = traffic.iter().flat_map(Traffic::describe_reasons);
        let notes = reasons.chain(traffic.iter().filter_map(Traffic::describe_exclusions));
        let notes = notes.chain(traffic.iter().filter_map(Traffic::describe_border));
        lines.extend(notes.map(|note| ("", note)));
        lines.extend([("Cipher", cell("/ciphers")), ("Keying", cell("/keying"))]);
        try_println!("{}", render_section("Encryption", &lines));
        let status = object.status.clone().unwrap_or_default();
        let name = format!("{}/{group} (id {})", connection.namespace, object.spec.group_id);
        let policy = status.policy.map(|policy| {
            format!(
                "revision {}, {} permit rules, {} security associations",
                policy.revision, policy.permit_rules, policy.security_associations
            )
        });
        let keys = status.keys.map(|keys| {
            format!(
                "epoch {}, last rekey {} (acknowledged {}), next {}",
                keys.epoch,
                table::format_value(&keys.last_rekey_time),
                table::format_value(&keys.last_rekey_acknowledged),
                table::format_value(&keys.next_rekey_time)
            )
        });
        let mut lines = vec![
            ("Name", name),
            ("Ready", table::format_cell(&row, "/ready")),
            ("Rekey", table::format_value(&object.spec.rekey.transport)),
            ("Policy", table::format_value(&policy)),
            ("Keys", table::format_value(&keys)),
            ("Signing key", table::format_value(&status.signing_key.map(|key| key.fingerprint))),
        ];
        lines.extend(status.namespaces.map(|names| ("Namespaces", names.join(", "))));
        try_println!("{}", render_section("Group", &lines));
        try_println!(
            "Key servers\n{}",
            render(self.output, &servers, resources::KEY_SERVER_COLUMNS)
        );
        match members_error {
            Some(error) => try_println!("Members\n  {error}\n"),
            None => try_println!(
                "Members {}\n{}",
                table::format_value(&status.members.map(|members| members.summary)),
                render(self.output, &members, resources::MEMBER_COLUMNS)
            ),
        }
        let links = status.links;
        if !links.is_empty() {
            let rows: Vec<_> = links.iter().map(link::status::build_row).collect();
            try_println!("Links\n{}", render(self.output, &rows, link::status::COLUMNS));
        }
        let (findings, notes): (Vec<_>, Vec<_>) =
            problems.iter().partition(|problem| diagnosis::prevents_all_clear(problem));
        try_println!("Needs attention");
        if traffic.is_some_and(|traffic| traffic.judgement.answer == Answer::No) {
            try_println!("  the verdict is no, for the reasons under Encryption");
            try_println!("    `kubectl getvpn report` lists the plaintext");
        } else if findings.is_empty() {
            try_println!("  nothing");
        }
        for (index, finding) in findings.iter().chain(&notes).enumerate() {
            if index == findings.len() {
                try_println!("\nNotes");
            }
            try_println!("  {}: {}", finding.object, diagnosis::describe(finding));
            try_println!("    {}", finding.remedy);
        }
        Ok(None)
    }

    pub(super) async fn show_encrypt_status(&self, pod: &str) -> Result<ExitCode, CommandError> {
        let (connection, pod) = match resolve_target(&self.connection, pod).await? {
            Target::Pod(connection, pod) => (connection, pod),
            Target::Host(host) => return self.show_host_status(&host),
        };
        let mut state = member::fetch_status_report(&connection, &pod).await?;
        addresses::resolve_dropped_packet_sources(&connection, [&mut state]).await;
        if self.output.is_structured() {
            try_print!("{}", render_structured(self.output, &state));
            return Ok(ExitCode::SUCCESS);
        }
        let firewall = &state["guard"];
        let packets = &state["packets"];
        let lines = [
            ("Ready", format_readiness(&state)),
            (
                "Firewall rules",
                if firewall["installed"] == true { "installed" } else { "missing" }.to_owned(),
            ),
            ("Encrypted packets", packets["sent"].to_string()),
            ("Decrypted packets", packets["received"].to_string()),
            ("Drops", format_counters(&state["drops"])),
            ("Unencrypted packets dropped", format_counters(&firewall["drops"])),
            ("Unencrypted by exception", format_counters(&firewall["bypassed"])),
            ("Source in no permit rule", format_counters(&firewall["unmatched"])),
        ];
        let heading = format!("Member {}/{pod}", connection.namespace);
        try_println!("{}", render_section(&heading, &lines));
        for group in array_items(&state["groups"]) {
            try_println!(
                "Group number {}: registered {} with {}",
                group["groupID"],
                group["registered"],
                group["keyServer"].as_str().unwrap_or("no key server")
            );
            if let Some(error) = group["lastError"].as_str() {
                try_println!("  last failure: {error}");
            }
            let mut keys = group["trafficKeys"].as_array().cloned().unwrap_or_default();
            for key in &mut keys {
                let seconds = key["remainingSeconds"].as_f64().unwrap_or_default();
                key["remaining"] = format!("{seconds:.0}").into();
            }
            try_println!("{}", render(self.output, &keys, MEMBER_KEY_COLUMNS));
            if let Some(offenders) = recent_drop_sources(group) {
                try_println!("{}", render(self.output, offenders, DROP_SOURCE_COLUMNS));
            }
        }
        let mut list = state["accessList"].as_array().cloned().unwrap_or_default();
        for flow in list.iter_mut().filter_map(|it| it.get_mut("flow")) {
            *flow = format_flow(flow.as_str().unwrap_or_default()).into();
        }
        try_println!("Access list: the first matching entry applies");
        try_print!("{}", render(self.output, &list, ACCESS_LIST_COLUMNS));
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the sources of recently dropped packets for one group. Returns `None` if the list is
/// empty or missing. Older sidecars do not report it.
fn recent_drop_sources(group: &Value) -> Option<&[Value]> {
    let last = group["lastOffenders"].as_array()?;
    (!last.is_empty()).then_some(last.as_slice())
}

/// Formats a member's readiness, with the reason if it is not ready.
fn format_readiness(state: &Value) -> String {
    match state["notReady"].as_str() {
        Some(reason) if state["ready"] == false => format!("false: {}", reason.replace('\n', "; ")),
        _ => state["ready"].to_string(),
    }
}

/// Formats the nonzero counters as a comma-separated list.
fn format_counters(value: &Value) -> String {
    let all: Vec<String> = value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, count)| count.as_u64() != Some(0))
        .map(|(name, count)| format!("{name} {count}"))
        .collect();
    if all.is_empty() { "none".to_owned() } else { all.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::OutputFormat;

    #[test]
    fn not_ready_reasons_are_joined_into_one_line() {
        let state = json!({"ready": false, "notReady": "group 7: no keys\ngroup 8: no keys"});
        let expected = "false: group 7: no keys; group 8: no keys";
        assert_eq!(format_readiness(&state), expected);
        assert_eq!(format_readiness(&json!({"ready": true, "notReady": null})), "true");
    }

    #[test]
    fn offender_table_is_rendered_only_when_not_empty() {
        let group = json!({"lastOffenders": [
            {"source": "10.1.0.3", "sourceName": "web", "senderID": 12, "reason": "too_old", "packets": 4, "lastSeenSeconds": 30},
            {"source": "10.1.0.9", "senderID": null, "reason": "clear", "packets": 1, "lastSeenSeconds": 2},
        ]});
        let table = render(
            OutputFormat::Table,
            recent_drop_sources(&group).expect("two offenders"),
            DROP_SOURCE_COLUMNS,
        );
        let rows: Vec<Vec<&str>> =
            table.lines().skip(1).map(|row| row.split_whitespace().collect()).collect();
        let expected = [
            ["10.1.0.3", "12", "too_old", "4", "30", "web"],
            ["10.1.0.9", "-", "clear", "1", "2", "-"],
        ];
        assert_eq!(rows, expected);
        for empty in [json!({"lastOffenders": []}), json!({})] {
            assert_eq!(recent_drop_sources(&empty), None);
        }
    }
}
