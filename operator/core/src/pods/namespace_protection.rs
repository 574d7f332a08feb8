//! Namespace protection, which makes every pod in a namespace a group member.
//!
//! This module checks the prerequisites and builds the resources. Both `kubectl getvpn protect` and
//! the operator use it.

pub mod cold_start;
pub mod coverage;
mod gitops;
pub mod webhooks;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use crds::policy::Action;
use crds::v1alpha1::{
    AllowedNamespaces, Between, GetVpnGroup, GroupMember, Keying, MemberPlacement, NamespacesFrom,
    StorageType, TrafficRule,
};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde_json::{Value, json};

use crate::objects::fingerprint;
use crate::objects::labels::{self, POD_SECURITY_ENFORCE_LABEL};
use crate::pods::network_policies::{VpnTrafficPolicyOptions, build_vpn_traffic_policy};
use crate::resources::group_sharing::{self, GroupKey, describe_unlisted_namespace};
use crate::resources::pod_selection;
pub use gitops::{build_namespace_labels, build_namespace_manifest, export_for_git};

/// The name of the default group, which is in the operator's namespace.
pub const DEFAULT_GROUP_NAME: &str = "cluster";

/// Name of the GroupMember that getvpn creates to encrypt a whole namespace.
pub const DEFAULT_GROUP_MEMBER_NAME: &str = "protected";

/// Label on the resources that getvpn creates to encrypt whole namespaces. Both
/// `kubectl getvpn protect` and the operator set it. getvpn edits a group's `allowedNamespaces`
/// only if the group has this label.
pub const CREATED_BY_LABEL: (&str, &str) = ("app.kubernetes.io/created-by", "getvpn-protect");

/// What users are told when a new group gets `emptyDir` volumes.
pub const EMPTY_DIR_NOTE: &str = "there is no default StorageClass, so the key servers of a new group keep their state in emptyDir volumes; if all their pods are lost together, the group starts again with new keys";

/// The maximum length of a group's `allowedNamespaces.names`.
const MAX_ALLOWED_NAMES: usize = 1000;
const DEFAULT_STORAGE_CLASS_ANNOTATION: &str = "storageclass.kubernetes.io/is-default-class";

/// The namespace and name of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupName {
    pub namespace: String,
    pub name: String,
}

impl FromStr for GroupName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split_once('/').filter(|(namespace, name)| {
            has_dns_label_chars(namespace) && has_dns_label_chars(name)
        });
        let (namespace, name) =
            parts.ok_or("the group must be NAMESPACE/NAME, for example platform/shop")?;
        Ok(Self { namespace: namespace.to_owned(), name: name.to_owned() })
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

/// Returns whether `text` has only the characters of a DNS label.
pub fn has_dns_label_chars(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    !text.is_empty() && text.bytes().all(is_valid)
}

/// The settings for making all pods in a namespace group members. They specify the group, and
/// whether pods use sidecars or node agents.
#[derive(Clone, Debug)]
pub struct NamespaceProtection {
    pub group: GroupName,
    /// The group, if it exists already.
    pub existing: Option<GetVpnGroup>,
    pub placement: MemberPlacement,
    pub operator_namespace: String,
    /// Whether a new group gets pair keys.
    pub has_pair_keys: bool,
    /// The namespaces in which a new group can run key servers. Empty means all.
    pub group_namespaces: Vec<String>,
}

impl GroupName {
    /// Returns the group that `protect` uses unless it is given another.
    pub fn default_in(operator_namespace: &str) -> Self {
        Self { namespace: operator_namespace.to_owned(), name: DEFAULT_GROUP_NAME.to_owned() }
    }
}

/// Returns whether `member` already claims pods that `protect` would make members of `group`.
pub fn conflicts_with_protect(member: &GroupMember, group: &GroupName) -> bool {
    if pod_selection::group_member_name(member) == DEFAULT_GROUP_MEMBER_NAME {
        GroupKey::from_member(member).to_string() != group.to_string()
    } else {
        member.spec.pod_selector.is_some()
    }
}

