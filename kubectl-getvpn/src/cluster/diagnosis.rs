//! What is wrong with a group, and what to do about it.
//!
//! Pure: it judges what was gathered. The most urgent finding comes first.

mod conditions;
mod key_servers;
mod members;
mod membership;
mod multicast;
mod operator;
mod pods;
mod workloads;

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use operator_core::key_server::status::KEY_SERVER_MISMATCH;
use serde::Serialize;
use serde_json::Value;

use super::table::items;

pub use operator::Operators;

/// How urgent a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub enum Severity {
    /// Traffic is lost or unencrypted, or will be soon.
    Error,
    /// Something is not as it should be.
    Warning,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// Kind and name of the object.
    pub object: String,
    /// A stable word for the cause.
    pub reason: String,
    pub message: String,
    pub remedy: String,
}

/// Findings about one object.
struct About<'a> {
    object: String,
    findings: &'a mut Vec<Finding>,
}

fn about(object: String, findings: &mut Vec<Finding>) -> About<'_> {
    About { object, findings }
}

impl About<'_> {
    fn add(&mut self, severity: Severity, reason: &str, message: &str, remedy: &str) {
        self.findings.push(Finding {
            severity,
            object: self.object.clone(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            remedy: remedy.to_owned(),
        });
    }

    fn error(&mut self, reason: &str, message: &str, remedy: &str) {
        self.add(Severity::Error, reason, message, remedy);
    }

    fn warning(&mut self, reason: &str, message: &str, remedy: &str) {
        self.add(Severity::Warning, reason, message, remedy);
    }
}

/// What is known of a namespace.
#[derive(Debug, Default)]
pub struct Facts {
    /// GetVpnGroups, SecurityAssociations and GroupMembers, as JSON.
    pub resources: Vec<Value>,
    /// Pods of key servers and pods with a sidecar, as JSON.
    pub pods: Vec<Value>,
    /// Pods without a part in any group.
    pub others: Vec<ObjectMeta>,
    /// Labels of pods that workloads make when they are scaled up or their time comes.
    pub to_come: Vec<BTreeMap<String, String>>,
    /// StatefulSets of key servers whose pods the API server refuses, and why.
    pub refused: Vec<(String, String)>,
    /// Whether the namespace has the label `getvpn.dev/injection=protect`.
    pub has_protect_label: bool,
    /// Why no operator looks after the namespace, if none does.
    pub unattended: Option<Finding>,
    /// Rows of key servers, as [`super::resources::key_server_rows`] gives them.
    pub key_servers: Vec<Value>,
    /// States of members by pod, as their sidecars tell.
    pub members: Vec<(String, Value)>,
    /// Pods whose sidecars run and did not tell, and why.
    pub silent: Vec<(String, String)>,
}

