//! The GetVpnGroup resource: a group of members that share keys, and the key servers that
//! distribute them.

mod access_control;
mod external_key_servers;
mod key_servers;
mod namespaces;
mod network;
mod placement;
mod rekey;
mod status;

use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::common_fields::{
    Cidr, GroupRef, IMMUTABLE_RULE, default_i32, default_i64, default_is_empty_object,
    forbid_cross_namespace_group_ref,
};
use super::exposure::Minimum;
use super::link::{Link, Site};
use super::migration::Migration;

pub use access_control::*;
pub use external_key_servers::*;
pub use key_servers::*;
pub use namespaces::*;
pub use network::*;
pub use placement::*;
pub use rekey::*;
pub use status::*;

/// Desired state of a group: its ID, key servers, access control, key lifetimes and rekey settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, CustomResource, KubeSchema)]
#[kube(
    group = "getvpn.dev",
    version = "v1alpha1",
    kind = "GetVpnGroup",
    plural = "getvpngroups",
    shortname = "gvg",
    category = "getvpn",
    namespaced,
    cel,
    status = "GetVpnGroupStatus",
    derive = "PartialEq",
    doc = "A GetVpnGroup is a group of members that encrypt traffic among themselves with shared keys, and the key servers that register them and distribute the keys.",
    scale(
        spec_replicas_path = ".spec.keyServers.replicas",
        status_replicas_path = ".status.keyServers.replicas",
        label_selector_path = ".status.keyServers.selector"
    ),
    validation = Rule::new("size(self.metadata.name) <= 49")
        .message("name must be no more than 49 characters").field_path(".metadata.name"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')")
        .message("name must start with a letter and contain only lower-case letters, digits and '-'")
        .field_path(".metadata.name"),
    // Forbid decreasing the storage size. Make an exception if a volume expansion was rejected, so
    // that the user can restore the old size.
    validation = Rule::new("!has(self.spec.keyServers) || !has(oldSelf.spec.keyServers) || \
            !isQuantity(self.spec.keyServers.storage.size) || !isQuantity(oldSelf.spec.keyServers.storage.size) || \
            quantity(self.spec.keyServers.storage.size).compareTo(quantity(oldSelf.spec.keyServers.storage.size)) >= 0 || \
            (has(self.status) && has(self.status.conditions) && \
            self.status.conditions.exists(one, one.type == 'Stalled' && one.reason == 'StorageRejected'))")
        .message("may not be decreased; volumes cannot shrink").field_path(".spec.keyServers.storage.size"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status", description = "Whether the group is fully operational"),
    printcolumn(name = "KeyServers", type_ = "string", json_path = ".status.keyServers.summary", description = "Ready and desired key servers"),
    printcolumn(name = "Primary", type_ = "string", json_path = ".status.keyServers.primary", description = "Key server that generates the keys"),
    printcolumn(name = "Members", type_ = "string", json_path = ".status.members.summary", description = "Registered and expected members"),
    printcolumn(name = "Direction", type_ = "string", json_path = ".spec.direction", description = "Whether members send encrypted traffic"),
    printcolumn(name = "Last-Rekey", type_ = "date", json_path = ".status.keys.lastRekeyTime", description = "Time since the last rekey"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp", description = "Time since the object was created"),
    printcolumn(name = "ID", type_ = "integer", json_path = ".spec.groupID", description = "Group ID used on the wire", priority = 1),
    printcolumn(name = "Transport", type_ = "string", json_path = ".spec.rekey.transport", description = "Transport of rekey messages", priority = 1),
    printcolumn(name = "SAs", type_ = "integer", json_path = ".status.policy.securityAssociations", description = "Security associations every member holds", priority = 1),
    printcolumn(name = "Epoch", type_ = "integer", json_path = ".status.keys.epoch", description = "Current key epoch", priority = 1),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason", description = "Reason of the Ready condition", priority = 1),
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.authorization.mode != 'Certificate' || self.identity == 'DistinguishedName'")
        .message("`identity` must be 'DistinguishedName' when `authorization.mode` is 'Certificate'")
        .field_path(".identity"),
    validation = Rule::new("!has(self.keyServers) || self.keyServers.replicas <= 1 || \
            self.registration.memberLifetimeSeconds <= self.registration.keyServerLifetimeSeconds")
        .message("`memberLifetimeSeconds` must be less than or equal to `keyServerLifetimeSeconds` when more than one key server is configured")
        .field_path(".registration.memberLifetimeSeconds"),
    // Check each lifetime field with its own rule, so that the error names the invalid field.
    validation = Rule::new("!has(self.keyServers) || self.keyServers.replicas != 1 || self.registration.keyServerLifetimeSeconds >= 60")
        .message("must be greater than or equal to 60 when `replicas` is 1")
        .field_path(".registration.keyServerLifetimeSeconds"),
    validation = Rule::new("!has(self.keyServers) || self.keyServers.replicas != 1 || self.registration.memberLifetimeSeconds >= 60")
        .message("must be greater than or equal to 60 when `replicas` is 1")
        .field_path(".registration.memberLifetimeSeconds"),
    validation = Rule::new("self.rekey.kekLifetimeSeconds >= self.traffic.lifetimeSeconds")
        .message("`rekey.kekLifetimeSeconds` must be greater than or equal to `traffic.lifetimeSeconds`")
        .field_path(".rekey.kekLifetimeSeconds"),
    validation = Rule::new("self.rekey.leadTimeSeconds + self.rekey.retransmit.attempts * self.rekey.retransmit.periodSeconds < self.traffic.lifetimeSeconds")
        .message("`rekey.leadTimeSeconds` plus retransmissions must be less than `traffic.lifetimeSeconds`")
        .field_path(".rekey.leadTimeSeconds"),
    validation = Rule::new("[has(self.keyServers), has(self.keyServersFrom), has(self.externalKeyServers)].exists_one(set, set)")
        .message("exactly one of `keyServers`, `keyServersFrom` or `externalKeyServers` must be set"),
    validation = Rule::new("!has(self.externalKeyServers) || self.authentication.mode == 'PreSharedKey'")
        .message("`authentication.mode` must be 'PreSharedKey' when `externalKeyServers` is set")
        .field_path(".authentication.mode"),
    validation = Rule::new("has(self.externalKeyServers) == has(oldSelf.externalKeyServers)")
        .message("may not be added to or removed from an existing group; recreate the group under a new name")
        .field_path(".externalKeyServers"),
    validation = Rule::new("!has(self.keyServersFrom) || self.authorization.mode != 'Disabled'")
        .message("`authorization.mode` may not be 'Disabled' when `keyServersFrom` is set")
        .field_path(".authorization.mode"),
    // Forbid adding or removing `keyServersFrom`. A group that switched to another group's key
    // servers would orphan its own StatefulSet.
    validation = Rule::new("has(self.keyServersFrom) == has(oldSelf.keyServersFrom)")
        .message("may not be added to or removed from an existing group; recreate the group under a new name")
        .field_path(".keyServersFrom"),
    validation = Rule::new("!has(self.authorization.hostnames) || self.identity == 'Hostname'")
        .message("`identity` must be 'Hostname' when `authorization.hostnames` is set")
        .field_path(".identity"),
    validation = Rule::new("self.authorization.mode == 'Disabled' || self.authorization.mode == self.authentication.mode")
        .message("`authorization.mode` must be 'Disabled' or equal to `authentication.mode`")
        .field_path(".authorization.mode"),
    validation = Rule::new("!has(self.registration.gdoi) || self.registration.gdoi.mode == 'Disabled' || self.authentication.mode == 'PreSharedKey' || (has(self.authentication.certificate) && self.authentication.certificate.issuer == 'Secret')")
        .message("`registration.gdoi.mode` must be 'Disabled' unless `authentication.mode` is 'PreSharedKey' or `authentication.certificate.issuer` is 'Secret'")
        .field_path(".registration.gdoi.mode"),
    validation = Rule::new("!has(self.migration) || (!has(self.externalKeyServers) && (!has(self.registration.gdoi) || self.registration.gdoi.mode == 'Disabled'))")
        .message("may not be set with `externalKeyServers` or `registration.gdoi`; change `direction` by hand")
        .field_path(".migration"),
    validation = Rule::new("!has(self.allowedNamespaces) || self.allowedNamespaces.from == 'Same' || (self.authentication.mode == 'Certificate' && (!has(self.authentication.certificate) || self.authentication.certificate.issuer == 'Internal'))")
        .message("other namespaces can be allowed only when `authentication.mode` is 'Certificate' and the issuer is 'Internal'")
        .field_path(".allowedNamespaces"),
    validation = Rule::new("!has(self.links) || size(self.links) == 0 || has(self.site)")
        .message("must be set when `links` is set").field_path(".site"),
    validation = Rule::new("!has(self.links) || !has(self.site) || self.links.all(link, link.name != self.site.name)")
        .message("must not have an entry with the name of `site`").field_path(".links"),
    // In Kubernetes 1.31, `containsCIDR` misses a network that starts at another address.
    validation = Rule::new("!has(self.links) || !has(self.site) || self.links.all(link, link.networks.all(theirs, self.site.networks.all(ours, \
        !isCIDR(ours) || !isCIDR(theirs) || !(cidr(ours).containsIP(cidr(theirs).ip()) || cidr(theirs).containsIP(cidr(ours).ip())))))")
        .message("`networks` must not overlap with `site.networks`").field_path(".links"),
)]
pub struct GetVpnGroupSpec {
    /// Group ID that members request when they register. It cannot be changed.
    #[serde(rename = "groupID")]
    #[schemars(range(min = 0, max = 2147483647))]
    #[x_kube(validation = IMMUTABLE_RULE)]
    pub group_id: i32,
    /// Free-form description of the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 256))]
    pub description: Option<String>,
    /// Whether members send encrypted traffic. `Bidirectional`: members send and receive encrypted
    /// traffic. `ReceiveOnly`: members accept encrypted traffic but send plaintext. Use
    /// `ReceiveOnly` to migrate an existing network step by step.
    #[serde(default)]
    pub direction: Direction,
    /// Settings for turning encryption on or off without packet loss. If set, the operator rolls
    /// out a change of `direction` in steps, whether it is made here or in a GroupMember. Existing
    /// traffic stays unencrypted until the affected members are ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    /// Delivery mode for multicast traffic. `Multicast`: the sender sends one packet, which the
    /// network must deliver to all receivers. `HeadEndReplication`: the sender sends a unicast copy
    /// to each of the other members. Use `HeadEndReplication` if the network lacks multicast, as
    /// most pod networks do.
    #[serde(default)]
    pub multicast_delivery: MulticastDelivery,
    /// The group's own set of key servers. Exactly one of `keyServers`, `keyServersFrom` and
    /// `externalKeyServers` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_servers: Option<KeyServers>,
    /// Another group whose key servers this group shares. Groups that share key servers must each
    /// authorize their own members. An existing group cannot switch between `keyServers` and
    /// `keyServersFrom`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_servers_from: Option<KeyServersFrom>,
    /// Key servers that the operator does not manage, for example in an existing GET VPN network.
    /// These servers control the traffic rules, membership and rekeying, so the group has no
    /// SecurityAssociations. The `authorization`, `direction`, `traffic` and `rekey` fields are
    /// ignored. This field cannot be added to or removed from an existing group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_key_servers: Option<ExternalKeyServers>,
    /// Mutual authentication of members and key servers.
    #[serde(default)]
    pub authentication: Authentication,
    /// Type of IKE identity that members use. `Hostname`: an FQDN. `DistinguishedName`: the
    /// certificate subject. `Address`: treated as `Hostname`.
    #[serde(default)]
    pub identity: Identity,
    /// Restricts which authenticated members may join this group.
    #[serde(default)]
    pub authorization: Authorization,
    /// Additional namespaces whose pods can join the group. A GroupMember in such a namespace must
    /// set `groupRef.namespace`. If you remove a namespace, its members are evicted from the group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_namespaces: Option<AllowedNamespaces>,
    /// Whether a namespace that has encrypted may make the others exchange plaintext with it again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub opt_out: Option<OptOut>,
    /// The least that every GroupMember must enforce. It takes effect in each as if that had the
    /// same fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    pub minimum: Option<Minimum>,
    /// Networks that never count as public for `outgoingPlaintext: AllowPublic`. List the pod
    /// networks if the nodes have no `podCIDR` or a public one, and any ranges from which nodes and
    /// load balancers get public addresses. `site.networks` count too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub cluster_networks: Vec<Cidr>,
    /// Namespaces that may begin to encrypt although a policy of the network plugin may select
    /// their pods. Such a policy no longer applies to encrypted traffic.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000), inner(length(min = 1, max = 63)))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub ignore_plugin_policies_in: Vec<String>,
    /// Like `ignorePluginPoliciesIn`, but for single policies. Each entry is
    /// `NAMESPACE/RESOURCE/NAME`: the namespace that encrypts, and the policy as the condition
    /// `PluginPolicies` names it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 1000), inner(length(max = 640)))]
    #[x_kube(merge_strategy = ListMerge::Set, validation = POLICY_NAMES_RULE)]
    pub ignore_plugin_policies: Vec<String>,
    /// Keeps the network's own policies in effect between members. If set, a member announces each
    /// TCP or UDP flow with an empty, unencrypted packet, and its peer accepts the flow only if the
    /// network has delivered that packet. This reveals the flows' ports. If the field is removed,
    /// members continue until no policy relies on them; see the condition `FlowsChecked`.
    // Server-side apply cannot empty a granular map, so `{}` could not follow a list of protocols.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(merge_strategy = MapMerge::Atomic)]
    pub flow_announcements: Option<FlowAnnouncements>,
    /// What an `ipBlock` matches when members enforce NetworkPolicies. `AllAddresses`: as with most
    /// network plugins. `ExceptPods`: as with Cilium. Defaults to `status.ipBlocks`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ip_blocks: Option<IpBlockMatching>,
    /// The name and the networks of this cluster, for `links`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Site>,
    /// Other clusters with whose members this group's members encrypt. Only a group in the
    /// operator's namespace can have links. `kubectl getvpn link add` writes this field and `site`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 7))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["name".into()]))]
    // These rules are not on `Link`, so that the status can still report an older, invalid entry.
    #[x_kube(
        validation = Rule::new("self.all(link, link.addresses.all(address, \
            address.matches('^([-.0-9A-Za-z]+|\\\\[[%.:0-9A-Fa-f]+]):[1-9][0-9]{0,4}$') \
            && int(address.substring(address.lastIndexOf(':') + 1)) <= 65535))")
            .message("each of `addresses` must have the form IP:PORT, [IPV6]:PORT or HOST:PORT"),
        validation = Rule::new("self.all(link, link.caBundle.contains('-----BEGIN CERTIFICATE-----'))")
            .message("`caBundle` must be a certificate in PEM, as `kubectl getvpn link add --dry-run` prints it"),
    )]
    pub links: Vec<Link>,
    /// Algorithms and limits of the registration exchange.
    #[serde(default)]
    pub registration: Registration,
    /// Lifetimes and rollover of the traffic encryption keys (TEKs).
    #[serde(default)]
    pub traffic: Traffic,
    /// Delivery of new keys to the members.
    #[serde(default)]
    pub rekey: Rekey,
}

