//! Computes a GroupMember's `InjectionAllowed` condition, which reports whether its pods can be
//! injected.

use std::collections::BTreeMap;

use crds::v1alpha1::{GroupMember, MigrationStep};

use crate::member_status::CONDITION_INJECTION_ALLOWED;
use crate::objects::conditions::{ConditionUpdate, find_condition};
use crate::objects::labels::{self, POD_SECURITY_ENFORCE_LABEL};
use crate::objects::list_utils::counted;

const REASON_WEBHOOK_DISABLED: &str = "WebhookDisabled";
/// The admission policy `getvpn-namespaces-stay` refuses pods while a GroupMember has this reason.
const REASON_LABEL_REMOVED: &str = "NamespaceLabelRemoved";

/// The inputs for a GroupMember's `InjectionAllowed` condition.
#[derive(Clone, Copy, Debug)]
pub struct InjectionInputs<'a> {
    /// Whether the GroupMember is for pods rather than for a gateway.
    pub applies_to_pods: bool,
    /// The namespace's labels. `None` if the operator cannot read them because it watches only
    /// specific namespaces.
    pub namespace: Option<&'a BTreeMap<String, String>>,
    /// Whether the GroupMember has `placement: Node`.
    pub on_node: bool,
    /// Whether node agents are installed.
    pub node_agents: bool,
    /// Whether the injection webhook is enabled. Without the webhook, users add the sidecar to
    /// their manifests.
    pub webhook: bool,
    /// The message to report if a ResourceQuota would reject pods that have the sidecar. See
    /// [`super::find_quota_conflict`].
    pub quota_conflict: Option<&'a str>,
    /// Number of selected pods that use the host network.
    pub host_network: usize,
    /// Number of pods whose sidecar found no TUN device.
    pub no_tun_device: usize,
}

/// Returns whether an `InjectionAllowed` condition permits injecting at least some pods.
pub fn can_inject_pods(condition: &ConditionUpdate) -> bool {
    matches!(condition.reason, "Allowed" | "NoTunDevice" | "HostNetwork" | REASON_LABEL_REMOVED)
}

/// Returns the `InjectionAllowed` condition for a GroupMember whose namespace has lost its injection
/// label. Returns `None` if it never had the label, or if a migration has turned encryption off.
pub fn detect_removed_namespace_label(
    member: &GroupMember,
    namespace: &BTreeMap<String, String>,
    has_pods: bool,
) -> Option<ConditionUpdate> {
    let previous =
        find_condition(&member.status.as_ref()?.conditions, CONDITION_INJECTION_ALLOWED)?;
    let had_label = has_pods
        || previous.reason == REASON_LABEL_REMOVED
        || (member.spec.pod_selector.is_some() && previous.reason != REASON_WEBHOOK_DISABLED);
    let encrypts = member.migration().is_none_or(|it| it.step > MigrationStep::InboundOnly);
    let label = labels::NAMESPACE_INJECTION_LABEL;
    (had_label && encrypts && !namespace.contains_key(label)).then(|| {
        let message = format!(
            "the namespace has lost its label `{label}`, so new pods cannot start as members; set it to `enabled`, or to `disabled` to let them start unencrypted"
        );
        ConditionUpdate::new(CONDITION_INJECTION_ALLOWED, false, REASON_LABEL_REMOVED, message)
    })
}