/// All findings, the most urgent first.
pub fn diagnose(facts: &Facts) -> Vec<Finding> {
    let mut findings: Vec<Finding> = facts.unattended.iter().cloned().collect();
    for object in &facts.resources {
        conditions::diagnose(object, &mut findings);
        // A group's row may come with its GroupMembers.
        for member in items(&object["groupMembers"]) {
            conditions::diagnose(member, &mut findings);
        }
        let unread = text(&object["groupMembersError"]);
        if !unread.is_empty() {
            let message =
                format!("its GroupMembers cannot be read, so nothing is known of them: {unread}");
            let remedy = "ask someone with permission to `list` groupmembers";
            about(named(object), &mut findings).warning("GroupMembersUnread", &message, remedy);
        }
    }
    for server in &facts.key_servers {
        key_servers::diagnose(server, &mut findings);
    }
    for pod in &facts.pods {
        pods::diagnose(pod, &mut findings);
    }
    for (pod, state) in &facts.members {
        members::diagnose(pod, state, &mut findings);
    }
    for (pod, error) in &facts.silent {
        let message = format!("its sidecar runs and cannot be asked for its state: {error}");
        let remedy = format!(
            "`kubectl getvpn logs {pod}` shows what it waits for; asking needs the right to `create` pods/exec"
        );
        about(format!("Pod/{pod}"), &mut findings).warning("SidecarSilent", &message, &remedy);
    }
    membership::diagnose(facts, &mut findings);
    multicast::diagnose(facts, &mut findings);
    workloads::diagnose(facts, &mut findings);
    // Whatever else is wrong may come from key servers that do not hold the same keys.
    findings.sort_by_cached_key(|it| (it.reason != KEY_SERVER_MISMATCH, it.clone()));
    findings.dedup();
    findings
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn named(object: &Value) -> String {
    let (kind, name) = (text(&object["kind"]), text(&object["metadata"]["name"]));
    format!("{kind}/{name}")
}

#[cfg(test)]
mod tests {
    use operator_core::group_member::coverage::NO_PERMIT_RULE;

    use super::*;
    use serde_json::json;

    fn group(conditions: &Value) -> Value {
        json!({"kind": "GetVpnGroup", "metadata": {"name": "wan"}, "status": {"conditions": conditions}})
    }

    fn reasons(facts: &Facts) -> Vec<String> {
        diagnose(facts).into_iter().map(|it| it.reason).collect()
    }

    #[test]
    fn a_healthy_group_has_no_findings() {
        let facts = Facts {
            resources: vec![group(&json!([
                {"type": "Ready", "status": "True", "reason": "Ready", "message": ""},
                {"type": "KeyServersAvailable", "status": "True", "reason": "QuorumHealthy", "message": ""},
            ]))],
            key_servers: vec![json!({"name": "wan-ks-0", "role": "Primary", "reachable": true})],
            members: vec![(
                "web-0".to_owned(),
                json!({"guard": {"installed": true, "drops": {"clear_inbound": 0}}, "drops": {}, "groups": [{"groupID": 1, "registered": true}]}),
            )],
            pods: vec![
                json!({"metadata": {"name": "web-0"}, "status": {"conditions": [{"type": "PodScheduled", "status": "True"}]}}),
            ],
            ..Facts::default()
        };
        assert_eq!(diagnose(&facts), Vec::new());
    }

    #[test]
    fn the_cause_is_named_once_and_errors_come_before_warnings() {
        let facts = Facts {
            resources: vec![group(&json!([
                {"type": "Ready", "status": "False", "reason": "RekeyOverdue", "message": "late"},
                {"type": "KeysCurrent", "status": "False", "reason": "RekeyOverdue", "message": "late"},
                {"type": "SenderSpaceLow", "status": "True", "reason": "SenderSpaceLow", "message": "low"},
            ]))],
            ..Facts::default()
        };
        assert_eq!(reasons(&facts), ["RekeyOverdue", "SenderSpaceLow"]);
    }

    #[test]
    fn what_only_the_summary_says_and_what_holds_but_not_for_long_are_found() {
        let facts = Facts {
            resources: vec![group(&json!([
                {"type": "Ready", "status": "False", "reason": "Provisioning", "message": "2 of 3 key servers are ready"},
                {"type": "KeyServersAvailable", "status": "True", "reason": "QuorumAtRisk", "message": "2 of 3 answer"},
                {"type": "Reconciling", "status": "True", "reason": "Provisioning", "message": "waiting"},
            ]))],
            ..Facts::default()
        };
        assert_eq!(reasons(&facts), ["Provisioning", "QuorumAtRisk"]);
    }

    #[test]
    fn pods_that_no_rule_encrypts_are_an_error_for_their_namespace_and_on_the_page_of_their_group()
    {
        let conditions = json!([
            {"type": "Ready", "status": "False", "reason": NO_PERMIT_RULE, "message": "`web-0` (10.244.1.7)"},
            {"type": "TrafficInClear", "status": "True", "reason": NO_PERMIT_RULE, "message": "`web-0` (10.244.1.7)"},
        ]);
        let member = json!({"kind": "GroupMember", "metadata": {"name": "web"}, "status": {"conditions": conditions}});
        let ready = json!([{"type": "Ready", "status": "True", "reason": "Ready", "message": ""}]);
        let mut row = group(&ready);
        row["groupMembers"] = json!([member]);
        for resources in [vec![group(&ready), member], vec![row.clone()]] {
            let facts = Facts {
                resources,
                ..Facts::default()
            };
            let findings = diagnose(&facts);
            assert_eq!(findings.len(), 1, "{findings:?}");
            assert_eq!(findings[0].object, "GroupMember/web");
            assert_eq!(findings[0].severity, Severity::Error);
            assert!(findings[0].message.contains("10.244.1.7"), "{findings:?}");
            assert!(findings[0].remedy.contains("Permit"), "{findings:?}");
        }
        row["groupMembers"] = Value::Null;
        row["groupMembersError"] = "forbidden".into();
        let facts = Facts {
            resources: vec![row],
            ..Facts::default()
        };
        assert_eq!(reasons(&facts), ["GroupMembersUnread"]);
    }

    // GET VPN row 225
    #[test]
    fn a_key_server_with_another_signing_key_is_the_first_finding_whatever_else_is_wrong() {
        let mismatch = "`wan-ks-2` is not admitted: it signs rekeys of `wan` with sha256:bb, this one with sha256:aa";
        let facts = Facts {
            resources: vec![
                json!({"kind": "GetVpnGroup", "metadata": {"name": "a"}, "status": {"conditions": [
                    {"type": "KeysCurrent", "status": "False", "reason": "Expired", "message": "late"},
                ]}}),
                group(&json!([
                    {"type": "Ready", "status": "False", "reason": KEY_SERVER_MISMATCH, "message": mismatch},
                    {"type": "KeyServersAvailable", "status": "False", "reason": "A", "message": "few"},
                    {"type": "SigningKeyReady", "status": "False", "reason": KEY_SERVER_MISMATCH, "message": mismatch},
                ])),
            ],
            key_servers: vec![json!({"name": "wan-ks-0", "role": "NoQuorum"})],
            ..Facts::default()
        };
        let findings = diagnose(&facts);
        assert!(findings.len() > 1, "{findings:?}");
        assert_eq!(findings[0].reason, KEY_SERVER_MISMATCH);
        assert_eq!(findings[0].severity, Severity::Error);
        assert!(findings[0].message.contains(mismatch), "{findings:?}");
    }

    #[test]
    fn a_member_without_keys_and_one_that_meets_clear_traffic_are_found_with_their_runbooks() {
        let facts = Facts {
            members: vec![
                (
                    "a".to_owned(),
                    json!({"guard": {"installed": true}, "groups": [{"groupID": 7, "registered": false, "lastError": "no answer"}]}),
                ),
                (
                    "b".to_owned(),
                    json!({"guard": {"installed": true, "drops": {"clear_inbound": 3}}, "groups": []}),
                ),
            ],
            ..Facts::default()
        };
        let findings = diagnose(&facts);
        assert_eq!(reasons(&facts), ["NotRegistered", "clear_inbound"]);
        assert!(findings[0].message.contains("no answer"), "{findings:?}");
        assert!(findings[1].remedy.contains("clear-traffic"), "{findings:?}");
    }

    #[test]
    fn packets_in_clear_are_told_with_their_senders_while_these_go_on() {
        let judge = |offenders: Value| {
            let state = json!({
                "guard": {"installed": true, "drops": {"clear_inbound": 17}},
                "groups": [{"groupID": 7, "registered": true, "lastOffenders": offenders}],
            });
            diagnose(&Facts {
                members: vec![("web-0".to_owned(), state)],
                ..Facts::default()
            })
        };
        let sender = |reason: &str, ago: u64| json!({"source": "10.1.0.9", "reason": reason, "packets": 17, "lastSeenSeconds": ago});
        let found = judge(json!([sender("clear", 4)]));
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(
            found[0].message.ends_with("from 10.1.0.9 4 s ago"),
            "{found:?}"
        );
        let mut named = sender("clear", 4);
        named["sourceName"] = json!("pod edge/ingress");
        let message = &judge(json!([named]))[0].message;
        assert!(
            message.ends_with("from pod edge/ingress (10.1.0.9) 4 s ago"),
            "{message}"
        );
        for over in [
            json!([]),
            json!([sender("clear", 900)]),
            json!([sender("replayed", 4)]),
        ] {
            assert_eq!(judge(over.clone()), [], "{over}");
        }
    }

    #[test]
    fn a_member_that_gets_packets_with_translated_addresses_is_found() {
        let state =
            json!({"guard": {"installed": true}, "drops": {"address_mismatch": 4, "dummy": 9}});
        let facts = Facts {
            members: vec![("edge".to_owned(), state)],
            ..Facts::default()
        };
        let findings = diagnose(&facts);
        assert_eq!(reasons(&facts), ["address_mismatch"]);
        assert!(findings[0].remedy.contains("translated"), "{findings:?}");
    }

    #[test]
    fn a_sidecar_that_cannot_be_asked_is_not_taken_for_a_healthy_one() {
        let facts = Facts {
            silent: vec![("web-0".to_owned(), "pods \"web-0\" not found".to_owned())],
            ..Facts::default()
        };
        let findings = diagnose(&facts);
        assert_eq!(reasons(&facts), ["SidecarSilent"]);
        assert_eq!(findings[0].object, "Pod/web-0");
        assert!(findings[0].message.contains("not found"), "{findings:?}");
    }

    #[test]
    fn a_pod_without_a_place_and_one_that_crashes_are_errors() {
        let facts = Facts {
            pods: vec![
                json!({"metadata": {"name": "wan-ks-1"}, "status": {"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "no nodes"}]}}),
                json!({"metadata": {"name": "wan-ks-0"}, "status": {"containerStatuses": [{"name": "key-server", "state": {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off"}}}]}}),
            ],
            ..Facts::default()
        };
        assert_eq!(reasons(&facts), ["CrashLoopBackOff", "Unschedulable"]);
    }

    #[test]
    fn a_key_server_without_quorum_or_answer_is_an_error() {
        let facts = Facts {
            key_servers: vec![
                json!({"name": "wan-ks-0", "role": "NoQuorum"}),
                json!({"name": "wan-ks-1", "role": "NoAnswer", "error": "timed out"}),
            ],
            ..Facts::default()
        };
        assert_eq!(reasons(&facts), ["NoQuorum", "NoAnswer"]);
        let unasked = json!({"group": "wan", "error": "secrets is forbidden", "forbidden": true});
        let facts = Facts {
            key_servers: vec![unasked],
            ..Facts::default()
        };
        assert_eq!(reasons(&facts), [""; 0]);
    }
}
