//! Detects selectors that match no pod. The cause is often a misspelt label, which leaves the
//! intended pods unencrypted.

use crds::v1alpha1::GroupMember;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::conditions::Finding;
use crate::labels;
use crate::lists::{distinct, first_few, join};

/// Condition type, present only while true: no pod in the namespace matches the selector.
pub const NO_MATCHING_PODS: &str = "NoMatchingPods";
/// Reason of the `NoMatchingPods` condition.
pub const SELECTOR_FITS_NO_POD: &str = "SelectorFitsNoPod";

/// Labels with controller-generated values, which are useless as selector suggestions.
const GENERATED: [&str; 6] = [
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/controller-uid",
    "controller-revision-hash",
    "controller-uid",
    "pod-template-hash",
    "statefulset.kubernetes.io/pod-name",
];

/// Returns the `NoMatchingPods` condition if the selector matches none of the namespace's `pods`.
/// Finished pods count as matches, because their workload will create similar pods.
pub fn finding(member: &GroupMember, pods: &[ObjectMeta]) -> Option<Finding> {
    let wanted = &member.spec.pod_selector.as_ref()?.match_labels;
    let all = || pods.iter().map(labels::of);
    if wanted.is_empty() || all().any(|pod| labels::fit(pod, wanted)) {
        return None;
    }
    let write = |(label, value): (&String, &String)| format!("`{label}={value}`");
    let those = |take: &dyn Fn(&str) -> bool| {
        let of_others = all().filter(|pod| {
            let role = pod.get(labels::ROLE).map(String::as_str);
            role != Some(labels::KEY_SERVER)
        });
        let found = of_others.flatten().filter(|(label, _)| take(label));
        first_few(distinct(found.map(write)))
    };
    // Prefer suggesting other values of the selector's own label keys, because a wrong value is the
    // most likely mistake.
    let near = those(&|label| wanted.contains_key(label))
        .or_else(|| those(&|label| !GENERATED.contains(&label) && !label.contains("getvpn.dev/")));
    let here = match near {
        Some(near) => format!("pods in this namespace have {near}"),
        None => "the namespace has no other pods".to_owned(),
    };
    let message = format!(
        "there is no pod with {} yet; {here}; unless such pods will be created later, correct `spec.podSelector.matchLabels`",
        join(wanted.iter().map(write), " and ")
    );
    let finding = Finding::new(NO_MATCHING_PODS, true, SELECTOR_FITS_NO_POD, message);
    Some(finding)
}
