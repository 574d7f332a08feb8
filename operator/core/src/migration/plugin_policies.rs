//! Finds the policies of network plugins that may select a namespace's pods.
//!
//! The network sees only ESP between members, and members enforce only Kubernetes NetworkPolicies.
//! Encryption therefore bypasses these policies. If it is unclear whether one selects a pod, it
//! counts.

mod calico;
mod label;
mod scan;
mod subject;

use std::collections::BTreeSet;
use std::fmt;

use crds::v1alpha1::GetVpnGroup;

use crate::objects::conditions::ConditionUpdate;
use crate::objects::labels::Labels;
use crate::objects::list_utils::join_truncated;
pub use scan::Scan;
use subject::{Subject, Target};

/// Condition type of a GroupMember: a policy of the network plugin may select its pods.
pub const CONDITION_PLUGIN_POLICIES: &str = "PluginPolicies";
/// Reason used in [`CONDITION_PLUGIN_POLICIES`] unless the group's owner has accepted that.
pub const REASON_NOT_ENFORCED: &str = "NotEnforced";
/// Reason used in [`CONDITION_PLUGIN_POLICIES`] if the group's owner has accepted that.
pub const REASON_IGNORED: &str = "Ignored";

/// The result of a [`Scan`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PluginPolicies {
    pub policies: Vec<PluginPolicy>,
    /// The resources that exist but could not be listed.
    pub unreadable: Vec<String>,
    /// Whether the cluster serves Cilium's API group.
    pub has_cilium: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginPolicy {
    /// The resource and its API group, as `kubectl get` takes them.
    resource: String,
    namespace: Option<String>,
    name: String,
    subjects: Vec<Subject>,
}

impl fmt::Display for PluginPolicy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "`{}/{}`", self.resource, self.name)
    }
}

/// The pods to compare with the policies.
pub struct NamespacePods<'a> {
    pub name: &'a str,
    /// The namespace's labels, if they are known.
    pub labels: Option<&'a Labels>,
    /// The labels of the pods. If there are none, any pod may be created.
    pub pods: BTreeSet<&'a Labels>,
}

impl PluginPolicies {
    /// Lists the policies that may select a pod of `namespace`, or returns `None`.
    pub fn describe_selecting(&self, namespace: &NamespacePods<'_>) -> Option<String> {
        let pods = namespace.pods.iter().map(|it| Some(*it));
        let pods = Vec::from_iter(pods.chain(namespace.pods.is_empty().then_some(None)));
        let selects = |subject: &Subject| {
            (pods.iter()).any(|&pod| subject.may_select(&Target { namespace, pod }))
        };
        let selecting = self.policies.iter().filter(|policy| {
            policy
                .namespace
                .as_ref()
                .is_none_or(|it| it == namespace.name)
                && policy.subjects.iter().any(selects)
        });
        let unreadable = self.unreadable.iter();
        let unreadable = unreadable.map(|it| format!("`{it}` (cannot be listed)"));
        join_truncated(selecting.map(ToString::to_string).chain(unreadable))
    }

    /// Builds the condition of a GroupMember of `group` whose pods are `namespace`.
    pub fn build_condition(
        &self,
        group: &GetVpnGroup,
        namespace: &NamespacePods<'_>,
    ) -> Option<ConditionUpdate> {
        let mut message = describe_bypass(&self.describe_selecting(namespace)?);
        let mut reason = REASON_IGNORED;
        if !is_ignored(group, namespace.name) {
            reason = REASON_NOT_ENFORCED;
            message += "; replace them with NetworkPolicies, or add the namespace to the group's `ignorePluginPoliciesIn`";
        }
        Some(ConditionUpdate::new(
            CONDITION_PLUGIN_POLICIES,
            true,
            reason,
            message,
        ))
    }
}

/// Says what encryption does to `policies`.
pub fn describe_bypass(policies: &str) -> String {
    format!(
        "these policies of the network plugin may select the pods, and cannot filter encrypted traffic: {policies}"
    )
}

pub fn is_ignored(group: &GetVpnGroup, namespace: &str) -> bool {
    (group.spec.ignore_plugin_policies_in.iter()).any(|it| it == namespace)
}
