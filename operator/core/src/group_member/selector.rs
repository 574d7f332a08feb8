//! Detects selectors that match no pod. The cause is often a misspelt label, which leaves the
//! intended pods unencrypted.

use crds::v1alpha1::GroupMember;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::conditions::ConditionUpdate;
use crate::labels;
use crate::list_utils::{join, join_truncated, sorted_unique};

/// Condition type reporting that no pod in the namespace matches the GroupMember's selector. The
/// condition is omitted when false.
pub const CONDITION_NO_MATCHING_PODS: &str = "NoMatchingPods";
/// Reason of the `NoMatchingPods` condition.
pub const REASON_SELECTOR_MATCHES_NO_POD: &str = "SelectorFitsNoPod";

/// Labels with controller-generated values, which are useless as selector suggestions.
const GENERATED_LABELS: [&str; 6] = [
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/controller-uid",
    "controller-revision-hash",
    "controller-uid",
    "pod-template-hash",
    "statefulset.kubernetes.io/pod-name",
];

/// Builds the `NoMatchingPods` condition if the GroupMember's selector matches no pod in the
/// namespace. Finished pods count as matches, because their controllers will create similar pods.
pub fn build_no_matching_pods_condition(
    member: &GroupMember,
    pods: &[ObjectMeta],
) -> Option<ConditionUpdate> {
    let selector = member.spec.pod_selector.as_ref()?;
    let match_labels = &selector.match_labels;
    let pod_labels = || pods.iter().map(labels::get_all);
    if selector.is_empty() || pod_labels().any(|pod| selector.matches(pod)) {
        return None;
    }
    let format_label = |(label, value): (&String, &String)| format!("`{label}={value}`");
    let list_labels = |include: &dyn Fn(&str) -> bool| {
        let workload_labels = pod_labels().filter(|pod| {
            let role = pod.get(labels::ROLE_LABEL).map(String::as_str);
            role != Some(labels::ROLE_KEY_SERVER)
        });
        let found = workload_labels
            .flatten()
            .filter(|(label, _)| include(label));
        join_truncated(sorted_unique(found.map(format_label)))
    };
    // First suggest pod labels that use the same keys as the selector. A wrong value is the most
    // likely mistake.
    let suggestions = list_labels(&|label| match_labels.contains_key(label)).or_else(|| {
        list_labels(&|label| !GENERATED_LABELS.contains(&label) && !label.contains("getvpn.dev/"))
    });
    let hint = match suggestions {
        Some(suggestions) => format!("pods in this namespace have {suggestions}"),
        None => "the namespace has no other pods".to_owned(),
    };
    let (required, field) = if selector.match_expressions.is_empty() {
        (
            join(match_labels.iter().map(format_label), " and "),
            "spec.podSelector.matchLabels",
        )
    } else {
        (
            format!("`{}`", labels::format_pod_selector(selector)),
            "spec.podSelector",
        )
    };
    let message = format!(
        "there is no pod with {required} yet; {hint}; unless such pods will be created later, correct `{field}`"
    );
    let update = ConditionUpdate::new(
        CONDITION_NO_MATCHING_PODS,
        true,
        REASON_SELECTOR_MATCHES_NO_POD,
        message,
    );
    Some(update)
}