impl GetVpnGroupSpec {
    /// Returns whether members use their certificate subject as their IKE identity. With pre-shared
    /// keys, members always use their host name, regardless of `identity`.
    #[must_use]
    pub fn uses_subject_identity(&self) -> bool {
        self.identity == Identity::DistinguishedName
            && self.authentication.mode == AuthenticationMode::Certificate
    }

    #[doc(hidden)]
    #[deprecated(since = "0.2.0", note = "renamed to `uses_subject_identity`")]
    pub fn goes_by_subject(&self) -> bool {
        self.uses_subject_identity()
    }
}

/// Whether members of the group send encrypted traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Direction {
    /// Members send and receive encrypted traffic.
    #[default]
    Bidirectional,
    /// Members accept encrypted traffic but send plaintext.
    ReceiveOnly,
}

/// Delivery mode for the group's multicast traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MulticastDelivery {
    /// The sender sends one packet to the multicast address.
    #[default]
    Multicast,
    /// The sender sends a unicast copy to each of the other members.
    HeadEndReplication,
}

/// A reference to the group whose key servers this group shares.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = forbid_cross_namespace_group_ref())]
pub struct KeyServersFrom {
    /// The group that owns the key servers. It must be in the same namespace as this group.
    pub group_ref: GroupRef,
}

