//! Output formatting for `lab status` and `lab capture`.

use operator_core::objects::list_utils::array_items;
use serde_json::{Value, json};

use crate::cli::OutputFormat;
use crate::cluster::table::{align_columns, format_json_value, render_structured};
use testbed::admin::LabAdminClient;
use testbed::capture::AuditReport;
use testbed::control;
use testbed::error::LabError;
use testbed::state::{Lab, Node};

/// Prints the status of a lab's key servers and members.
pub(crate) fn print_status(lab: &Lab, output: OutputFormat) -> Result<(), LabError> {
    let admin = LabAdminClient::new(&lab.name)?;
    let key_servers: Vec<Value> =
        lab.key_servers().map(|node| fetch_key_server_status(&admin, node)).collect();
    let members: Vec<Value> = lab.members().map(fetch_member_status).collect();
    let all = json!({ "lab": lab.name, "keyServers": key_servers, "members": members });
    match output {
        OutputFormat::Name | OutputFormat::Table | OutputFormat::Wide => {
            try_println!("{}", render_key_server_table(&key_servers, output == OutputFormat::Wide));
            let names = lab.groups.iter().map(|group| &group.policy);
            let names: Vec<(u32, &str)> =
                names.map(|policy| (policy.group_id, policy.name.as_str())).collect();
            try_println!("{}", render_member_table(&members, &names, output == OutputFormat::Wide));
        }
        _ => {
            try_print!("{}", render_structured(output, &all))
        }
    }
    Ok(())
}

fn fetch_key_server_status(admin: &LabAdminClient, node: &Node) -> Value {
    let status = node.is_running().then(|| admin.fetch_status(node).ok()).flatten();
    json!({
        "name": node.name,
        "running": node.is_running(),
        "priority": node.priority,
        "identity": node.identity,
        "registration": node.addresses.ipv4,
        "status": status,
    })
}

fn fetch_member_status(node: &Node) -> Value {
    let status = node.is_running().then(|| control::fetch_status(node).ok()).flatten();
    json!({
        "name": node.name,
        "running": node.is_running(),
        "address": node.addresses.ipv4,
        "groups": node.groups,
        "status": status,
    })
}

/// Returns the sum of a JSON object's integer values.
fn sum_counters(counters: &Value) -> u64 {
    let counters = counters.as_object().into_iter().flatten();
    counters.filter_map(|(_, count)| count.as_u64()).sum()
}

fn render_key_server_table(key_servers: &[Value], wide: bool) -> String {
    let headings = "KEY SERVER\tROLE\tPRIORITY\tTERM\tAPPLIED\tMEMBERS\tNEXT REKEY";
    let mut rows = vec![build_header_row(headings, wide.then_some("IDENTITY\tREGISTRATION"))];
    for server in key_servers {
        let status = &server["status"];
        let role = match (&server["running"], &status["role"]) {
            (Value::Bool(false), _) => "Down".to_owned(),
            (_, Value::Null) => "NoAnswer".to_owned(),
            // Show a Raft non-voter as "Learner" instead of "Secondary". A learner cannot become
            // the primary (Raft leader), even if all voters are down.
            _ if is_non_voter(server) => "Learner".to_owned(),
            (_, role) => format_json_value(role),
        };
        let numbers = |field: &'static str| {
            array_items(&status["groups"]).filter_map(move |it| it[field].as_u64())
        };
        let next = numbers("nextRekeyMs").min();
        let mut row = vec![
            format_json_value(&server["name"]),
            role,
            format_json_value(&server["priority"]),
            format_json_value(&status["term"]),
            format_json_value(&status["appliedIndex"]),
            numbers("members").sum::<u64>().to_string(),
            next.map_or_else(|| "-".to_owned(), |next| format!("{} s", next / 1000)),
        ];
        if wide {
            row.extend([
                format_json_value(&server["identity"]),
                format_json_value(&server["registration"]),
            ]);
        }
        rows.push(row);
    }
    align_columns(rows)
}

/// Builds a table's header row from tab-separated column names.
fn build_header_row(always: &str, wide: Option<&str>) -> Vec<String> {
    always.split('\t').chain(wide).map(str::to_owned).collect()
}

/// Returns whether a key server is a secondary without a Raft vote.
fn is_non_voter(server: &Value) -> bool {
    let status = &server["status"];
    let is_learner = |peer: &Value| peer["name"] == server["name"] && peer["voter"] == false;
    status["role"] == "Secondary" && array_items(&status["peers"]).any(is_learner)
}

/// Formats the value of the REGISTERED column for one member and group. Includes the reason if the
/// member is not registered.
fn format_registration_status(member: &Value, group: &Value) -> String {
    let keys = group["trafficKeys"].as_array();
    match (&member["running"], &group["registered"]) {
        (Value::Bool(false), _) => "down".to_owned(),
        (_, Value::Bool(true)) if keys.is_some_and(Vec::is_empty) => "no keys".to_owned(),
        (_, Value::Bool(true)) => "yes".to_owned(),
        _ => match group["reason"].as_str() {
            Some(reason) => format!("no ({reason})"),
            None => "no".to_owned(),
        },
    }
}

