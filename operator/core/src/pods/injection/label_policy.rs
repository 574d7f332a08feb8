//! Builds the strict copy of the admission policy for namespaces that have lost their label.
//!
//! The chart's policy matches every unlabelled namespace, which leaves two gaps:
//!
//! * It must ignore errors, such as those of an API server that has not discovered the GroupMember
//!   CRD yet. A binding cannot narrow it, because that error comes first.
//! * The label can return after the API server has skipped the webhook, and before it validates
//!   the pod. Only one policy that matches with and without the label sees that pod.

use std::collections::BTreeMap;

use crds::v1alpha1::GroupMember;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, ValidatingAdmissionPolicy,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelectorRequirement, ObjectMeta};
use kube::Resource as _;

use crate::objects::labels::{self, NAMESPACE_INJECTION_LABEL};
use crate::resources::pod_selection::is_gateway;

/// Name of the chart's policy.
pub const LABEL_POLICY: &str = "getvpn-namespaces-stay";
/// Name of the operator's copy. The chart has its binding.
pub const STRICT_LABEL_POLICY: &str = "getvpn-namespaces-stay-strict";
/// The API server evaluates the policy for each GroupMember of a pod's namespace, which takes about
/// a millisecond. The copy leaves out namespaces with more than this many.
const MAX_GROUP_MEMBERS: usize = 100;

/// Returns the copy of `policy` for the namespaces of `members`. It is deleted with `policy`.
pub fn build_strict_label_policy<'a>(
    policy: &ValidatingAdmissionPolicy,
    webhook: Option<&MutatingWebhookConfiguration>,
    members: impl IntoIterator<Item = &'a GroupMember>,
) -> ValidatingAdmissionPolicy {
    let mut spec = policy.spec.clone().unwrap_or_default();
    spec.failure_policy = Some("Fail".to_owned());
    let constraints = spec.match_constraints.get_or_insert_default();
    let selector = constraints.namespace_selector.get_or_insert_default();
    let requirements = selector.match_expressions.get_or_insert_default();
    // If the webhook is optional, users expect pods to start without it.
    let webhook = webhook.and_then(|it| it.webhooks.as_ref()?.first());
    if let Some(webhook) = webhook.filter(|it| it.failure_policy.as_deref() == Some("Fail")) {
        let selector = webhook.namespace_selector.clone().unwrap_or_default();
        requirements.extend(selector.match_expressions.unwrap_or_default());
        requirements.retain(|it| it.key != NAMESPACE_INJECTION_LABEL);
        let disabled = vec![labels::INJECTION_DISABLED.to_owned()];
        requirements.push(requirement(NAMESPACE_INJECTION_LABEL, "NotIn", disabled));
    }
    let namespaces = list_namespaces(members);
    requirements.push(requirement(labels::NAMESPACE_NAME_LABEL, "In", namespaces));
    ValidatingAdmissionPolicy {
        metadata: ObjectMeta {
            name: Some(STRICT_LABEL_POLICY.to_owned()),
            labels: Some(labels::for_operator()),
            owner_references: policy.owner_ref(&()).map(|it| vec![it]),
            ..ObjectMeta::default()
        },
        spec: Some(spec),
        status: None,
    }
}

fn list_namespaces<'a>(members: impl IntoIterator<Item = &'a GroupMember>) -> Vec<String> {
    let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        let namespace = member.metadata.namespace.clone().unwrap_or_default();
        by_namespace.entry(namespace).or_default().push(member);
    }
    by_namespace
        .retain(|_, all| all.len() <= MAX_GROUP_MEMBERS && all.iter().any(|it| !is_gateway(it)));
    if by_namespace.is_empty() {
        // `In` needs a value.
        return vec![String::new()];
    }
    by_namespace.into_keys().collect()
}

fn requirement(key: &str, operator: &str, values: Vec<String>) -> LabelSelectorRequirement {
    LabelSelectorRequirement {
        key: key.to_owned(),
        operator: operator.to_owned(),
        values: Some(values),
    }
}
