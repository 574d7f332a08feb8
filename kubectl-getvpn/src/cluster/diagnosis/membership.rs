//! Pods and GroupMembers that do not fit together: who sends unencrypted without a sidecar, and who stayed a member without
//! a GroupMember.

use std::collections::BTreeMap;

use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::group_member::pods::{is_left_behind, without_sidecar};
use operator_core::labels;
use operator_core::protection::MEMBER;
use operator_core::selection::Selectors;
use serde::Deserialize;
use serde_json::Value;

use super::{Facts, Finding, about, items, text};

/// Findings about the pods of a namespace.
pub(super) fn diagnose(facts: &Facts, findings: &mut Vec<Finding>) {
    let objects = facts.resources.iter();
    let objects: Vec<&Value> = objects.filter(|it| it["kind"] == "GroupMember").collect();
    let members = objects
        .iter()
        .map(|object| GroupMember::deserialize(*object));
    // A newer kind may choose pods in a way that is not known here.
    let Ok(members) = members.collect::<Result<Vec<GroupMember>, _>>() else {
        return;
    };
    let selectors = Selectors::new(&members);
    if facts.has_protect_label && selectors.named(MEMBER).is_none() {
        let message = "the namespace is labelled to be protected, and this GroupMember is missing, so new pods are refused";
        let remedy = "`kubectl get events --field-selector reason=NotProtected` names the missing prerequisite";
        about(format!("GroupMember/{MEMBER}"), findings).error("NotProtected", message, remedy);
    }
    left_behind(facts, &selectors, findings);
    for (object, member) in objects.into_iter().zip(&members) {
        let name = member.name_any();
        let told = || items(&object["status"]["conditions"]).map(|it| text(&it["message"]));
        let pods: Vec<String> = without_sidecar(&facts.others, &name, &selectors)
            .into_iter()
            .map(|pod| format!("`{pod}`"))
            .filter(|pod| !told().any(|told| told.contains(pod)))
            .collect();
        if !pods.is_empty() {
            let message = format!(
                "{} that it chooses have no sidecar and send unencrypted: {}",
                count(pods.len()),
                pods.join(", ")
            );
            let remedy = format!(
                "restart them (`kubectl rollout restart`) when the operator runs and the namespace has the label `{}={}`",
                labels::INJECTION,
                labels::ENABLED
            );
            about(format!("GroupMember/{name}"), findings).error("NoSidecar", &message, &remedy);
        }
    }
}

/// Pods that became members by a GroupMember that is gone, and that no other one has taken over.
fn left_behind(facts: &Facts, members: &Selectors<'_>, findings: &mut Vec<Finding>) {
    let mut left: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let pods = facts.pods.iter().filter_map(|it| Pod::deserialize(it).ok());
    for pod in pods.filter(|pod| is_left_behind(pod, members)) {
        let names = pod.labels().keys();
        for member in names.filter_map(|label| label.strip_prefix(labels::MEMBERSHIP_PREFIX)) {
            let pods = left.entry(member.to_owned()).or_default();
            pods.push(format!("`{}`", pod.name_any()));
        }
    }
    for (member, pods) in left {
        let message = format!(
            "it is not there any more, and {} that joined by it are still members, with every new key: {}",
            count(pods.len()),
            pods.join(", ")
        );
        let remedy = "create a GroupMember that chooses them, under any name, or they lose Services whose pods change; to end their membership restart them (`kubectl rollout restart`), or with `placement: Node` label them `getvpn.dev/inject=disabled`, after which they send unencrypted, then `kubectl getvpn rekey GROUP --replace`";
        about(format!("GroupMember/{member}"), findings).error("GroupMemberGone", &message, remedy);
    }
}

fn count(pods: usize) -> String {
    if pods == 1 {
        "1 pod".to_owned()
    } else {
        format!("{pods} pods")
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use serde_json::json;

    use super::super::diagnose;
    use super::*;

    /// A GroupMember for pods with `app: NAME`, of which the operator last said `message`.
    fn member(name: &str, message: &str) -> Value {
        json!({
            "apiVersion": "getvpn.dev/v1alpha1",
            "kind": "GroupMember",
            "metadata": {"name": name},
            "spec": {"groupRef": {"name": "wan"}, "podSelector": {"matchLabels": {"app": name}}},
            "status": {"conditions": [{
                "type": "Ready", "status": "True", "reason": "Ready", "message": message,
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }]},
        })
    }

    fn metadata(name: &str, app: &str, more: &Value) -> Value {
        let mut labels = json!({"app": app});
        for (label, value) in more.as_object().expect("labels") {
            labels[label] = value.clone();
        }
        json!({"name": name, "labels": labels})
    }

    fn found(facts: &Facts) -> Vec<(String, String, String)> {
        let findings = diagnose(facts).into_iter();
        findings
            .map(|it| (it.object, it.reason, it.message))
            .collect()
    }

    #[test]
    fn pods_whose_group_member_is_gone_are_named_until_another_one_chooses_them() {
        let joined = json!({"getvpn.dev/role": "member", "member.getvpn.dev/all": ""});
        let pod = |name: &str, phase: &str| json!({"metadata": metadata(name, "web", &joined), "status": {"phase": phase}});
        let with = |members: &[&str]| {
            found(&Facts {
                resources: members.iter().map(|name| member(name, "")).collect(),
                pods: vec![
                    pod("web-0", "Running"),
                    pod("web-1", "Running"),
                    pod("job", "Succeeded"),
                ],
                ..Facts::default()
            })
        };
        for others in [&[][..], &["db"]] {
            let found = with(others);
            assert_eq!(found.len(), 1, "{found:?}");
            let (object, reason, message) = &found[0];
            assert_eq!(
                (object.as_str(), reason.as_str()),
                ("GroupMember/all", "GroupMemberGone")
            );
            assert!(message.ends_with("`web-0`, `web-1`"), "{message}");
        }
        assert_eq!(with(&["all"]), [], "it is there");
        assert_eq!(with(&["web"]), [], "it has another name now");
    }

    #[test]
    fn a_pod_that_should_have_a_sidecar_and_has_none_is_found_without_the_operator() {
        let with = |told: &str, more: &Value| {
            let pod: ObjectMeta =
                serde_json::from_value(metadata("web-0", "web", more)).expect("metadata");
            found(&Facts {
                resources: vec![member("web", told)],
                others: vec![pod],
                ..Facts::default()
            })
        };
        let found = with("every pod is in order", &json!({}));
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(
            (found[0].0.as_str(), found[0].1.as_str()),
            ("GroupMember/web", "NoSidecar")
        );
        assert!(found[0].2.contains("`web-0`"), "{found:?}");
        assert_eq!(
            with("1 pod has no sidecar: `web-0`", &json!({})),
            [],
            "the operator says it"
        );
        assert_eq!(
            with("", &json!({"getvpn.dev/inject": "disabled"})),
            [],
            "it is meant"
        );
        assert_eq!(with("", &json!({"app": "fax"})), [], "it is not chosen");
    }
}
