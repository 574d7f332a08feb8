//! Key server settings of a group: replicas, priorities, Service and storage.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::super::common_fields::{
    LogLevel, NO_DUPLICATES_RULE, Ordinal, POSITIVE_QUANTITY_RULE, Resources, StringMap,
    default_i32, default_is_empty_object, string_map_schema,
};
use super::placement::{Placement, PodMetadata};

/// The key servers of a group. They share a replicated state, and the primary generates the keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.priorities) || self.priorities.all(entry, entry.ordinal < self.replicas)")
        .message("each `priorities[].ordinal` must be less than `replicas`")
        .field_path(".priorities"),
    validation = Rule::new("!has(self.registration) || !has(self.registration.defaultOrder) || self.registration.defaultOrder.all(ordinal, ordinal < self.replicas)")
        .message("each number in `defaultOrder` must be less than `replicas`")
        .field_path(".registration.defaultOrder"),
)]
pub struct KeyServers {
    /// Number of key servers. At most five are Raft voters; additional servers add registration
    /// capacity.
    #[serde(default = "default_i32::<3>")]
    #[schemars(range(min = 1, max = 8))]
    pub replicas: i32,
    /// Priorities for becoming primary (Raft leader); the highest priority wins. The default is 100
    /// for ordinal 0, 95 for ordinal 1, and so on. A key server that recovers does not preempt the
    /// current primary.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["ordinal".into()]))]
    pub priorities: Vec<Priority>,
    /// The Service through which members reach the key servers.
    #[serde(default)]
    pub service: KeyServerService,
    /// Order in which members try the key servers.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub registration: KeyServerRegistration,
    /// Ignored; accepted only so that router configurations can be imported. On a router, this
    /// configures dead peer detection between key servers. getvpn key servers always check each
    /// other several times a second, and never probe members.
    #[serde(default)]
    pub dead_peer_detection: DeadPeerDetection,
    /// The volume of each key server.
    #[serde(default)]
    pub storage: Storage,
    /// Log level of the key servers: `Error`, `Warn`, `Info`, `Debug` or `Trace`. A change triggers
    /// a rolling restart.
    #[serde(default)]
    pub log_level: LogLevel,
    /// Resource requests and limits of each key server's container.
    #[serde(default, skip_serializing_if = "Resources::is_empty")]
    pub resources: Resources,
    /// Priority class of the key servers' pods. If it is empty, key servers in the operator's
    /// namespace get the operator's class, and others the cluster's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub priority_class_name: Option<String>,
    /// Labels and annotations added to the key servers' pods.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub pod_metadata: PodMetadata,
    /// Node selector, tolerations and topology spread of the key server pods.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub placement: Placement,
    /// Container image of the key servers. Defaults to the image that matches the operator's
    /// version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,
}

default_is_empty_object!(KeyServers, KeyServerService, DeadPeerDetection, Storage);

/// Priority of one key server for becoming primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct Priority {
    /// Ordinal of the key server: the number at the end of its pod's name.
    pub ordinal: Ordinal,
    /// Priority of the key server. The highest priority wins, and the highest address breaks a tie.
    #[schemars(range(min = 1, max = 100))]
    pub priority: i32,
}

constructors! {
    Priority(ordinal: Ordinal, priority: i32) {}
}

/// The Service through which members reach a key server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyServerService {
    /// Service type. Use `ClusterIP` if all members can reach the cluster IP, for example from
    /// inside the cluster. Otherwise, use `LoadBalancer`. `NodePort` requires your own load
    /// balancer or NAT, because members never connect to node ports directly. Your load balancer or
    /// NAT must expose the registration port (`port`) and port 4500.
    #[serde(default, rename = "type")]
    pub service_type: ServiceType,
    /// UDP port for registration.
    #[serde(default = "default_i32::<848>")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: i32,
    /// UDP port for NAT traversal. Must be 4500. A Service performs NAT, so members that connect
    /// through it register on this port.
    #[serde(default = "default_i32::<4500>")]
    #[schemars(range(min = 1, max = 65535))]
    #[x_kube(validation = ("self == 4500", "must be 4500; members use only this port for NAT traversal"))]
    pub nat_traversal_port: i32,
    /// Annotations added to the Service, for example for a cloud's load balancer.
    #[serde(default, skip_serializing_if = "StringMap::is_empty")]
    #[schemars(schema_with = "string_map_schema::<32>")]
    pub annotations: StringMap,
}

