//! Finds pods that match a GroupMember but have no sidecar. Also finds member pods whose
//! GroupMember was deleted.

use std::collections::BTreeMap;

use crds::v1alpha1::GroupMember;
use crds::v1alpha1::Problem;
use kube::ResourceExt;
use operator_core::health::Recorder;
use operator_core::member_status::REASON_NO_SIDECAR;
use operator_core::objects::labels;
use operator_core::objects::list_utils::counted;
use operator_core::resources::deletion::admits_pods;
use operator_core::resources::group_member::pods::{is_orphaned, uninjected_pod_names};
use operator_core::resources::pod_selection::{SelectorIndex, injected_member_names};

use super::snapshot::NamespaceSnapshot;

pub(super) fn check(snapshot: &NamespaceSnapshot, findings: &mut Vec<Problem>) {
    let members: Option<Vec<GroupMember>> = snapshot
        .resources
        .iter()
        .filter(|resource| resource.kind() == "GroupMember")
        .map(|resource| resource.as_member().cloned())
        .collect();
    // Skip the membership checks if any GroupMember fails to parse, because its pod selector is
    // unknown. Such a GroupMember may come from a newer release. Another check reports the parse
    // error.
    let Some(members) = members else {
        return;
    };
    let selectors = SelectorIndex::new(&members);
    check_orphaned_pods(snapshot, &selectors, findings);
    let uninjected = snapshot
        .other_pods
        .iter()
        .filter(|pod| labels::annotation(pod, labels::INJECTED_ANNOTATION).is_none());
    for member in members.iter().filter(|member| admits_pods(member)) {
        let name = member.name_any();
        let mut conditions = member.status.iter().flat_map(|status| &status.conditions);
        if conditions.any(|condition| condition.reason == REASON_NO_SIDECAR) {
            continue;
        }
        let pods: Vec<String> = uninjected_pod_names(uninjected.clone(), &name, &selectors)
            .into_iter()
            .map(|pod| format!("`{pod}`"))
            .collect();
        if !pods.is_empty() {
            let message = format!(
                "the GroupMember selects {} without a member, whose traffic is unencrypted: {}",
                counted(pods.len(), "pod", "pods"),
                pods.join(", ")
            );
            let remedy = format!(
                "restart them (`kubectl rollout restart`) when the operator runs and the namespace has the label `{}={}`",
                labels::NAMESPACE_INJECTION_LABEL,
                labels::INJECTION_ENABLED
            );
            Recorder::new("GroupMember", &name, findings).add_error(
                REASON_NO_SIDECAR,
                &message,
                &remedy,
            );
        }
    }
}

