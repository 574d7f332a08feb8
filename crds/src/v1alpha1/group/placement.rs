//! Scheduling and metadata of key server pods: a size-limited subset of the pod template fields.

use std::collections::BTreeMap;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::common_fields::{
    StringMap, default_i32, default_is_empty_object, require_field_iff, string_map_schema,
};

/// Labels and annotations of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodMetadata {
    /// Additional pod labels. Labels set by the operator take precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "string_map_schema::<32>")]
    pub labels: StringMap,
    /// Additional pod annotations. Annotations set by the operator take precedence.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "string_map_schema::<32>")]
    pub annotations: StringMap,
}

/// Scheduling constraints: node selector, tolerations and topology spread.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Placement {
    /// Labels a node must have.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "string_map_schema::<32>")]
    pub node_selector: StringMap,
    /// Taints that the pods tolerate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub tolerations: Vec<Toleration>,
    /// Constraints for spreading the key servers across zones or nodes. By default, they are spread
    /// across nodes where possible.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 4))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["topologyKey".into()]))]
    pub topology_spread: Vec<TopologySpread>,
}

/// A taint that pods tolerate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = require_field_iff("value", "operator", "Equal"))]
pub struct Toleration {
    /// Key of the taint. If absent, all keys match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 316))]
    pub key: Option<String>,
    /// Operator for matching the taint's value. `Exists` matches any value. `Equal` matches only
    /// `value`.
    #[serde(default)]
    pub operator: TolerationOperator,
    /// Value of the taint. Must be set if and only if `operator` is 'Equal'.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63))]
    pub value: Option<String>,
    /// Taint effect to tolerate: `NoSchedule`, `PreferNoSchedule` or `NoExecute`. If absent, all
    /// effects match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<TaintEffect>,
}

default_is_empty_object!(Toleration);

/// Operator for matching a toleration against a taint's value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum TolerationOperator {
    /// Matches any taint value.
    #[default]
    Exists,
    /// Matches only the specified taint value.
    Equal,
}

/// Taint effect to tolerate: `NoSchedule`, `PreferNoSchedule` or `NoExecute`. If absent, all
/// effects match.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum TaintEffect {
    /// New pods are not scheduled.
    NoSchedule,
    /// New pods are scheduled elsewhere where possible.
    PreferNoSchedule,
    /// New pods are not scheduled, and running pods are evicted.
    NoExecute,
}

/// A topology spread constraint for the key server pods.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct TopologySpread {
    /// Node label that identifies the topology domain, such as `topology.kubernetes.io/zone`.
    #[schemars(length(min = 1, max = 316))]
    pub topology_key: String,
    /// Maximum difference in the number of pods between two topology domains.
    #[serde(default = "default_i32::<1>")]
    #[schemars(range(min = 1, max = 8))]
    pub max_skew: i32,
    /// Handling of a pod that would exceed `maxSkew`: `ScheduleAnyway` or `DoNotSchedule`.
    #[serde(default)]
    pub when_unsatisfiable: WhenUnsatisfiable,
}

constructors! {
    TopologySpread(topology_key: impl Into<String>) {
        max_skew: default_i32::<1>(), when_unsatisfiable,
    }
}

/// Handling of a pod that cannot satisfy a topology spread constraint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum WhenUnsatisfiable {
    /// The pod is scheduled despite the constraint.
    #[default]
    ScheduleAnyway,
    /// The pod stays pending.
    DoNotSchedule,
}
