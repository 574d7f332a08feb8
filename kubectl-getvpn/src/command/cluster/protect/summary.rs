//! Reports which pods encrypt at the end of `protect`, and which do not.

use std::collections::BTreeSet;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MigrationStep, Severity};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::health::{self, REASON_QUORUM_ON_ONE_NODE};
use operator_core::link::REASON_PROBES_LOST;
use operator_core::member_status::node_limitations;
use operator_core::migration::pods::target_step;
use operator_core::pods::namespace_protection::{DEFAULT_GROUP_MEMBER_NAME, GroupName};
use operator_core::resources::group_member::pods::{is_finished, is_leaving, runs_member};
use operator_core::resources::group_sharing::GroupKey;

use super::nodes::{UnreadyNodes, node_name};
use super::workloads::{is_stuck_without_network, reason_for_leaving_out};
use crate::cluster::addresses::replace_ips_with_pod_names;
use crate::cluster::connection::Connection;
use crate::cluster::diagnosis;
use crate::cluster::error::ClusterError;
use crate::command::CommandError;

/// Prints the state of `namespaces`. Returns whether all pods that can be members encrypt.
pub(super) async fn print_summary(
    connection: &Connection,
    group: &GroupName,
    namespaces: &BTreeSet<String>,
) -> Result<bool, CommandError> {
    let groups = connection.with_namespace(&group.namespace).namespaced_api::<GetVpnGroup>();
    let group = groups.get(&group.name).await;
    let group = group.map_err(ClusterError::wrap_api_error("read the group"))?;
    let mut members = Vec::new();
    let mut pods = Vec::<Pod>::new();
    for namespace in namespaces {
        let namespaced = connection.with_namespace(namespace);
        let member =
            namespaced.namespaced_api::<GroupMember>().get(DEFAULT_GROUP_MEMBER_NAME).await;
        members.push(member.map_err(ClusterError::wrap_api_error("read the GroupMember"))?);
        pods.append(&mut namespaced.list(None, "list pods").await?);
    }
    let mut nodes = UnreadyNodes::default();
    nodes.refresh(connection).await?;
    let (lines, is_encrypted) = summarize(&group, &members, &pods, &nodes);
    for (member, condition) in node_limitations::list_conditions(&members) {
        let namespace = member.namespace().unwrap_or_default();
        try_println!("Warning for {namespace}: {}.", condition.message);
        if condition.type_ == node_limitations::CONDITION_PLAINTEXT_AFTER_REBOOT {
            try_println!("Add --restart to this command to restart their workloads.");
        }
    }
    let now = diagnosis::unix_now();
    let mut problems = health::read(&group, now);
    problems.extend(members.iter().flat_map(|member| health::read(member, now)));
    // The lines below name pods. This is what they do not cover, and what is about to happen.
    problems.retain(|problem| {
        problem.deadline_time.is_some()
            || [REASON_PROBES_LOST, REASON_QUORUM_ON_ONE_NODE].contains(&&*problem.reason)
    });
    for problem in &problems {
        let level = if problem.needs_attention() { "warning" } else { "note" };
        let message = replace_ips_with_pod_names(connection, &problem.message).await;
        runtime::print_error!("{level}: {message}; {}", problem.remedy);
    }
    try_println!("{}", lines.join("\n"));
    Ok(is_encrypted && problems.iter().all(|problem| problem.severity != Severity::Error))
}

