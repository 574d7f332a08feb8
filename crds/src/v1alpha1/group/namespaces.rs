//! The namespaces whose pods may join a group.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::common_fields::allow_field_only_if;
use super::super::group_member::MemberPlacement;
use super::super::pod_flow::LabelSelector;

/// CEL rule that requires valid namespace names. The names become part of IKE identity patterns,
/// where a `*` would act as a wildcard.
const NAMESPACE_NAMES_RULE: (&str, &str) = (
    "self.all(name, name.matches('^[a-z0-9]([-a-z0-9]*[a-z0-9])?$'))",
    "must be names of namespaces; to allow all, set `from` to 'All'",
);

/// The namespaces whose pods may join a group, in addition to the group's own namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = allow_field_only_if("selector", "from", "Selector"),
    validation = allow_field_only_if("names", "from", "Selector"),
    validation = Rule::new("self.from != 'Selector' || has(self.selector) || has(self.names)")
        .message("`selector` or `names` must be set when `from` is 'Selector'"),
)]
pub struct AllowedNamespaces {
    /// The namespaces to allow. `Same`: only the group's namespace. `Selector`: the group's
    /// namespace, plus those listed in `names` or matched by `selector`. `All`: every namespace.
    #[serde(default)]
    pub from: NamespacesFrom,
    /// Names of allowed namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1000), inner(length(min = 1, max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Set, validation = NAMESPACE_NAMES_RULE)]
    pub names: Option<Vec<String>>,
    /// Selects allowed namespaces by label. Any user who can label a namespace can then add it to
    /// the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<LabelSelector>,
    /// Where pods from other namespaces may run their member process, which holds the group's keys.
    /// `Node`: only under the node agent (`placement: Node`), so the keys stay out of the pod's
    /// containers. `Sidecar`: also in a sidecar. After a change to `Node`, existing sidecars remain
    /// members until their certificates expire.
    #[serde(default)]
    pub placement: MemberPlacement,
}

/// Whether a namespace can turn off the encryption of its traffic with other namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct OptOut {
    /// `Allow`: other namespaces follow a step back or a pod's opt-out, and send plaintext. `Deny`:
    /// they drop that traffic instead. `Deny` applies to the namespaces in
    /// `status.encryptedNamespaces`, and to all their pods that do not use the host network.
    #[serde(default)]
    pub mode: OptOutMode,
    /// Namespaces to which `Deny` does not apply.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000), inner(length(min = 1, max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub except: Vec<String>,
}

/// How other namespaces treat a namespace that stops encrypting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OptOutMode {
    /// They exchange plaintext with it.
    #[default]
    Allow,
    /// They drop the traffic.
    Deny,
}

/// Method for selecting a group's allowed namespaces, as in Gateway API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum NamespacesFrom {
    /// Only the group's namespace.
    #[default]
    Same,
    /// Namespaces selected by name or by label.
    Selector,
    /// Every namespace.
    All,
}

/// A namespace that the operator does not protect by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[non_exhaustive]
pub struct SkippedNamespace {
    /// The name of the namespace.
    #[schemars(length(max = 63))]
    pub name: String,
    /// What the operator has found there, such as "serves the admission webhook `example`".
    #[schemars(length(max = 512))]
    pub reason: String,
}

constructors! {
    SkippedNamespace(name: impl Into<String>, reason: impl Into<String>) {}
}