/// Renders the member table. `groups` maps group IDs to names.
///
/// The UNMATCHED column counts plaintext packets whose source address matches no rule.
fn render_member_table(members: &[Value], groups: &[(u32, &str)], wide: bool) -> String {
    let headings = "MEMBER\tADDRESS\tGROUP\tREGISTERED\tKEY SERVER\tSENDER-ID\tSENT\tRECEIVED\tDROPS\tCLEAR DROPPED\tUNMATCHED";
    let mut rows = vec![build_header_row(headings, wide.then_some("TRAFFIC KEYS"))];
    for member in members {
        let status = &member["status"];
        // Compute three totals: packets dropped by the data path, plaintext packets dropped by the
        // firewall, and packets whose source matches no rule.
        let firewall = &status["guard"];
        let drops =
            [&status["drops"], &firewall["drops"], &firewall["unmatched"]].map(sum_counters);
        let memberships = status["groups"].as_array();
        for group in memberships.map_or(&[Value::Null][..], Vec::as_slice) {
            let named = groups.iter().find(|(id, _)| group["groupID"] == *id);
            let mut row = vec![
                format_json_value(&member["name"]),
                format_json_value(&member["address"]),
                named.map_or_else(
                    || format_json_value(&group["groupID"]),
                    |(_, name)| (*name).to_owned(),
                ),
                format_registration_status(member, group),
                format_json_value(&group["keyServer"]),
                format_json_value(&group["senderID"]),
                format_json_value(&status["packets"]["sent"]),
                format_json_value(&status["packets"]["received"]),
            ];
            row.extend(drops.map(|count| count.to_string()));
            if wide {
                let key = |it: &Value| {
                    format!(
                        "{}({})",
                        format_json_value(&it["spi"]),
                        format_json_value(&it["phase"])
                    )
                };
                row.push(array_items(&group["trafficKeys"]).map(key).collect::<Vec<_>>().join(","));
            }
            rows.push(row);
        }
    }
    align_columns(rows)
}

/// Prints the audit report of a capture.
pub(crate) fn print_capture_report(report: &AuditReport) -> Result<(), LabError> {
    let lines = [
        ("packets", report.packets),
        ("ESP in UDP", report.esp_in_udp),
        ("raw ESP", report.raw_esp),
        ("IKE and rekeys", report.ike),
        ("other", report.other),
        ("protected, unencrypted", report.clear_protected),
        ("initialisation vectors used twice", report.iv_reused),
        ("not captured", report.capture_dropped),
    ];
    let rows = lines.map(|(name, count)| vec![name.to_owned(), count.to_string()]);
    try_print!("{}", align_columns(rows));
    for flow in &report.clear_flows {
        try_println!(
            "  unencrypted: protocol {} {} -> {}{}",
            flow.protocol,
            flow.source,
            flow.destination,
            flow.ports.map(|(from, to)| format!(", port {from} -> {to}")).unwrap_or_default()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_output_shows_identity_address_and_priority() {
        let servers = [json!({
            "name": "ks-0",
            "running": true,
            "priority": 100,
            "identity": "FQDN:ks-0.keyserver.getvpn",
            "registration": "172.20.0.2",
            "status": { "role": "Primary", "term": 1, "appliedIndex": 7, "groups": [] },
        })];
        let table = render_key_server_table(&servers, true);
        let lines: Vec<Vec<&str>> = table
            .lines()
            .map(|line| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect())
            .collect();
        for (column, cell) in [
            ("KEY SERVER", "ks-0"),
            ("PRIORITY", "100"),
            ("IDENTITY", "FQDN:ks-0.keyserver.getvpn"),
            ("REGISTRATION", "172.20.0.2"),
        ] {
            let at = lines[0].iter().position(|name| *name == column);
            let at = at.unwrap_or_else(|| panic!("{column} is missing: {table}"));
            assert_eq!(lines[1][at], cell, "{table}");
        }
        let narrow = render_key_server_table(&servers, false);
        assert!(!narrow.contains("IDENTITY"), "{narrow}");
    }

    #[test]
    fn a_key_server_without_a_vote_is_a_learner() {
        let server = |name: &str, role: &str| {
            let peers =
                json!([{ "name": "ks-0", "voter": true }, { "name": "ks-1", "voter": false }]);
            json!({ "name": name, "running": true, "status": { "role": role, "peers": peers } })
        };
        let table = render_key_server_table(
            &[server("ks-0", "Primary"), server("ks-1", "Secondary")],
            false,
        );
        assert!(table.contains("Primary") && table.contains("Learner"), "{table}");
        assert!(!table.contains("Secondary"), "{table}");
    }

    #[test]
    fn keyless_or_evicted_member_is_not_shown_as_registered() {
        let member = |group: Value| {
            let member = json!({
                "name": "m-1",
                "running": true,
                "status": { "groups": [group], "guard": { "unmatched": { "unmatched_outbound": 77 } } },
            });
            render_member_table(&[member], &[(4001, "voice")], false)
        };
        let key = json!([{ "spi": "0x1" }]);
        let good = member(json!({ "groupID": 4001, "registered": true, "trafficKeys": key }));
        assert!(good.contains(" yes ") && good.contains("voice"), "{good}");
        assert!(good.trim_end().ends_with("77"), "{good}");
        let empty = member(json!({ "groupID": 4001, "registered": true, "trafficKeys": [] }));
        assert!(empty.contains("no keys"), "{empty}");
        let evicted = json!({ "groupID": 4002, "registered": false, "trafficKeys": key, "reason": "NotAuthorized" });
        let evicted = member(evicted);
        assert!(evicted.contains("no (NotAuthorized)") && evicted.contains("4002"), "{evicted}");
    }
}
