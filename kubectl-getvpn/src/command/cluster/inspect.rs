//! The `status` and `encrypt-status` commands.

use std::process::ExitCode;

use serde_json::{Value, json};

use super::Session;
use crate::cluster::diagnosis::diagnose_group;
use crate::cluster::table::{self, Column, items, page, render, whole};
use crate::cluster::{addresses, member, reference, resources};
use crate::command::Failure;

const MEMBER_KEYS: &[Column] = &[
    Column::new("SPI", "/spi"),
    Column::new("PHASE", "/phase"),
    Column::new("ALGORITHM", "/algorithm"),
    Column::new("REMAINING-S", "/remaining"),
    Column::new("SENT", "/sentPackets"),
    Column::new("RECEIVED", "/receivedPackets"),
];
/// Columns for the most recent senders of packets that a member dropped.
const OFFENDERS: &[Column] = &[
    Column::new("DROPPED-FROM", "/source"),
    Column::new("SENDER-ID", "/senderID"),
    Column::new("REASON", "/reason"),
    Column::new("PACKETS", "/packets"),
    Column::new("LAST-SEEN-S", "/lastSeenSeconds"),
    Column::new("NAME", "/sourceName"),
];
/// Columns of the merged access list of a member.
const ACCESS_LIST: &[Column] = &[
    Column::new("NUMBER", "/number"),
    Column::new("FROM", "/origin"),
    Column::new("ACTION", "/action"),
    Column::new("FLOW", "/flow"),
];

