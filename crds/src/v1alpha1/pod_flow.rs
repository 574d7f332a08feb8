//! Unencrypted flows to and from pods that are selected by label, as in a NetworkPolicy.

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::common_fields::{
    DNS_LABEL_RULE, PortRange, StringMap, allow_field_only_for_tcp_or_udp, string_map_schema,
};
use super::security_association::Protocol;

/// A flow that stays unencrypted between the member and a set of non-member pods. The operator
/// tracks the addresses of those pods.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.podSelector) || has(self.namespaceSelector)")
        .message("`podSelector` or `namespaceSelector` must be set").field_path(".podSelector"),
    validation = allow_field_only_for_tcp_or_udp("sourcePorts"),
    validation = allow_field_only_for_tcp_or_udp("destinationPorts"),
)]
pub struct PodFlow {
    /// Name of the flow, unique in its list.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = DNS_LABEL_RULE)]
    pub name: String,
    /// Selects the namespaces of the peer pods. Defaults to the GroupMember's own namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_selector: Option<LabelSelector>,
    /// Selects the peer pods. Defaults to all pods in the selected namespaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_selector: Option<LabelSelector>,
    /// Protocol of the packets.
    #[serde(default)]
    pub protocol: Protocol,
    /// The member's ports, which the selected pods connect to. Defaults to any port. Only for TCP
    /// and UDP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub source_ports: Vec<PortRange>,
    /// The selected pods' ports, which the member connects to. Defaults to any port. Only for TCP
    /// and UDP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub destination_ports: Vec<PortRange>,
}

/// A non-empty label selector. An object must match all of the selector's requirements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    // Reject empty selectors, because they match everything. This also catches a selector whose
    // only field is misspelled, since the API server prunes unknown fields.
    validation = ("(has(self.matchLabels) && size(self.matchLabels) > 0) || has(self.matchExpressions)", "must name at least one label"),
)]
pub struct LabelSelector {
    /// Labels that must be present with exactly these values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "string_map_schema::<16>")]
    pub match_labels: StringMap,
    /// Additional set-based label requirements.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub match_expressions: Vec<LabelExpression>,
}

/// A requirement on one label.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("(self.operator in ['In', 'NotIn']) == has(self.values)")
        .message("`values` must be set when `operator` is 'In' or 'NotIn', and only then").field_path(".values"),
)]
pub struct LabelExpression {
    /// The label key.
    #[schemars(length(min = 1, max = 317))]
    pub key: String,
    /// Operator of the requirement. `In`: the label's value is in `values`. `NotIn`: the label is
    /// absent or its value is not in `values`. `Exists`: the label is present. `DoesNotExist`: the
    /// label is absent.
    pub operator: LabelOperator,
    /// Label values for the `In` and `NotIn` operators.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(min = 1, max = 16), inner(length(max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub values: Vec<String>,
}

constructors! {
    PodFlow(name: impl Into<String>) {
        namespace_selector, pod_selector, protocol, source_ports, destination_ports,
    }
    LabelSelector() { match_labels, match_expressions }
    LabelExpression(key: impl Into<String>, operator: LabelOperator) { values }
}

impl LabelExpression {
    pub(super) fn matches(&self, labels: &StringMap) -> bool {
        let value = labels.get(&self.key);
        let is_listed = value.is_some_and(|value| self.values.contains(value));
        match self.operator {
            LabelOperator::In => is_listed,
            LabelOperator::NotIn => !is_listed,
            LabelOperator::Exists => value.is_some(),
            LabelOperator::DoesNotExist => value.is_none(),
        }
    }
}

/// Operator of a label requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum LabelOperator {
    /// The label's value is in the `values` list.
    In,
    /// The label is absent, or its value is not in the `values` list.
    NotIn,
    /// The label is present.
    Exists,
    /// The label is absent.
    DoesNotExist,
}