impl NamespaceProtection {
    /// Checks whether encryption can be enabled for a whole namespace. `members` lists the
    /// namespace's existing GroupMembers. Returns one message per problem, including the remedy.
    pub fn check_prerequisites<'a>(
        &self,
        namespace: &ObjectMeta,
        members: impl IntoIterator<Item = &'a GroupMember>,
    ) -> Vec<String> {
        let name = namespace.name.as_deref().unwrap_or_default();
        let group = &self.group;
        let mut problems = Vec::new();
        let has_sidecars = self.placement == MemberPlacement::Sidecar;
        if name == self.operator_namespace || name.starts_with("kube-") {
            problems.push(format!(
                "`{name}` is a system namespace, whose pods must start without getvpn; leave it out"
            ));
        }
        if let Some(level) = labels::get(namespace, POD_SECURITY_ENFORCE_LABEL)
            .filter(|it| *it != "privileged" && has_sidecars)
        {
            problems.push(format!(
                "namespace `{name}` enforces Pod Security `{level}`, which refuses the sidecar; use node agents, or label it `{POD_SECURITY_ENFORCE_LABEL}=privileged`"
            ));
        }
        if self.existing.is_none() {
            problems.extend(describe_unlisted_namespace(&self.group_namespaces, &group.namespace));
        }
        if let Some(existing) = &self.existing {
            if existing.metadata.deletion_timestamp.is_some() {
                problems
                    .push(format!("GetVpnGroup `{group}` is being deleted; wait until it is gone"));
            }
            if self.managed_namespaces().is_none()
                && !group_sharing::allows_namespace(existing, name, labels::get_all(namespace))
            {
                let remedy = if gitops::is_exported(&existing.metadata) {
                    "commit and apply what `protect --dry-run` prints for it"
                } else {
                    "ask its owner to add it to `spec.allowedNamespaces`"
                };
                problems.push(format!(
                    "GetVpnGroup `{group}` does not allow namespace `{name}`; {remedy}"
                ));
            }
            if let Some(listed) = self.managed_namespaces()
                && listed.len() >= MAX_ALLOWED_NAMES
                && !listed.contains(name)
            {
                problems.push(format!(
                    "GetVpnGroup `{group}` lists {MAX_ALLOWED_NAMES} namespaces, which is the maximum; use another group for `{name}`"
                ));
            }
            if has_sidecars && group_sharing::requires_node_agent(existing, name) {
                problems.push(format!("GetVpnGroup `{group}` allows `{name}` only through node agents; use those, or change its `spec.allowedNamespaces.placement`"));
            }
        }
        let conflicts = |member: &&GroupMember| {
            conflicts_with_protect(member, group)
                || (pod_selection::group_member_name(member) == DEFAULT_GROUP_MEMBER_NAME
                    && member.spec.placement != self.placement)
        };
        if let Some(other) = members.into_iter().find(conflicts) {
            problems.push(format!(
                "namespace `{name}` already has the GroupMember `{}`; edit that one, or remove it first",
                pod_selection::group_member_name(other)
            ));
        }
        problems
    }

    fn managed_namespaces(&self) -> Option<BTreeSet<String>> {
        managed_namespace_names(self.existing.as_ref()?)
    }

    /// Adds `namespaces` to the local copy of the existing group, unless it allows them already.
    pub fn allow_in_local_copy<'a>(
        &mut self,
        namespaces: impl IntoIterator<Item = &'a ObjectMeta>,
    ) {
        let Some(group) = &mut self.existing else {
            return;
        };
        for namespace in namespaces {
            let name = namespace.name.clone().unwrap_or_default();
            if !group_sharing::allows_namespace(group, &name, labels::get_all(namespace)) {
                let allowed = group.spec.allowed_namespaces.get_or_insert(AllowedNamespaces {
                    placement: self.placement,
                    ..AllowedNamespaces::default()
                });
                allowed.from = NamespacesFrom::Selector;
                allowed.names.get_or_insert_default().push(name);
            }
        }
    }

    /// Builds a merge patch that adds `namespaces` to the existing group's `allowedNamespaces`.
    /// Returns `None` if no patch is needed.
    pub fn build_allow_namespaces_patch(&self, namespaces: &BTreeSet<String>) -> Option<Value> {
        let group = self.existing.as_ref()?;
        let listed = self.managed_namespaces()?;
        let names = &listed | namespaces;
        let allowed = match group.spec.allowed_namespaces {
            None => self.allowed_namespaces(&names),
            Some(_) => json!({ "names": names }),
        };
        (names != listed).then(|| build_allowed_namespaces_patch(group, &allowed))
    }

    fn allowed_namespaces(&self, names: &BTreeSet<String>) -> Value {
        json!({ "from": "Selector", "names": names, "placement": self.placement })
    }

    /// Builds the manifests for a new GetVpnGroup and its SecurityAssociation. The group ID
    /// follows from the UID of the group's namespace, so it is stable, and differs between clusters.
    pub fn build_group_manifests(
        &self,
        namespaces: &BTreeSet<String>,
        has_default_storage_class: bool,
        namespace_uid: &str,
    ) -> [Value; 2] {
        let GroupName { namespace, name } = &self.group;
        let key_servers = if has_default_storage_class {
            json!({})
        } else {
            json!({ "storage": { "type": StorageType::EmptyDir } })
        };
        let mut group = json!({
            "groupID": fingerprint::hash_u64(&(namespace_uid, name)) >> 33,
            "keyServers": key_servers,
            "identity": "Hostname",
            "migration": {},
        });
        if !namespaces.is_empty() {
            group["allowedNamespaces"] = self.allowed_namespaces(namespaces);
        }
        let mut association = json!({
            "groupRef": { "name": name },
            "order": 100,
            // Set the SA's traffic volume limit to the maximum. The default limit would rekey the
            // whole group whenever one pod has sent 4.6 GB.
            "lifetimeKilobytes": u32::MAX,
            // A rule has all its defaults, because Argo CD compares an atomic list as a whole.
            "rules": [TrafficRule { between: Some(Between::Members), ..TrafficRule::new("members", Action::Permit) }],
        });
        if self.has_pair_keys {
            association["transform"] = json!({ "keying": Keying::Pairs });
        }
        [
            build_manifest("GetVpnGroup", namespace, name, &group),
            build_manifest("SecurityAssociation", namespace, name, &association),
        ]
    }

    /// Builds the manifest of a GroupMember that selects all pods in a namespace.
    pub fn build_group_member_manifest(&self, namespace: &str) -> Value {
        // The network may allow more than the NetworkPolicies do, so members leave them to it.
        let announces = self.existing.iter().any(|group| group.spec.flow_announcements.is_some());
        let spec = json!({
            "groupRef": { "name": self.group.name, "namespace": self.group.namespace },
            "podSelector": {},
            "placement": self.placement,
            "networkPolicies": if announces { "Ignore" } else { "Enforce" },
        });
        build_manifest("GroupMember", namespace, DEFAULT_GROUP_MEMBER_NAME, &spec)
    }
}