fn summarize(
    group: &GetVpnGroup,
    members: &[GroupMember],
    pods: &[Pod],
    unready_nodes: &UnreadyNodes,
) -> (Vec<String>, bool) {
    let key = GroupKey::from_group(group);
    let mut lines = Vec::new();
    let mut is_encrypted = true;
    let mut has_members = false;
    for pod in pods.iter().filter(|it| !is_finished(it)) {
        let reason = match reason_for_leaving_out(pod) {
            Some(reason) => reason,
            None if unready_nodes.has_pod(pod) => {
                &format!("its node `{}` is not ready", node_name(pod))
            }
            None if is_stuck_without_network(pod) && runs_member(pod) => {
                "it has no network yet, and joins when it starts"
            }
            None if is_stuck_without_network(pod) => "it has no network yet",
            None if is_leaving(pod) => "it is leaving the group",
            None if runs_member(pod) => {
                has_members = true;
                continue;
            }
            None => {
                is_encrypted = false;
                "it has no member yet; run this command again"
            }
        };
        let namespace = pod.namespace().unwrap_or_default();
        let name = pod.name_any();
        lines.push(format!("Pod {namespace}/{name} is left out: {reason}."));
    }
    for member in members {
        let step = member.migration().map_or_else(|| target_step(group, member), |it| it.step);
        if step == MigrationStep::InboundOnly {
            is_encrypted = false;
            lines.push(format!(
                "The pods of {} send plaintext; check `direction` in group {key}.",
                member.namespace().unwrap_or_default()
            ));
        }
    }
    if is_encrypted {
        let observed: Vec<String> = members.iter().filter_map(ResourceExt::namespace).collect();
        let mut all = group.status.iter().flat_map(|it| &it.namespaces).flatten();
        let is_whole_group = all.all(|it| it == key.namespace || observed.contains(it));
        let observed = observed.join(", ");
        lines.push(if !has_members {
            format!("No pod of {observed} is a member yet. New pods will join group {key}.")
        } else if !lines.is_empty() {
            format!("Traffic between the other pods of {observed} is encrypted.")
        } else if is_whole_group {
            format!("Traffic between the pods of group {key} is encrypted.")
        } else {
            format!("Traffic between the pods of {observed} is encrypted.")
        });
    }
    (lines, is_encrypted)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn summary(direction: &str, names: &[&str]) -> (String, bool) {
        let object =
            |spec: Value| json!({ "metadata": { "namespace": "shop", "name": "g" }, "spec": spec });
        let group = from_value(object(json!({ "groupID": 1, "direction": direction })));
        let member = from_value(object(json!({ "groupRef": { "name": "g" } })));
        let pod = |name: &&str| {
            let mut pod = object(
                json!({ "containers": [], "hostNetwork": *name == "host", "nodeName": name }),
            );
            let metadata = &mut pod["metadata"];
            metadata["name"] = json!(name);
            if name.starts_with("old-") {
                metadata["creationTimestamp"] = json!("2020-01-01T00:00:00Z");
            }
            match name.trim_start_matches("old-") {
                "member" => metadata["annotations"] = json!({ "getvpn.dev/node-member": "{}" }),
                "opted-out" => metadata["labels"] = json!({ "getvpn.dev/inject": "disabled" }),
                _ => metadata["labels"] = json!({ "getvpn.dev/role": "member" }),
            }
            from_value(pod).expect("a pod")
        };
        let pods: Vec<Pod> = names.iter().map(pod).collect();
        let (lines, is_encrypted) = summarize(
            &group.expect("a group"),
            &[member.expect("a member")],
            &pods,
            &"dead".into(),
        );
        (lines.join("\n"), is_encrypted)
    }

    #[test]
    fn names_each_pod_that_is_left_out() {
        let whole = "Traffic between the pods of group shop/g is encrypted.";
        assert_eq!(summary("Bidirectional", &["member"]), (whole.to_owned(), true));
        let (text, succeeds) = summary("Bidirectional", &["member", "host", "opted-out", "dead"]);
        for part in [
            "shop/host is left out",
            "shop/opted-out is left out",
            "shop/dead is left out: its node `dead` is not ready",
            "the other pods",
        ] {
            assert!(succeeds && text.contains(part), "{text}");
        }
    }

    #[test]
    fn promises_that_a_pod_without_a_network_joins_only_if_it_has_a_member() {
        for (pod, joins) in [("old-member", true), ("old-only-labelled", false)] {
            let (text, _) = summary("Bidirectional", &[pod]);
            assert!(text.contains("no network yet") && text.contains("joins") == joins, "{text}");
        }
    }

    #[test]
    fn does_not_report_plaintext_as_encrypted() {
        for (direction, pods, expected) in [
            ("Bidirectional", &["opted-out"][..], true),
            ("Bidirectional", &["member", "only-labelled"], false),
            ("ReceiveOnly", &["member"], false),
        ] {
            let (text, succeeds) = summary(direction, pods);
            assert!(!text.contains("encrypted") && succeeds == expected, "{text}");
        }
    }
}
