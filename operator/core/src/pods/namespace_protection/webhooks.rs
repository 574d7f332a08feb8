//! Finds third-party admission webhooks that would deadlock with getvpn.
//!
//! A member pod cannot start without getvpn's own pods. If it serves a webhook that must admit
//! those pods, and both are lost together, neither can be created again.

use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhookConfiguration, RuleWithOperations, ValidatingWebhookConfiguration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kube::core::{Selector, SelectorExt as _};

use crate::objects::labels::{self, Labels};

/// The admission webhooks that run behind a Service.
#[derive(Debug, Default, PartialEq)]
pub struct Webhooks(Vec<Webhook>);

#[derive(Debug, PartialEq)]
struct Webhook {
    name: String,
    /// Whether the API server refuses to create pods without it.
    is_required: bool,
    /// The names of the webhook and its configuration, for messages.
    description: String,
    /// The namespace of the webhook's Service.
    namespace: String,
    namespace_selector: Option<LabelSelector>,
    object_selector: Option<LabelSelector>,
}

/// The namespaces in which getvpn's own pods run.
#[derive(Clone, Copy, Debug)]
pub struct ControlPlane<'a> {
    pub operator_namespace: &'a ObjectMeta,
    /// The namespace of the key servers.
    pub group_namespace: &'a ObjectMeta,
    pub group: &'a str,
}

impl Webhooks {
    /// Assumes that the `matchConditions` of each webhook hold.
    pub fn new(
        mutating: Vec<MutatingWebhookConfiguration>,
        validating: Vec<ValidatingWebhookConfiguration>,
    ) -> Self {
        let mut served = Vec::new();
        // The two kinds have the same fields, but share no type.
        macro_rules! collect {
            ($kind:literal, $configurations:expr) => {
                for configuration in $configurations {
                    let name = configuration.metadata.name.unwrap_or_default();
                    for webhook in configuration.webhooks.into_iter().flatten() {
                        if let Some(service) = webhook.client_config.service {
                            served.push(Webhook {
                                name: webhook.name.clone(),
                                is_required: webhook.failure_policy.as_deref() != Some("Ignore")
                                    && webhook.rules.iter().flatten().any(matches_new_pods),
                                description: format!("`{}` of {} `{name}`", webhook.name, $kind),
                                namespace: service.namespace,
                                namespace_selector: webhook.namespace_selector,
                                object_selector: webhook.object_selector,
                            });
                        }
                    }
                }
            };
        }
        collect!("MutatingWebhookConfiguration", mutating);
        collect!("ValidatingWebhookConfiguration", validating);
        Self(served)
    }

    /// Returns the name of a webhook that runs in `namespace`.
    pub(super) fn find_served(&self, namespace: &str) -> Option<&str> {
        let found = self.0.iter().find(|webhook| webhook.namespace == namespace)?;
        Some(&found.name)
    }

    /// Returns one message, including the remedy, for each webhook in `namespace` that must admit
    /// getvpn's own pods.
    pub fn find_cycles(&self, namespace: &str, control_plane: ControlPlane<'_>) -> Vec<String> {
        let served = self.0.iter().filter(|it| it.is_required && it.namespace == namespace);
        let describe = |webhook: &Webhook| {
            let pods = control_plane.pods();
            let (pod_namespace, _) = pods.iter().find(|(namespace, pod)| {
                selects(&webhook.namespace_selector, labels::get_all(namespace))
                    && selects(&webhook.object_selector, pod)
            })?;
            let excluded = pod_namespace.name.as_deref().unwrap_or_default();
            Some(format!(
                "namespace `{namespace}` serves the admission webhook {}, which must admit getvpn's pods in `{excluded}`, so neither could start after both were lost; exclude `{excluded}` in the webhook's `namespaceSelector`, or leave `{namespace}` unprotected",
                webhook.description
            ))
        };
        served.filter_map(describe).collect()
    }
}

impl ControlPlane<'_> {
    /// Returns the namespace and the fixed labels of the operator, node agents and key servers.
    fn pods(&self) -> [(&ObjectMeta, Labels); 3] {
        let from_chart = |component| {
            labels::from_pairs(&[
                labels::APP_NAME,
                ("app.kubernetes.io/part-of", "getvpn"),
                ("app.kubernetes.io/component", component),
            ])
        };
        let mut agent = from_chart(crds::node_member::ROLE);
        agent.insert(labels::ROLE_LABEL.into(), crds::node_member::ROLE.into());
        let mut key_server = labels::for_group(self.group);
        key_server.extend(labels::for_key_server_pods(self.group));
        [
            (self.operator_namespace, from_chart("operator")),
            (self.operator_namespace, agent),
            (self.group_namespace, key_server),
        ]
    }
}

fn matches_new_pods(rule: &RuleWithOperations) -> bool {
    let has_any = |list: &Option<Vec<String>>, values: &[&str]| {
        let mut items = list.iter().flatten();
        items.any(|it| it == "*" || values.contains(&it.as_str()))
    };
    has_any(&rule.operations, &["CREATE"])
        && has_any(&rule.api_groups, &[""])
        && has_any(&rule.resources, &["pods", "pods/*", "*/*"])
        && rule.scope.as_deref() != Some("Cluster")
}

fn selects(selector: &Option<LabelSelector>, labels: &Labels) -> bool {
    Selector::try_from(selector.clone().unwrap_or_default()).is_ok_and(|it| it.matches(labels))
}