/// Returns the default member placement: `Node` if node agents are installed, otherwise `Sidecar`.
pub fn default_placement(has_agents: bool) -> MemberPlacement {
    if has_agents { MemberPlacement::Node } else { MemberPlacement::Sidecar }
}

pub fn has_default_storage_class(classes: &[StorageClass]) -> bool {
    classes.iter().any(|class| {
        labels::annotation(&class.metadata, DEFAULT_STORAGE_CLASS_ANNOTATION) == Some("true")
    })
}

/// Returns whether the object has the [`CREATED_BY_LABEL`].
pub fn is_created_by_namespace_protection(object: &ObjectMeta) -> bool {
    let (label, value) = CREATED_BY_LABEL;
    labels::get(object, label) == Some(value)
}

/// Returns the group's `allowedNamespaces.names` if getvpn manages that list automatically, and
/// `None` otherwise.
pub fn managed_namespace_names(group: &GetVpnGroup) -> Option<BTreeSet<String>> {
    let allowed = group.spec.allowed_namespaces.as_ref();
    let takes_names = allowed.is_none_or(|it| it.selector.is_some() || it.names.is_some());
    let names = allowed.into_iter().flat_map(|it| &it.names).flatten();
    (takes_names && is_created_by_namespace_protection(&group.metadata))
        .then(|| names.cloned().collect())
}