/// Reports orphaned pods. A pod is orphaned if its GroupMember was deleted and no other GroupMember
/// selects it.
fn check_orphaned_pods(
    snapshot: &NamespaceSnapshot,
    members: &SelectorIndex<'_>,
    findings: &mut Vec<Problem>,
) {
    let mut orphans: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let pods = snapshot.pods.iter();
    for pod in pods.filter(|pod| is_orphaned(pod, members)) {
        for member in injected_member_names(&pod.metadata) {
            let pods = orphans.entry(member).or_default();
            pods.push(format!("`{}`", pod.name_any()));
        }
    }
    for (member, pods) in orphans {
        let message = format!(
            "the GroupMember was deleted, but every new key is still sent to {} that joined through it: {}",
            counted(pods.len(), "pod", "pods"),
            pods.join(", ")
        );
        let remedy = "create a GroupMember of any name that selects them, or they lose access to Services whose pods change. To remove them from the group instead, restart them (`kubectl rollout restart`) or, with `placement: Node`, label them `getvpn.dev/inject=disabled`; their traffic is then unencrypted. Afterwards run `kubectl getvpn rekey GROUP --replace`";
        Recorder::new("GroupMember", &member, findings).add_error(
            "GroupMemberGone",
            &message,
            remedy,
        );
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use serde_json::{Value, json};

    use super::super::test_support::{parse, resource};
    use super::super::{Resource, diagnose};
    use super::*;

    /// Returns a GroupMember that selects `app: NAME` and has `reason` in its Ready condition.
    fn member(name: &str, reason: &str) -> Resource {
        resource(json!({
            "apiVersion": "getvpn.dev/v1alpha1",
            "kind": "GroupMember",
            "metadata": {"name": name},
            "spec": {"groupRef": {"name": "wan"}, "podSelector": {"matchLabels": {"app": name}}},
            "status": {"conditions": [{
                "type": "Ready", "status": "True", "reason": reason, "message": "",
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            }]},
        }))
    }

    fn metadata(name: &str, app: &str, extra_labels: &Value) -> Value {
        let mut labels = json!({"app": app});
        for (label, value) in extra_labels.as_object().expect("labels") {
            labels[label] = value.clone();
        }
        json!({"name": name, "labels": labels})
    }

    fn summarize(snapshot: &NamespaceSnapshot) -> Vec<(String, String, String)> {
        let findings = diagnose(snapshot).into_iter();
        findings.map(|finding| (finding.object, finding.reason, finding.message)).collect()
    }

    #[test]
    fn pods_whose_group_member_is_gone_are_named_until_another_one_selects_them() {
        let joined = json!({"getvpn.dev/node-member": "{}", "getvpn.dev/injected": r#"{"members":["all"]}"#});
        let pod = |name: &str, phase: &str| {
            let mut metadata = metadata(name, "web", &json!({}));
            metadata["annotations"] = joined.clone();
            parse(json!({"metadata": metadata, "status": {"phase": phase}}))
        };
        let check_with = |members: &[&str]| {
            summarize(&NamespaceSnapshot {
                resources: members.iter().map(|name| member(name, "")).collect(),
                pods: vec![
                    pod("web-0", "Running"),
                    pod("web-1", "Running"),
                    pod("job", "Succeeded"),
                ],
                ..NamespaceSnapshot::default()
            })
        };
        for others in [&[][..], &["db"]] {
            let findings = check_with(others);
            assert_eq!(findings.len(), 1, "{findings:?}");
            let (object, reason, message) = &findings[0];
            assert_eq!((object.as_str(), reason.as_str()), ("GroupMember/all", "GroupMemberGone"));
            assert!(message.ends_with("`web-0`, `web-1`"), "{message}");
        }
        assert_eq!(check_with(&["all"]), [], "still exists");
        assert_eq!(check_with(&["web"]), [], "renamed");
    }

    #[test]
    fn a_pod_that_should_have_a_sidecar_and_has_none_is_found_without_the_operator() {
        let check_with = |reason: &str, extra_labels: &Value| {
            let pod: ObjectMeta =
                serde_json::from_value(metadata("web-0", "web", extra_labels)).expect("metadata");
            summarize(&NamespaceSnapshot {
                resources: vec![member("web", reason)],
                other_pods: vec![pod],
                ..NamespaceSnapshot::default()
            })
        };
        let findings = check_with("Ready", &json!({}));
        assert_eq!(findings.len(), 1, "{findings:?}");
        assert_eq!(
            (findings[0].0.as_str(), findings[0].1.as_str()),
            ("GroupMember/web", "NoSidecar")
        );
        assert!(findings[0].2.contains("`web-0`"), "{findings:?}");
        assert_eq!(
            check_with(REASON_NO_SIDECAR, &json!({})),
            [],
            "already reported by the operator"
        );
        assert_eq!(check_with("", &json!({"getvpn.dev/inject": "disabled"})), [], "opted out");
        assert_eq!(check_with("", &json!({"app": "fax"})), [], "not selected");
    }

    #[test]
    fn an_interrupted_removal_is_to_be_repeated() {
        let mut left = json!(member("web", ""));
        left["status"]["leaving"] = json!("Left");
        left["status"]["conditions"][0]["type"] = json!("Leaving");
        left["status"]["conditions"][0]["reason"] = json!("Left");
        let findings = diagnose(&NamespaceSnapshot {
            resources: vec![resource(left)],
            other_pods: vec![parse(metadata("web-0", "web", &json!({})))],
            ..NamespaceSnapshot::default()
        });
        let [finding] = &findings[..] else { panic!("{findings:?}") };
        assert!(finding.remedy.contains("run it again"), "{finding:?}");
    }
}