impl Session {
    pub(super) async fn status(&self, group: &str) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let rows = resources::group_rows(to, Some(group)).await?;
        let Some(object) = rows.first() else {
            return Ok(ExitCode::FAILURE);
        };
        let servers = resources::key_server_rows(to, Some(group)).await?;
        // Show the group's status even if no key server responds.
        let members = resources::member_rows(to, Some(group)).await;
        let members_error = members.as_ref().err().map(ToString::to_string);
        let members = members.unwrap_or_default();
        if self.output.is_whole() {
            let all = json!({
                "group": object, "keyServers": servers, "members": members, "membersError": members_error,
            });
            say_text!("{}", whole(self.output, &all));
            return Ok(ExitCode::SUCCESS);
        }
        let text = |pointer: &str| table::text(object.pointer(pointer).unwrap_or(&Value::Null));
        let name = format!("{}/{group} (id {})", to.namespace, text("/spec/groupID"));
        let policy = format!(
            "revision {}, {} permit rules, {} security associations",
            text("/status/policy/revision"),
            text("/status/policy/permitRules"),
            text("/status/policy/securityAssociations")
        );
        let keys = format!(
            "epoch {}, last rekey {} (acknowledged {}), next {}",
            text("/status/keys/epoch"),
            text("/status/keys/lastRekeyTime"),
            text("/status/keys/lastRekeyAcknowledged"),
            text("/status/keys/nextRekeyTime")
        );
        let mut lines = vec![
            ("Name", name),
            ("Ready", text("/ready")),
            ("Rekey", text("/spec/rekey/transport")),
            ("Policy", policy),
            ("Keys", keys),
            ("Signing key", text("/status/signingKey/fingerprint")),
        ];
        if object["status"]["namespaces"].is_array() {
            let names = items(&object["status"]["namespaces"]).map(table::text);
            lines.push(("Namespaces", Vec::from_iter(names).join(", ")));
        }
        say!("{}", page("Group", &lines));
        say!(
            "Key servers\n{}",
            render(self.output, &servers, resources::KEY_SERVERS)
        );
        match members_error {
            Some(error) => say!("Members\n  {error}\n"),
            None => say!(
                "Members {}\n{}",
                text("/status/members/summary"),
                render(self.output, &members, resources::MEMBERS)
            ),
        }
        let findings = diagnose_group(object, servers);
        say!("Needs attention");
        if findings.is_empty() {
            say!("  nothing");
        }
        for finding in findings {
            say!("  {}: {}", finding.object, finding.message);
            say!("    {}", finding.remedy);
        }
        Ok(ExitCode::SUCCESS)
    }

    pub(super) async fn encrypt_status(&self, pod: &str) -> Result<ExitCode, Failure> {
        let pod = reference::pod(&self.connection, pod).await?;
        let mut state = member::state(&self.connection, &pod).await?;
        addresses::name_offenders(&self.connection, [&mut state]).await;
        if self.output.is_whole() {
            say_text!("{}", whole(self.output, &state));
            return Ok(ExitCode::SUCCESS);
        }
        let (guard, packets) = (&state["guard"], &state["packets"]);
        let lines = [
            ("Ready", readiness(&state)),
            ("Firewall rules", guard["installed"].to_string()),
            ("Encrypted packets", packets["sent"].to_string()),
            ("Decrypted packets", packets["received"].to_string()),
            ("Drops", counters(&state["drops"])),
            ("Unencrypted packets dropped", counters(&guard["drops"])),
            ("Unencrypted by exception", counters(&guard["bypassed"])),
            ("Source in no permit rule", counters(&guard["unmatched"])),
        ];
        let heading = format!("Member {}/{pod}", self.connection.namespace);
        say!("{}", page(&heading, &lines));
        for group in items(&state["groups"]) {
            say!(
                "Group number {}: registered {} with {}",
                group["groupID"],
                group["registered"],
                group["keyServer"].as_str().unwrap_or("no key server")
            );
            if let Some(error) = group["lastError"].as_str() {
                say!("  last failure: {error}");
            }
            let mut keys = group["trafficKeys"].as_array().cloned().unwrap_or_default();
            for key in &mut keys {
                let seconds = key["remainingSeconds"].as_f64().unwrap_or_default();
                key["remaining"] = format!("{seconds:.0}").into();
            }
            say!("{}", render(self.output, &keys, MEMBER_KEYS));
            if let Some(offenders) = offenders(group) {
                say!("{}", render(self.output, offenders, OFFENDERS));
            }
        }
        let list = state["accessList"].as_array().cloned().unwrap_or_default();
        say!("Access list: the first matching entry applies");
        say_text!("{}", render(self.output, &list, ACCESS_LIST));
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the most recent senders of dropped packets in a group. Returns `None` if there are none,
/// or if the sidecar is too old to report them.
fn offenders(group: &Value) -> Option<&[Value]> {
    let last = group["lastOffenders"].as_array()?;
    (!last.is_empty()).then_some(last.as_slice())
}

/// Formats a member's readiness, with the reason if it is not ready.
fn readiness(state: &Value) -> String {
    match state["notReady"].as_str() {
        Some(why) if state["ready"] == false => format!("false: {}", why.replace('\n', "; ")),
        _ => state["ready"].to_string(),
    }
}

/// Formats the nonzero counters as a comma-separated list.
fn counters(value: &Value) -> String {
    let all: Vec<String> = value
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, count)| count.as_u64() != Some(0))
        .map(|(name, count)| format!("{name} {count}"))
        .collect();
    if all.is_empty() {
        "none".to_owned()
    } else {
        all.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Output;

    #[test]
    fn a_member_that_is_not_ready_says_in_one_line_what_is_missing() {
        let state = json!({"ready": false, "notReady": "group 7: no keys\ngroup 8: no keys"});
        let said = "false: group 7: no keys; group 8: no keys";
        assert_eq!(readiness(&state), said);
        assert_eq!(readiness(&json!({"ready": true, "notReady": null})), "true");
    }

    #[test]
    fn those_whose_packets_were_dropped_are_a_table_and_nobody_is_none() {
        let group = json!({"lastOffenders": [
            {"source": "10.1.0.3", "sourceName": "web", "senderID": 12, "reason": "too_old", "packets": 4, "lastSeenSeconds": 30},
            {"source": "10.1.0.9", "senderID": null, "reason": "clear", "packets": 1, "lastSeenSeconds": 2},
        ]});
        let table = render(
            Output::Table,
            offenders(&group).expect("two offenders"),
            OFFENDERS,
        );
        let rows: Vec<Vec<&str>> = table
            .lines()
            .skip(1)
            .map(|row| row.split_whitespace().collect())
            .collect();
        let expected = [
            ["10.1.0.3", "12", "too_old", "4", "30", "web"],
            ["10.1.0.9", "-", "clear", "1", "2", "-"],
        ];
        assert_eq!(rows, expected);
        for nobody in [json!({"lastOffenders": []}), json!({})] {
            assert_eq!(offenders(&nobody), None);
        }
    }
}