/// Type of a Kubernetes Service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceType {
    /// The Service is exposed on a cluster-internal IP address.
    #[default]
    #[serde(rename = "ClusterIP")]
    ClusterIp,
    /// The Service is exposed on a port on every node.
    NodePort,
    /// The Service is exposed through a load balancer.
    LoadBalancer,
}

/// Settings for how members select a key server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct KeyServerRegistration {
    /// Ignored; accepted only so that router configurations can be imported. On a router, this is
    /// the network interface for registrations, or empty for any. getvpn key servers listen on all
    /// interfaces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 15))]
    pub interface_name: Option<String>,
    /// Order in which members try the key servers, as a list of StatefulSet ordinals. Unlisted key
    /// servers are tried last, in ascending order. A GroupMember can override this order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Atomic, validation = NO_DUPLICATES_RULE)]
    pub default_order: Vec<Ordinal>,
    /// Strategy for selecting the first key server to try. `InOrder`: every member starts with the
    /// first key server. `Spread`: members start with different key servers and continue in order,
    /// which balances registrations. A GroupMember's own order takes precedence.
    #[serde(default)]
    pub selection: KeyServerSelection,
}

/// Strategy for selecting the first key server that a member tries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum KeyServerSelection {
    /// Every member starts with the first key server.
    #[default]
    InOrder,
    /// Members start with different key servers to balance the load.
    Spread,
}

/// Dead peer detection (DPD) between key servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeadPeerDetection {
    /// DPD mode. Key servers always use `Periodic`, which checks at a fixed interval. `OnDemand`
    /// (check only an unresponsive peer) and `Disabled` are accepted, but a status condition
    /// reports that they have no effect.
    #[serde(default)]
    pub mode: DeadPeerDetectionMode,
    /// Seconds between liveness checks of an idle key server.
    #[serde(default = "default_i32::<10>")]
    #[schemars(range(min = 10, max = 3600))]
    pub period_seconds: i32,
    /// Seconds before an unanswered check is retried.
    #[serde(default = "default_i32::<2>")]
    #[schemars(range(min = 2, max = 60))]
    pub retry_period_seconds: i32,
    /// Number of unanswered retries after which a key server is considered dead.
    #[serde(default = "default_i32::<5>")]
    #[schemars(range(min = 1, max = 10))]
    pub retry_limit: i32,
}

/// Mode of dead peer detection between key servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum DeadPeerDetectionMode {
    /// Check liveness at a fixed interval.
    #[default]
    Periodic,
    /// Check liveness only when a peer seems unresponsive.
    OnDemand,
    /// Never check liveness.
    Disabled,
}

/// The volume of each key server. It holds the encrypted keys, the member list and the Raft log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.className) == has(oldSelf.className) && (!has(self.className) || self.className == oldSelf.className)")
        .message("`className` is immutable").field_path(".className"),
    validation = Rule::new("(has(self.type) && self.type == 'EmptyDir') == (has(oldSelf.type) && oldSelf.type == 'EmptyDir')")
        .message("`type` is immutable").field_path(".type"),
    validation = Rule::new("!has(self.type) || self.type != 'EmptyDir' || !has(self.className)")
        .message("may not be set if `type` is 'EmptyDir'").field_path(".className"),
)]
pub struct Storage {
    /// Kind of volume: `PersistentVolumeClaim`, which is the default, or `EmptyDir`, which needs no
    /// storage class and ignores the other fields. It cannot be changed.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<StorageType>,
    /// Size of the volume, a quantity such as `1Gi`. It can grow, but not shrink.
    #[serde(default = "default_volume_size")]
    #[schemars(length(min = 1, max = 32))]
    #[x_kube(validation = POSITIVE_QUANTITY_RULE)]
    pub size: String,
    /// Storage class of the volume; absent for the cluster's default. It cannot be changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub class_name: Option<String>,
    /// Retention policy for the volumes when the group is deleted: `Retain` keeps them, `Delete`
    /// deletes them.
    #[serde(default)]
    pub retention: Retention,
}

impl Storage {
    /// Returns whether a key server loses its data together with its pod.
    #[must_use]
    pub fn is_empty_dir(&self) -> bool {
        self.kind == Some(StorageType::EmptyDir)
    }
}

/// Kind of a key server's volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum StorageType {
    /// The volume outlasts the pod.
    PersistentVolumeClaim,
    /// A new pod starts empty, and copies the state from the other key servers.
    EmptyDir,
}

fn default_volume_size() -> String {
    "1Gi".to_owned()
}

/// Retention policy for the volumes of a deleted group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Retention {
    /// The volumes are kept.
    #[default]
    Retain,
    /// The volumes are deleted.
    Delete,
}
