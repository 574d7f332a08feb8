//! Explains missing pods. A workload may currently need no pods, or the API server may refuse to
//! create them.

use crds::v1alpha1::GroupMember;
use crds::v1alpha1::Problem;
use kube::ResourceExt;
use operator_core::health::Recorder;
use operator_core::resources::group_member::selector::REASON_SELECTOR_MATCHES_NO_POD;

use super::resource::Resource;
use super::snapshot::{CreateFailure, NamespaceSnapshot};
use crate::cluster::installation::AGENTS_NAME;

/// Reports key server and agent pods that the API server refuses to create.
///
/// Also removes false "selector matches no pod" entries from `findings`. If a GroupMember's
/// selector matches a workload's pod template, the selector is assumed to be correct. The workload
/// just has no pods at the moment.
pub(super) fn check(snapshot: &NamespaceSnapshot, findings: &mut Vec<Problem>) {
    let members = snapshot.resources.iter().filter_map(Resource::as_member);
    for member in members.filter(|member| selects_any_pod_template(snapshot, member)) {
        let object = format!("GroupMember/{}", member.name_any());
        findings.retain(|finding| {
            finding.object != object || finding.reason != REASON_SELECTOR_MATCHES_NO_POD
        });
    }
    for failure in &snapshot.create_failures {
        let (kind, name, message) = match failure {
            CreateFailure::KeyServers { set, error } => (
                "StatefulSet",
                &**set,
                format!("the API server rejects the key server pods: {error}"),
            ),
            CreateFailure::Agents { error } => {
                let message = format!(
                    "the API server rejects the node agents' pods: {error}. An agent that is being replaced stops after two minutes, and its node's encrypted traffic with it"
                );
                ("DaemonSet", AGENTS_NAME, message)
            }
        };
        let remedy = "raise the namespace's quota or fix the cause in the message; the pods are then created automatically";
        Recorder::new(kind, name, findings).add_error("FailedCreate", &message, remedy);
    }
}

/// Returns whether a GroupMember's pod selector matches any workload's pod template. An empty
/// selector never matches.
fn selects_any_pod_template(snapshot: &NamespaceSnapshot, member: &GroupMember) -> bool {
    let Some(selector) = &member.spec.pod_selector else {
        return false;
    };
    !selector.is_empty() && snapshot.template_labels.iter().any(|labels| selector.matches(labels))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::super::diagnose;
    use super::super::test_support::resource;
    use super::*;

    #[test]
    fn a_selector_may_match_no_pods_while_a_workload_is_scaled_to_zero() {
        let member = json!({
            "kind": "GroupMember",
            "metadata": {"name": "web"},
            "spec": {"podSelector": {"matchLabels": {"app": "web"}}},
            "status": {"conditions": [{
                "type": "NoMatchingPods", "status": "True", "reason": REASON_SELECTOR_MATCHES_NO_POD, "message": "no pod",
            }]},
        });
        let check_with = |labels: &[(&str, &str)]| {
            let to_owned =
                |(label, value): &(&str, &str)| ((*label).to_owned(), (*value).to_owned());
            diagnose(&NamespaceSnapshot {
                resources: vec![resource(member.clone())],
                template_labels: vec![labels.iter().map(to_owned).collect::<BTreeMap<_, _>>()],
                ..NamespaceSnapshot::default()
            })
        };
        assert_eq!(check_with(&[("app", "wbe")]).len(), 1);
        assert_eq!(check_with(&[("app", "web"), ("tier", "front")]), []);
    }

    #[test]
    fn a_quota_that_blocks_key_servers_is_reported() {
        let error = "pods \"wan-ks-0\" is forbidden: exceeded quota: cores";
        let findings = diagnose(&NamespaceSnapshot {
            create_failures: vec![CreateFailure::KeyServers {
                set: "wan-ks".to_owned(),
                error: error.to_owned(),
            }],
            ..NamespaceSnapshot::default()
        });
        assert_eq!(findings[0].object, "StatefulSet/wan-ks");
        assert!(findings[0].message.contains("exceeded quota"), "{findings:?}");
    }
}
