//! Finds the policies of network plugins that may select a namespace's pods.
//!
//! The network sees only ESP between members, so encryption bypasses these policies unless the
//! group announces its flows. If it is unclear whether one selects a pod, it counts.

mod calico;
mod dialect;
mod label;
mod opening;
mod rules;
mod scan;
mod subject;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::v1alpha1::{GetVpnGroup, GetVpnGroupSpec};
use ipnet::IpNet;
use serde_json::Value;

use super::announcements;
use crate::objects::conditions::ConditionUpdate;
use crate::objects::labels::Labels;
use crate::objects::list_utils::join_truncated;
pub use dialect::Dialect;
use opening::AppliedOpening;
pub use opening::Opening;
pub use scan::Scan;
use subject::{Subject, Target};

/// Condition type of a GroupMember: a policy of the network plugin may select its pods.
pub const CONDITION_PLUGIN_POLICIES: &str = "PluginPolicies";
/// Reason used in [`CONDITION_PLUGIN_POLICIES`] unless the group's owner has accepted that.
pub const REASON_NOT_ENFORCED: &str = "NotEnforced";
/// Reason used in [`CONDITION_PLUGIN_POLICIES`] if the group's owner has accepted that.
pub const REASON_IGNORED: &str = "Ignored";
/// Reason used in [`CONDITION_PLUGIN_POLICIES`] if there are only [`PluginPolicies::unknown`] ones.
pub const REASON_UNKNOWN_RESOURCES: &str = "UnknownResources";

/// The result of a [`Scan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginPolicies {
    pub policies: Vec<PluginPolicy>,
    /// The resources of a known [`Dialect`] that could not be listed.
    pub unreadable: Vec<String>,
    /// The other policy resources that could not be listed. The operator has no permission to.
    pub unknown: Vec<String>,
    /// The addresses from which Cilium's nodes send to remote pods, by node name.
    pub node_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The preferred version of each resource of the plugins.
    served: BTreeMap<String, String>,
    openings: Vec<AppliedOpening>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginPolicy {
    /// The resource and its API group, as `kubectl get` takes them.
    resource: String,
    namespace: Option<String>,
    name: String,
    dialect: Option<Dialect>,
    subjects: Vec<Subject>,
    is_layer_7: bool,
    uniform: Option<rules::Uniform>,
}

impl PluginPolicy {
    /// Returns `RESOURCE/NAME`.
    pub fn id(&self) -> String {
        format!("{}/{}", self.resource, self.name)
    }
}

/// The pods to compare with the policies.
pub struct NamespacePods<'a> {
    pub name: &'a str,
    /// The namespace's labels, if they are known.
    pub labels: Option<&'a Labels>,
    /// The labels of the pods. If there are none, any pod may be created.
    pub pods: BTreeSet<&'a Labels>,
    /// The networks in which the pods have peers that encrypt and are not pods.
    pub peer_networks: Vec<IpNet>,
    /// Whether any pod of the cluster may have an address in a network.
    pub may_have_pods: &'a dyn Fn(&IpNet) -> bool,
    pub has_network_policies: bool,
}

/// The policies that may select a pod of one namespace.
#[derive(Clone)]
pub struct Selecting<'a> {
    namespace: String,
    policies: Vec<&'a PluginPolicy>,
    unreadable: &'a [String],
}

impl Selecting<'_> {
    /// Leaves out what the owner of the group has accepted.
    #[must_use]
    pub fn without_ignored(mut self, spec: &GetVpnGroupSpec) -> Self {
        let ignores_all = spec.ignore_plugin_policies_in.contains(&self.namespace);
        self.policies.retain(|policy| {
            let entry = format!("{}/{}", self.namespace, policy.id());
            !ignores_all && !spec.ignore_plugin_policies.contains(&entry)
        });
        if ignores_all {
            self.unreadable = &[];
        }
        self
    }

    /// Returns the dialects that need an [`Opening`].
    pub fn dialects(&self) -> impl Iterator<Item = Dialect> {
        self.policies.iter().filter_map(|policy| policy.dialect)
    }

    /// Says which policies encryption bypasses, or returns `None`.
    pub fn describe_bypass(&self, has_announcements: bool) -> Option<String> {
        let policies = self.policies.iter();
        let policies = policies.filter(|policy| policy.is_layer_7 || !has_announcements);
        let names = policies.map(|policy| format!("`{}`", policy.id()));
        if has_announcements {
            return Some(format!(
                "these policies of the network plugin may select the pods, and their layer 7 rules cannot read encrypted traffic: {}",
                join_truncated(names)?
            ));
        }
        let unreadable = self.unreadable.iter();
        let unreadable = unreadable.map(|resource| format!("`{resource}` (cannot be listed)"));
        Some(format!(
            "these policies of the network plugin may select the pods, and cannot filter encrypted traffic: {}",
            join_truncated(names.chain(unreadable))?
        ))
    }
}