/// Builds a merge patch that removes `namespace` from the group's `allowedNamespaces.names`.
/// Returns `None` if the namespace is not listed or getvpn does not manage the list (see
/// [`managed_namespace_names`]).
pub fn build_disallow_namespace_patch(group: &GetVpnGroup, namespace: &str) -> Option<Value> {
    let mut names = managed_namespace_names(group)?;
    names.take(namespace)?;
    let has_selector = group.spec.allowed_namespaces.as_ref()?.selector.is_some();
    let allowed = match names.is_empty() {
        false => json!({ "names": names }),
        true if has_selector => json!({ "names": null }),
        true => Value::Null,
    };
    let mut patch = build_allowed_namespaces_patch(group, &allowed);
    // A later namespace with the same name must not inherit the exceptions either.
    let without = |list: &[String]| {
        let is_other = |entry: &&String| entry.split('/').next() != Some(namespace);
        let rest: Vec<_> = list.iter().filter(is_other).collect();
        (rest.len() < list.len()).then(|| json!(rest))
    };
    if let Some(rest) = without(&group.spec.ignore_plugin_policies_in) {
        patch["spec"]["ignorePluginPoliciesIn"] = rest;
    }
    if let Some(rest) = without(&group.spec.ignore_plugin_policies) {
        patch["spec"]["ignorePluginPolicies"] = rest;
    }
    if let Some(rest) = group.spec.opt_out.as_ref().and_then(|it| without(&it.except)) {
        patch["spec"]["optOut"]["except"] = rest;
    }
    Some(patch)
}

/// Builds a merge patch for `allowedNamespaces`.
///
/// A merge patch replaces the whole list, which could overwrite a concurrent change. The patch
/// includes `resourceVersion`, so that the API server rejects it in that case.
fn build_allowed_namespaces_patch(group: &GetVpnGroup, allowed: &Value) -> Value {
    json!({
        "metadata": { "resourceVersion": group.metadata.resource_version },
        "spec": { "allowedNamespaces": allowed },
    })
}

/// Builds an additional NetworkPolicy for the pods that `policy` isolates. The new policy allows
/// getvpn's encrypted packets. It is owned by `policy`, so Kubernetes deletes both together.
pub fn build_vpn_traffic_policy_with_owner_ref(
    policy: &NetworkPolicy,
    options: &VpnTrafficPolicyOptions,
) -> Option<NetworkPolicy> {
    let mut transport = build_vpn_traffic_policy(policy, options)?;
    let transport_labels = transport.metadata.labels.insert(labels::for_operator());
    transport_labels.extend(labels::from_pairs(&[CREATED_BY_LABEL]));
    transport.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "networking.k8s.io/v1".to_owned(),
        kind: "NetworkPolicy".to_owned(),
        name: policy.metadata.name.clone()?,
        uid: policy.metadata.uid.clone()?,
        ..OwnerReference::default()
    }]);
    Some(transport)
}

/// Builds an object with the [`CREATED_BY_LABEL`].
pub fn build_manifest(kind: &str, namespace: &str, name: &str, spec: &Value) -> Value {
    let (label, value) = CREATED_BY_LABEL;
    let metadata = json!({ "name": name, "namespace": namespace, "labels": { label: value } });
    json!({ "apiVersion": "getvpn.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec })
}
