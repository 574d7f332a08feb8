//! Names the fields that are set, but have no effect in the place where a resource is used.

use crds::v1alpha1::{GetVpnGroupSpec, GroupMemberSpec, MemberPlacement};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The fields of a GroupMember that only pods use.
const FOR_PODS: [&str; 8] = [
    "activePlaintext",
    "bypassPods",
    "networkPolicies",
    "onDeletion",
    "outgoingPlaintext",
    "placement",
    "sidecar.logLevel",
    "sidecar.resources",
];
/// The fields of a GroupMember that need a connection to the operator.
const FOR_FEED: [&str; 4] = ["activeOutsiders", "host", "outsiders", "rehearsal"];
/// The fields of a GetVpnGroup that the operator carries out.
const FOR_OPERATOR: [&str; 27] = [
    "allowedNamespaces",
    "authentication.certificate.caSecretRef",
    "authentication.certificate.durationSeconds",
    "authentication.certificate.expiredMembers",
    "authentication.certificate.issuer",
    "authentication.certificate.issuerRef",
    "authentication.certificate.renewBeforeSeconds",
    "authentication.certificate.secretRef",
    "authentication.preSharedKeySecretRef",
    "clusterNetworks",
    "flowAnnouncements",
    "ignorePluginPolicies",
    "ignorePluginPoliciesIn",
    "ipBlocks",
    "keyServers",
    "keyServersFrom",
    "links",
    "migration",
    "minimum",
    "optOut",
    "registration.keyServerLifetimeSeconds",
    "registration.memberLifetimeSeconds",
    "rekey.signingKey.rotationPeriodDays",
    "rekey.signingKey.secretRef",
    "rekey.signingKey.source",
    "externalKeyServers",
    "site",
];
/// The fields of a GetVpnGroup that only getvpn's own key servers read.
const FOR_KEY_SERVERS: [&str; 8] = [
    "authorization",
    "direction",
    "registration.gdoi",
    "registration.requestLimit",
    "registration.resourceThresholdPercent",
    "registration.withoutQuorum",
    "rekey",
    "traffic",
];

pub fn without_kubernetes(group: &GetVpnGroupSpec) -> Option<String> {
    describe(group, &FOR_OPERATOR, "without Kubernetes")
}

pub fn with_external_key_servers(group: &GetVpnGroupSpec) -> Option<String> {
    group.external_key_servers.as_ref()?;
    describe(group, &FOR_KEY_SERVERS, "with `externalKeyServers`")
}

pub fn on_joined_host(member: &GroupMemberSpec) -> Option<String> {
    describe(member, &FOR_PODS, "on a gateway or VM")
}

pub fn in_configuration_file(member: &GroupMemberSpec) -> Option<String> {
    describe(member, &[&FOR_PODS[..], &FOR_FEED].concat(), "on a host with a configuration file")
}

pub fn in_pods(member: &GroupMemberSpec) -> Option<String> {
    let presets =
        member.fail_closed.iter().flat_map(|it| &it.presets).filter_map(|it| it.for_host());
    format_warning(presets.map(|it| format!("the preset `{it:?}`")).collect(), "in pods")
}

pub fn with_node_agents(member: &GroupMemberSpec) -> Option<String> {
    (member.placement == MemberPlacement::Node)
        .then(|| describe(member, &["sidecar.resources"], "with `placement: Node`"))?
}

trait Spec: Serialize + DeserializeOwned {
    /// Returns the least that a user must write.
    fn minimal() -> Value;
}

impl Spec for GetVpnGroupSpec {
    fn minimal() -> Value {
        json!({ "groupID": 1, "keyServers": {}, "authentication": { "certificate": {} } })
    }
}

impl Spec for GroupMemberSpec {
    fn minimal() -> Value {
        json!({ "groupRef": { "name": "" } })
    }
}

fn describe<S: Spec>(spec: &S, fields: &[&str], place: &str) -> Option<String> {
    let defaults: S = serde_json::from_value(S::minimal()).expect("all required fields are set");
    let spec = json!(spec);
    let defaults = json!(defaults);
    let changed = fields.iter().filter(|field| {
        let [value, default] =
            [&spec, &defaults].map(|root| field.split('.').fold(root, |it, name| &it[name]));
        !value.is_null() && value != default
    });
    format_warning(changed.map(|it| format!("`{it}`")).collect(), place)
}

fn format_warning(names: Vec<String>, place: &str) -> Option<String> {
    let verb = if names.len() == 1 { "has" } else { "have" };
    (!names.is_empty()).then(|| format!("{} {verb} no effect {place}", names.join(", ")))
}