impl PluginPolicies {
    /// Returns whether any resource of `cilium.io` exists. Tetragon's do on any network.
    pub fn serves_cilium_group(&self) -> bool {
        self.served.keys().any(|resource| resource.ends_with(".cilium.io"))
    }

    /// Returns whether a result may depend on the last two fields of [`NamespacePods`].
    pub fn has_uniform_policies(&self) -> bool {
        self.policies.iter().any(|policy| policy.uniform.is_some())
    }

    pub fn serves_cilium_endpoints(&self) -> bool {
        self.served.contains_key("ciliumendpoints.cilium.io")
    }

    pub fn find_selecting(&self, namespace: &NamespacePods<'_>) -> Selecting<'_> {
        let pods = namespace.pods.iter().map(|labels| Some(*labels));
        let pods: Vec<_> = pods.chain(namespace.pods.is_empty().then_some(None)).collect();
        let selects = |subject: &Subject| {
            pods.iter().any(|&pod| subject.may_select(&Target { namespace, pod }))
        };
        let has_peers = |network: &IpNet| {
            let mut peers = namespace.peer_networks.iter();
            peers.any(|peers| peers.contains(network) || network.contains(peers))
        };
        let is_unaffected = |uniform: &rules::Uniform| {
            let has_pods =
                |network: &IpNet| uniform.matches_pods && (namespace.may_have_pods)(network);
            let opens_port = uniform.allows_rest && namespace.has_network_policies;
            let is_relevant = |network| has_peers(network) || has_pods(network);
            !opens_port && !uniform.networks.iter().any(is_relevant)
        };
        let selecting = self.policies.iter().filter(|policy| {
            policy.namespace.as_ref().is_none_or(|name| name == namespace.name)
                && policy.subjects.iter().any(selects)
                && !policy.uniform.as_ref().is_some_and(is_unaffected)
        });
        Selecting {
            namespace: namespace.name.to_owned(),
            policies: selecting.collect(),
            unreadable: &self.unreadable,
        }
    }

    /// Builds the condition of a GroupMember of `group` whose pods are `namespace`.
    pub fn build_condition(
        &self,
        group: &GetVpnGroup,
        namespace: &NamespacePods<'_>,
    ) -> Option<ConditionUpdate> {
        let is_enforced = announcements::is_enforced(group);
        let selecting = self.find_selecting(namespace);
        let remaining = selecting.clone().without_ignored(&group.spec);
        let (reason, message) = if let Some(bypass) = remaining.describe_bypass(is_enforced) {
            let remedy = match &group.spec.flow_announcements {
                _ if is_enforced => "remove those rules, or",
                None => "set the group's `flowAnnouncements` to keep them in effect, or",
                Some(_) => "wait for the group's condition `FlowsChecked`, or",
            };
            let accept = "list them in the group's `ignorePluginPolicies`";
            (REASON_NOT_ENFORCED, format!("{bypass}; {remedy} {accept}"))
        } else if let Some(bypass) = selecting.describe_bypass(is_enforced) {
            (REASON_IGNORED, bypass)
        } else {
            let unknown = self.unknown.iter().filter(|_| !is_enforced);
            let message = format!(
                "the operator cannot list these resources, whose policies cannot filter encrypted traffic: {}; `kubectl getvpn preflight` names the policies",
                join_truncated(unknown.map(|resource| format!("`{resource}`")))?
            );
            (REASON_UNKNOWN_RESOURCES, message)
        };
        Some(ConditionUpdate::new(CONDITION_PLUGIN_POLICIES, true, reason, message))
    }

    /// Returns whether the cluster has an opening of `group` that includes `namespace`.
    pub fn has_opening(&self, dialect: Dialect, group: &str, namespace: &str) -> bool {
        self.openings.iter().any(|opening| {
            opening.dialect == dialect
                && opening.group == group
                && opening.namespaces.contains(namespace)
        })
    }

    /// Returns the manifests of `opening` for each dialect in which the cluster has a policy.
    pub fn build_opening(&self, opening: &Opening) -> Vec<Value> {
        let in_use = self.policies.iter().filter_map(|policy| policy.dialect);
        let applied = self.openings.iter().map(|opening| opening.dialect);
        let dialects = in_use.chain(applied).collect::<BTreeSet<_>>().into_iter();
        dialects.flat_map(|dialect| opening.build(dialect, &self.served)).collect()
    }
}
