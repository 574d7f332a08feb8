//! Settings and status of the links between a group and the groups of other clusters.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::common_fields::Cidr;
use super::condition::date_time_schema;
use crate::announcements::AnnouncementStep;
use crate::feed::MigrationStep;

const SITE_NAME_RULE: (&str, &str) = (
    "self.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')",
    "must start with a letter and contain only lower-case letters, digits and '-'",
);

/// This cluster, as linked clusters know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[non_exhaustive]
pub struct Site {
    /// The name by which the other clusters' `links` refer to this one.
    #[schemars(length(max = 20))]
    #[x_kube(validation = SITE_NAME_RULE)]
    pub name: String,
    /// The networks from which the cluster's pods get their addresses. Hosts use the links if their
    /// addresses are in one of them.
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub networks: Vec<Cidr>,
}

/// Another cluster, with whose members this group's members encrypt. That cluster must declare the
/// link too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Link {
    /// The other cluster's `site.name`.
    #[schemars(length(max = 20))]
    #[x_kube(validation = SITE_NAME_RULE)]
    pub name: String,
    /// The other cluster's `site.networks`. Members exchange no plaintext with them, except by
    /// `bypass`.
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub networks: Vec<Cidr>,
    /// The addresses of the other cluster's Service `getvpn-external`, each as `IP:PORT` or
    /// `HOST:PORT`.
    #[schemars(length(min = 1, max = 8), inner(length(max = 260)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub addresses: Vec<String>,
    /// The CA certificate of the other cluster's operator, in PEM. It identifies that cluster.
    #[schemars(length(min = 1, max = 8192))]
    pub ca_bundle: String,
    /// What happens if encryption would cut flows with the other cluster, such as those with pods
    /// that are not members. `Wait`: the link stays unencrypted until they end. `Cut`: it proceeds.
    #[serde(default)]
    pub blocked_flows: BlockedFlows,
    /// `Negotiated`, the default: both clusters turn encryption on together, in steps. `Required`:
    /// members drop their traffic with `networks` until they have the link's keys, also in a cluster
    /// that was rebuilt or restored. Set it once the link is established, as `link add` does.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub encryption: LinkEncryption,
}

/// When members stop exchanging plaintext with a linked cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum LinkEncryption {
    /// After both clusters have taken the steps of a migration.
    #[default]
    Negotiated,
    /// At once.
    Required,
}

/// Handling of the flows that a step would cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum BlockedFlows {
    /// The step waits until the flows end.
    #[default]
    Wait,
    /// The step proceeds and cuts the flows.
    Cut,
}

/// The state of a link. It outlasts the link's entry in `spec.links` until both clusters have turned
/// encryption off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LinkStatus {
    /// The value of `spec.site` that is in effect.
    pub site: Site,
    /// The entry of `spec.links` that is in effect.
    pub link: Link,
    /// `Established`, `Linking` or `Removing`; or else what keeps the link from working.
    #[schemars(length(max = 64))]
    pub reason: String,
    /// What the link waits for, or the cause of its failure.
    #[schemars(length(max = 8192))]
    pub message: String,
    /// This cluster's progress, which the other cluster follows.
    pub progress: LinkProgress,
    /// Start time of the current step.
    #[schemars(schema_with = "date_time_schema")]
    pub since_time: Time,
    /// Who may register for the link from this cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_members: Option<LinkMembers>,
    /// Who may register for the link from the other cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote_members: Option<LinkMembers>,
    /// The link's key servers. They run in the cluster whose name sorts first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_servers: Option<LinkKeyServers>,
    /// The CAs that the other operator has named since `caBundle` was set. They replace it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 8192))]
    pub renewed_ca_bundle: Option<String>,
    /// What does not work or is not encrypted, although the link is.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 1024)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub warnings: Vec<String>,
    /// `ProbesLost` or `LinkKeysMissing`, even if `reason` names another problem. Shared Services
    /// then use the other cluster's endpoints only as the last resort.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub path_failure: Option<String>,
    /// The pod networks of this cluster's nodes, and the addresses of its members, that
    /// `site.networks` lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 43)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub missing_networks: Vec<String>,
    /// The Services that one of the two clusters wants to share.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1024))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub services: Vec<SharedService>,
    /// During the rehearsal, the flows that arrive from the other cluster's members. That cluster
    /// checks whether they were addressed to their servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 512))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub inbound_flows: Vec<LinkFlow>,
}

