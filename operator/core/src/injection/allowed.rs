//! Computes a GroupMember's `InjectionAllowed` condition, which reports whether its pods can be
//! injected.

use std::collections::BTreeMap;

use crate::conditions::Finding;
use crate::group_member::status::INJECTION_ALLOWED;
use crate::labels::{self, POD_SECURITY};

/// The inputs for a GroupMember's `InjectionAllowed` condition.
#[derive(Clone, Copy, Debug)]
pub struct Circumstances<'a> {
    /// Whether the GroupMember selects pods or is used by pods. False for a gateway.
    pub about_pods: bool,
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
    /// Number of selected pods that use the host network.
    pub host_network: usize,
    /// Number of pods whose sidecar found no TUN device.
    pub no_tun_device: usize,
}

/// Returns whether the `InjectionAllowed` condition lets the webhook inject at least some pods.
pub fn admits_pods(allowed: &Finding) -> bool {
    matches!(allowed.reason, "Allowed" | "NoTunDevice" | "HostNetwork")
}

/// Returns the `InjectionAllowed` condition. Problems that affect every pod take precedence.
pub fn allowed(circumstances: &Circumstances<'_>) -> Finding {
    let not = |reason, message: String| Finding::new(INJECTION_ALLOWED, false, reason, message);
    let fine = |reason, message: &str| Finding::new(INJECTION_ALLOWED, true, reason, message);
    if !circumstances.about_pods {
        return fine("Allowed", "no pod uses this GroupMember");
    }
    if let Some(namespace) = circumstances.namespace {
        let value = |label: &str| namespace.get(label).map(String::as_str);
        if !labels::has_injection(namespace) {
            let message = format!(
                "the namespace has no label `{}: {}`: its pods get no sidecar",
                labels::INJECTION,
                labels::ENABLED
            );
            return not("WebhookDisabled", message);
        }
        if let Some(level @ ("baseline" | "restricted")) = value(POD_SECURITY)
            && !circumstances.on_node
        {
            let message = format!(
                "the namespace enforces pod security level '{level}', which forbids the capability NET_ADMIN that a sidecar needs; set `placement: Node` in the GroupMember, or '{POD_SECURITY}: privileged'"
            );
            return not("PodSecurityForbids", message);
        }
    }
    if circumstances.on_node && !circumstances.node_agents {
        return not("NoNodeAgent", super::NO_NODE_AGENT.to_owned());
    }
    if circumstances.no_tun_device > 0 {
        let message = format!(
            "{} found no TUN device; the node must have /dev/net/tun and the container runtime must allow access to it",
            pods(circumstances.no_tun_device)
        );
        return not("NoTunDevice", message);
    }
    if circumstances.host_network > 0 {
        let message = format!(
            "{} on the host network, without a sidecar: their traffic is not encrypted; if this is intended, label them `{}: {}`",
            pods(circumstances.host_network),
            labels::INJECT,
            labels::DISABLED
        );
        return not("HostNetwork", message);
    }
    if !circumstances.webhook {
        let message = "the admission webhook is disabled: only pods whose manifests include the sidecar become members";
        return fine("Manual", message);
    }
    fine("Allowed", "new pods get a sidecar")
}

fn pods(count: usize) -> String {
    if count == 1 {
        "1 pod".to_owned()
    } else {
        format!("{count} pods")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(labels: &[(&str, &str)]) -> BTreeMap<String, String> {
        labels
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn what_concerns_every_pod_comes_before_what_concerns_some() {
        let open = namespace(&[(labels::INJECTION, "enabled")]);
        let closed = namespace(&[]);
        let strict = namespace(&[(labels::INJECTION, "enabled"), (POD_SECURITY, "restricted")]);
        let permissive = namespace(&[(labels::INJECTION, "enabled"), (POD_SECURITY, "privileged")]);
        for (namespace, webhook, host_network, no_tun_device, expected) in [
            (Some(&open), true, 0, 0, "Allowed"),
            (Some(&permissive), true, 0, 0, "Allowed"),
            (None, true, 0, 0, "Allowed"),
            (Some(&open), false, 0, 0, "Manual"),
            (Some(&open), true, 2, 0, "HostNetwork"),
            (Some(&open), true, 2, 1, "NoTunDevice"),
            (Some(&strict), true, 2, 1, "PodSecurityForbids"),
            (Some(&closed), true, 2, 1, "WebhookDisabled"),
            (Some(&closed), false, 0, 0, "WebhookDisabled"),
        ] {
            let circumstances = Circumstances {
                about_pods: true,
                on_node: false,
                node_agents: false,
                namespace,
                webhook,
                host_network,
                no_tun_device,
            };
            let found = allowed(&circumstances);
            assert_eq!(found.reason, expected);
            assert_eq!(
                found.holds,
                ["Allowed", "Manual"].contains(&expected).into()
            );
            let of_gateway = allowed(&Circumstances {
                about_pods: false,
                ..circumstances
            });
            assert_eq!(of_gateway.holds, true.into(), "{of_gateway:?}");
            let on_node = |node_agents| {
                let circumstances = Circumstances {
                    on_node: true,
                    node_agents,
                    ..circumstances
                };
                allowed(&circumstances).reason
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