/// Builds the `InjectionAllowed` condition. If there are several problems, prefers to report one
/// that affects every pod.
pub fn build_injection_allowed_condition(inputs: &InjectionInputs<'_>) -> ConditionUpdate {
    let deny = |reason, message: String| {
        ConditionUpdate::new(CONDITION_INJECTION_ALLOWED, false, reason, message)
    };
    let allow = |reason, message: &str| {
        ConditionUpdate::new(CONDITION_INJECTION_ALLOWED, true, reason, message)
    };
    if !inputs.applies_to_pods {
        return allow("Allowed", "no pod uses this GroupMember");
    }
    if let Some(namespace) = inputs.namespace {
        let value = |label: &str| namespace.get(label).map(String::as_str);
        if !labels::is_injection_enabled(namespace) {
            let message = format!(
                "the namespace has no label `{}: {}`: its pods do not become members",
                labels::NAMESPACE_INJECTION_LABEL,
                labels::INJECTION_ENABLED
            );
            return deny(REASON_WEBHOOK_DISABLED, message);
        }
        if let Some(level @ ("baseline" | "restricted")) = value(POD_SECURITY_ENFORCE_LABEL)
            && !inputs.on_node
        {
            let message = format!(
                "the namespace enforces pod security level '{level}', which forbids the capability NET_ADMIN that a sidecar needs; set `placement: Node` in the GroupMember, or '{POD_SECURITY_ENFORCE_LABEL}: privileged'"
            );
            return deny("PodSecurityForbids", message);
        }
    }
    if inputs.on_node && !inputs.node_agents {
        return deny("NoNodeAgent", super::NO_NODE_AGENT_MESSAGE.to_owned());
    }
    if let Some(message) = inputs.quota_conflict.filter(|_| !inputs.on_node && inputs.webhook) {
        return deny("QuotaForbids", message.to_owned());
    }
    if inputs.no_tun_device > 0 {
        let message = format!(
            "{} found no TUN device; the node must have /dev/net/tun and the container runtime must allow access to it",
            counted(inputs.no_tun_device, "pod", "pods")
        );
        return deny("NoTunDevice", message);
    }
    if inputs.host_network > 0 {
        let message = format!(
            "{} on the host network, without a member: their traffic is not encrypted; if this is intended, label them `{}: {}`",
            counted(inputs.host_network, "pod", "pods"),
            labels::POD_INJECT_LABEL,
            labels::INJECT_DISABLED
        );
        return deny("HostNetwork", message);
    }
    if !inputs.webhook {
        let message = "the admission webhook is disabled: only pods whose manifests include the sidecar become members";
        return allow("Manual", message);
    }
    allow("Allowed", "new pods become members")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(labels: &[(&str, &str)]) -> BTreeMap<String, String> {
        labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn namespace_problems_take_precedence_over_pod_problems() {
        let enabled = namespace(&[(labels::NAMESPACE_INJECTION_LABEL, "enabled")]);
        let unlabelled = namespace(&[]);
        let strict = namespace(&[
            (labels::NAMESPACE_INJECTION_LABEL, "enabled"),
            (POD_SECURITY_ENFORCE_LABEL, "restricted"),
        ]);
        let permissive = namespace(&[
            (labels::NAMESPACE_INJECTION_LABEL, "enabled"),
            (POD_SECURITY_ENFORCE_LABEL, "privileged"),
        ]);
        for (namespace, webhook, host_network, no_tun_device, expected) in [
            (Some(&enabled), true, 0, 0, "Allowed"),
            (Some(&permissive), true, 0, 0, "Allowed"),
            (None, true, 0, 0, "Allowed"),
            (Some(&enabled), false, 0, 0, "Manual"),
            (Some(&enabled), true, 2, 0, "HostNetwork"),
            (Some(&enabled), true, 2, 1, "NoTunDevice"),
            (Some(&strict), true, 2, 1, "PodSecurityForbids"),
            (Some(&unlabelled), true, 2, 1, "WebhookDisabled"),
            (Some(&unlabelled), false, 0, 0, "WebhookDisabled"),
        ] {
            let inputs = InjectionInputs {
                applies_to_pods: true,
                on_node: false,
                node_agents: false,
                quota_conflict: None,
                namespace,
                webhook,
                host_network,
                no_tun_device,
            };
            let condition = build_injection_allowed_condition(&inputs);
            assert_eq!(condition.reason, expected);
            assert_eq!(condition.status, ["Allowed", "Manual"].contains(&expected).into());
            let for_gateway = build_injection_allowed_condition(&InjectionInputs {
                applies_to_pods: false,
                ..inputs
            });
            assert_eq!(for_gateway.status, true.into(), "{for_gateway:?}");
            let on_node = |node_agents| {
                let inputs = InjectionInputs { on_node: true, node_agents, ..inputs };
                build_injection_allowed_condition(&inputs).reason
            };
            if expected == "PodSecurityForbids" {
                assert_eq!(
                    on_node(true),
                    "NoTunDevice",
                    "no pod security level forbids `placement: Node`"
                );
                assert_eq!(on_node(false), "NoNodeAgent");
            }
        }
    }
}