/// A port of a Service with the annotation `getvpn.dev/sites`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct SharedService {
    /// `NAMESPACE/NAME:PORT/PROTOCOL`, or `NAMESPACE/NAME` if `problem` applies to all ports.
    #[schemars(length(max = 140))]
    pub name: String,
    /// Why it is not shared over this link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 200))]
    pub problem: Option<String>,
    /// The number of ready endpoints in this cluster.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub local_endpoints: i32,
    /// The number of ready endpoints in the other cluster.
    #[serde(default)]
    #[schemars(range(min = 0, max = 2147483647))]
    pub remote_endpoints: i32,
    /// Some of the latter, as `IP:PORT`. A new leader uses them until it reaches the other operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8), inner(length(max = 53)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub fallback_endpoints: Vec<String>,
}

/// Unencrypted connections from a member of one cluster to a member of the other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LinkFlow {
    /// The client's IP address.
    #[schemars(length(max = 45))]
    pub client: String,
    /// The server's IP address.
    #[schemars(length(max = 45))]
    pub server: String,
    /// The IP protocol number.
    #[schemars(range(min = 0, max = 255))]
    pub protocol_number: i32,
    /// The server's port, or 0 for a protocol without ports.
    #[schemars(range(min = 0, max = 65535))]
    pub port: i32,
}

/// How far one cluster has taken a link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LinkProgress {
    /// Whether the cluster's `spec.links` has the link.
    #[serde(rename = "declared", with = "truth")]
    #[schemars(with = "Truth")]
    pub is_declared: bool,
    /// The step of the cluster's members. Absent while they know nothing of the link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<MigrationStep>,
    /// Whether all members have confirmed `step`.
    #[serde(rename = "applied", with = "truth")]
    #[schemars(with = "Truth")]
    pub is_applied: bool,
    /// Whether the cluster has found nothing that the next step would break.
    #[serde(rename = "ready", with = "truth")]
    #[schemars(with = "Truth")]
    pub is_ready: bool,
    /// A number that grows with each change of `declared` and `step`.
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub revision: i64,
    /// The last `revision` of the other cluster that this one has seen. A cluster takes a step only
    /// after the other has seen its previous one.
    #[schemars(range(min = 0, max = 9007199254740991i64))]
    pub seen_revision: i64,
    /// The earliest step of flow announcements that a member of the cluster is at.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_announcements: Option<AnnouncementStep>,
    /// The latest such step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_announcements: Option<AnnouncementStep>,
}

/// A boolean, written as in a condition.
#[derive(PartialEq, Serialize, Deserialize, JsonSchema)]
enum Truth {
    True,
    False,
}

mod truth {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::Truth;

    pub(super) fn serialize<S: Serializer>(value: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        let truth = if *value { Truth::True } else { Truth::False };
        truth.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<bool, D::Error> {
        Ok(Truth::deserialize(deserializer)? == Truth::True)
    }
}

/// The members of one cluster that a link's key servers admit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LinkMembers {
    /// The CA of their certificates, in PEM. It can certify only names of its own site.
    #[schemars(length(max = 8192))]
    pub ca_bundle: String,
    /// The namespaces that the cluster's group allows. Absent if it allows all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 1000), inner(length(max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub namespaces: Option<Vec<String>>,
    /// The members that the cluster's group has evicted, each as `NAME.NAMESPACE`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000), inner(length(max = 320)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub evicted: Vec<String>,
}

/// What members need to register for a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct LinkKeyServers {
    /// The IP addresses of the key servers' pods.
    #[schemars(length(max = 16), inner(length(max = 45)))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub addresses: Vec<String>,
    /// Their IKE identity.
    #[schemars(length(max = 253))]
    pub identity: String,
    /// The CA of their certificate, in PEM.
    #[schemars(length(max = 8192))]
    pub ca_bundle: String,
    /// A value that changes when the key servers start again without their state.
    #[schemars(length(max = 64))]
    pub origin: String,
}

constructors! {
    Site(name: impl Into<String>, networks: Vec<Cidr>) {}
    Link(
        name: impl Into<String>, networks: Vec<Cidr>, addresses: Vec<String>,
        ca_bundle: impl Into<String>,
    ) { blocked_flows, encryption }
    LinkStatus(site: Site, link: Link, since_time: Time) {
        reason, message, progress, local_members, remote_members, key_servers, renewed_ca_bundle,
        warnings, path_failure, missing_networks, services, inbound_flows,
    }
    SharedService(name: impl Into<String>) {
        problem, local_endpoints, remote_endpoints, fallback_endpoints,
    }
    LinkFlow(client: impl Into<String>, server: impl Into<String>, protocol_number: i32, port: i32) {}
    LinkMembers(ca_bundle: impl Into<String>) { namespaces, evicted }
    LinkKeyServers(
        addresses: Vec<String>, identity: impl Into<String>, ca_bundle: impl Into<String>,
        origin: impl Into<String>,
    ) {}
}