constructors! {
    GetVpnGroupSpec(group_id: i32) {
        description, direction, migration, multicast_delivery, key_servers, key_servers_from,
        external_key_servers, authentication, identity, authorization, allowed_namespaces, opt_out,
        minimum, cluster_networks, ignore_plugin_policies_in, ignore_plugin_policies,
        flow_announcements, ip_blocks, site, links, registration, traffic, rekey,
    }
    KeyServersFrom(group_ref: GroupRef) {}
}

/// Lifetime and rollover settings of the traffic encryption keys (TEKs).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.deactivationDelaySeconds > self.activationDelaySeconds")
        .message("`deactivationDelaySeconds` must be greater than `activationDelaySeconds`")
        .field_path(".deactivationDelaySeconds"),
    validation = Rule::new("self.activationDelaySeconds + self.deactivationDelaySeconds < self.lifetimeSeconds")
        .message("`activationDelaySeconds` plus `deactivationDelaySeconds` must be less than `lifetimeSeconds`")
        .field_path(".deactivationDelaySeconds"),
)]
pub struct Traffic {
    /// Lifetime of a traffic key, in seconds. A SecurityAssociation can override this value.
    #[serde(default = "default_i32::<3600>")]
    #[schemars(range(min = 120, max = 86400))]
    pub lifetime_seconds: i32,
    /// Volume-based lifetime of a traffic key, in kilobytes encrypted per member. The key is
    /// replaced when it reaches either this limit or `lifetimeSeconds`. A SecurityAssociation can
    /// override this value.
    #[serde(default = "default_i64::<4608000>")]
    #[schemars(range(min = 2560, max = 4294967295i64))]
    pub lifetime_kilobytes: i64,
    /// Number of future traffic keys that members receive in advance. If all key servers are down,
    /// each future key keeps traffic flowing for about one more key lifetime. When a member is
    /// evicted (banned), the future keys are replaced too.
    #[serde(default = "default_i32::<1>")]
    #[schemars(range(min = 0, max = 3))]
    pub prestaged_keys: i32,
    /// Seconds that a sender waits before using the key from an unscheduled rekey. The delay gives
    /// all receivers time to install the key.
    #[serde(default = "default_i32::<5>")]
    #[schemars(range(min = 1, max = 60))]
    pub activation_delay_seconds: i32,
    /// How long receivers keep accepting an old key after a rollover, in seconds. This avoids
    /// dropping packets in flight.
    #[serde(default = "default_i32::<15>")]
    #[schemars(range(min = 2, max = 120))]
    pub deactivation_delay_seconds: i32,
    /// Size of the Sender-ID in bits. Each registration takes a new Sender-ID, which prefixes the
    /// 64-bit IV to keep it unique. When the IDs run out, all members must re-register. More bits
    /// delay that, but allow fewer packets per sender: 2^(64 - `senderIDBits`).
    #[serde(default = "default_i32::<24>", rename = "senderIDBits")]
    #[schemars(range(min = 8, max = 32), extend("enum" = [8, 12, 16, 24, 32]))]
    pub sender_id_bits: i32,
}

default_is_empty_object!(Traffic);
