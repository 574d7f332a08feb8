//! The operator's RBAC permissions. Roles are generated from this table and checked against it.

use k8s_openapi::api::rbac::v1::PolicyRule;

pub use crate::pods::injection::WEBHOOK_CONFIGURATIONS;
use crate::pods::injection::{LABEL_POLICY, STRICT_LABEL_POLICY};

/// The scope in which an RBAC rule applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The namespaces that the operator watches. Each gets a Role. An operator that watches all
    /// namespaces gets a ClusterRole instead.
    Watched,
    /// The namespaces that may hold groups. These are the watched ones, unless the chart lists
    /// others.
    Groups,
    /// The operator's own namespace. The rule is always in a Role.
    Own,
    /// The whole cluster. The rule is always in a ClusterRole.
    Cluster,
    /// The whole cluster, but only if the operator watches all namespaces. Otherwise the permission
    /// is not granted.
    AllNamespaces,
}

/// An RBAC rule that the operator needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rule {
    pub scope: Scope,
    /// The API group. Empty for the core group.
    pub group: &'static str,
    /// The resources, including any `/subresource` suffix.
    pub resources: &'static [&'static str],
    /// The `resourceNames` that the rule is limited to. Empty means all names.
    pub names: &'static [&'static str],
    pub verbs: &'static [&'static str],
    /// The purpose of the rule, shown in the documentation.
    pub reason: &'static str,
}

/// Name of the GroupMember CRD.
pub const GROUP_MEMBER_CRD: &str = "groupmembers.getvpn.dev";

/// Name of the operator's leader election Lease.
pub const LEADER_LEASE_NAME: &str = "getvpn-operator";

/// Name of the Secret that holds the operator's CA and TLS server certificate. The webhook and the
/// enrolment endpoint both use this certificate.
pub const SERVING_CERT_SECRET_NAME: &str = "getvpn-operator-serving";

/// The API groups and resources of the network plugins' own policies.
pub const PLUGIN_POLICY_RESOURCES: [(&str, &[&str]); 6] = [
    ("crd.projectcalico.org", &["globalnetworkpolicies", "networkpolicies"]),
    ("projectcalico.org", &["globalnetworkpolicies", "networkpolicies"]),
    ("cilium.io", &["ciliumclusterwidenetworkpolicies", "ciliumnetworkpolicies"]),
    ("crd.antrea.io", &["clusternetworkpolicies", "networkpolicies"]),
    (
        "policy.networking.k8s.io",
        &["adminnetworkpolicies", "baselineadminnetworkpolicies", "clusternetworkpolicies"],
    ),
    ("networking.k8s.aws", &["applicationnetworkpolicies", "clusternetworkpolicies"]),
];

const fn list_plugin_policies((group, resources): (&'static str, &'static [&'static str])) -> Rule {
    Rule {
        scope: Scope::Cluster,
        group,
        resources,
        names: &[],
        verbs: &["list"],
        reason: "finds policies that encryption would bypass",
    }
}

/// All RBAC rules of the operator, each with its purpose.
pub const RULES: &[Rule] = &[
    // Permissions on the custom resources.
    Rule {
        // When a namespace is deleted, Kubernetes may delete the operator's Role before the
        // GetVpnGroups. The operator must still be able to remove the groups' finalizers, so this
        // permission is in a ClusterRole.
        scope: Scope::Cluster,
        group: "getvpn.dev",
        resources: &["getvpngroups"],
        names: &[],
        verbs: &["list", "watch", "patch"],
        reason: "reads groups, sets and removes their finalizer; adds labelled namespaces to the group `cluster`",
    },
    Rule {
        scope: Scope::Watched,
        group: "getvpn.dev",
        resources: &["securityassociations", "groupmembers"],
        names: &[],
        verbs: &["list", "watch"],
        reason: "reads the desired state",
    },
    Rule {
        scope: Scope::Watched,
        group: "getvpn.dev",
        resources: &["groupmembers"],
        names: &[],
        verbs: &["patch"],
        reason: "holds a deleted GroupMember with a finalizer until its host is evicted or its pods have left",
    },
    Rule {
        scope: Scope::Watched,
        group: "getvpn.dev",
        resources: &["getvpngroups/status", "securityassociations/status", "groupmembers/status"],
        names: &[],
        verbs: &["patch"],
        reason: "writes the status of these resources",
    },
    Rule {
        scope: Scope::Watched,
        group: "getvpn.dev",
        resources: &["getvpngroups/finalizers"],
        names: &[],
        verbs: &["update"],
        reason: "sets `blockOwnerDeletion` on a group's objects in clusters that enforce owner reference permissions",
    },
    // Permissions for namespaces labelled `getvpn.dev/injection=protect`.
    Rule {
        scope: Scope::Own,
        group: "getvpn.dev",
        resources: &["getvpngroups", "securityassociations"],
        names: &[],
        verbs: &["create"],
        reason: "creates the group `cluster` for namespaces that are labelled `protect`, and the groups of links",
    },
    Rule {
        scope: Scope::Own,
        group: "getvpn.dev",
        resources: &["getvpngroups"],
        names: &[],
        verbs: &["delete"],
        reason: "deletes the group of a link that was removed",
    },
    Rule {
        scope: Scope::AllNamespaces,
        group: "getvpn.dev",
        resources: &["groupmembers"],
        names: &[],
        verbs: &["create"],
        reason: "creates the GroupMember `protected` in namespaces that are labelled `protect`",
    },
    Rule {
        scope: Scope::AllNamespaces,
        group: "storage.k8s.io",
        resources: &["storageclasses"],
        names: &[],
        verbs: &["list"],
        reason: "checks for a default StorageClass before it creates the group `cluster`",
    },
    Rule {
        scope: Scope::AllNamespaces,
        group: "admissionregistration.k8s.io",
        resources: &["mutatingwebhookconfigurations", "validatingwebhookconfigurations"],
        names: &[],
        verbs: &["list"],
        reason: "finds webhooks in protected namespaces that must admit getvpn's own pods",
    },
    list_plugin_policies(PLUGIN_POLICY_RESOURCES[0]),
    list_plugin_policies(PLUGIN_POLICY_RESOURCES[1]),
    list_plugin_policies(PLUGIN_POLICY_RESOURCES[2]),
    list_plugin_policies(PLUGIN_POLICY_RESOURCES[3]),
    list_plugin_policies(PLUGIN_POLICY_RESOURCES[4]),
    list_plugin_policies(PLUGIN_POLICY_RESOURCES[5]),
    Rule {
        scope: Scope::Cluster,
        group: "cilium.io",
        resources: &["ciliumnodes"],
        names: &[],
        verbs: &["list"],
        reason: "finds the address from which a node reaches the pods of other nodes",
    },
    // Permissions for running key servers.
    Rule {
        scope: Scope::Groups,
        group: "apps",
        resources: &["statefulsets"],
        names: &[],
        verbs: &["list", "watch", "create", "patch", "delete"],
        reason: "runs key servers; deletes a StatefulSet, never its pods, only to recreate it with larger volumes",
    },
    Rule {
        scope: Scope::Watched,
        group: "",
        resources: &["services", "configmaps", "serviceaccounts"],
        names: &[],
        verbs: &["list", "watch", "create", "patch"],
        reason: "manages the key servers' Services, configuration and tokenless ServiceAccount; publishes the enrolment endpoint to pods with a sidecar",
    },
    Rule {
        scope: Scope::Watched,
        group: "policy",
        resources: &["poddisruptionbudgets"],
        names: &[],
        verbs: &["list", "watch", "create", "patch"],
        reason: "limits disruptions to one key server at a time",
    },
    Rule {
        scope: Scope::Watched,
        group: "networking.k8s.io",
        resources: &["networkpolicies"],
        names: &[],
        verbs: &["list", "watch", "create", "patch", "delete"],
        reason: "restricts ingress to key servers; lets encrypted packets pass in protected namespaces; reads the policies that members enforce",
    },
    Rule {
        scope: Scope::Groups,
        group: "",
        resources: &["secrets"],
        names: &[],
        verbs: &["get", "create", "patch"],
        reason: "writes the certificates of a group and reads the pre-shared keys and CA that a group references; never lists or watches",
    },
    Rule {
        scope: Scope::Groups,
        group: "",
        resources: &["persistentvolumeclaims"],
        names: &[],
        verbs: &["get", "patch"],
        reason: "expands volumes; checks for existing volumes before it generates a sealing key",
    },
    Rule {
        scope: Scope::Watched,
        group: "",
        resources: &["pods"],
        names: &[],
        verbs: &["get", "list", "watch", "delete"],
        reason: "watches key servers, members, pods selected by `bypassPods` and the addresses of other pods; finds pods that should have a sidecar; checks the pod behind a token; replaces key servers one by one",
    },
    Rule {
        scope: Scope::Watched,
        group: "events.k8s.io",
        resources: &["events"],
        names: &[],
        verbs: &["create", "patch"],
        reason: "emits Events for users",
    },
    // Permissions for configuring group members and issuing their certificates.
    Rule {
        scope: Scope::Watched,
        group: "",
        resources: &["resourcequotas", "limitranges"],
        names: &[],
        verbs: &["list", "watch"],
        reason: "reports quotas that reject the sidecar",
    },
    Rule {
        scope: Scope::Watched,
        group: "discovery.k8s.io",
        resources: &["endpointslices"],
        names: &[],
        verbs: &["list", "watch"],
        reason: "sends members the endpoints of Services, which they translate themselves",
    },
    Rule {
        scope: Scope::AllNamespaces,
        group: "",
        resources: &["namespaces"],
        names: &[],
        verbs: &["list", "watch"],
        reason: "reads the namespace labels that enable injection",
    },
    Rule {
        scope: Scope::AllNamespaces,
        group: "networking.k8s.io",
        resources: &["servicecidrs"],
        names: &[],
        verbs: &["list"],
        reason: "sends members the Service CIDRs, so that they block packets to Services that they do not know yet",
    },
    Rule {
        // Grant access to Nodes even if only some namespaces are watched. Members need the node
        // addresses to allow kubelet probes.
        scope: Scope::Cluster,
        group: "",
        resources: &["nodes"],
        names: &[],
        verbs: &["list", "watch"],
        reason: "sends members the node addresses for node ports and the source addresses of kubelet probes",
    },
    Rule {
        scope: Scope::Cluster,
        group: "authentication.k8s.io",
        resources: &["tokenreviews"],
        names: &[],
        verbs: &["create"],
        reason: "checks the token of a pod that enrols",
    },
    Rule {
        scope: Scope::Cluster,
        group: "certificates.k8s.io",
        resources: &["certificatesigningrequests"],
        names: &[],
        verbs: &["list", "watch"],
        reason: "watches certificate requests from gateways and VMs",
    },
    Rule {
        scope: Scope::Cluster,
        group: "certificates.k8s.io",
        resources: &["certificatesigningrequests/approval", "certificatesigningrequests/status"],
        names: &[],
        verbs: &["patch"],
        reason: "approves, denies and signs requests for its own signer; the next rule excludes all other signers",
    },
    Rule {
        scope: Scope::Cluster,
        group: "certificates.k8s.io",
        resources: &["signers"],
        names: &[crds::signer::SIGNER],
        verbs: &["approve", "sign"],
        reason: "acts as the signer of member certificates",
    },
    Rule {
        scope: Scope::Cluster,
        group: "authorization.k8s.io",
        resources: &["subjectaccessreviews"],
        names: &[],
        verbs: &["create"],
        reason: "checks whether the requester may obtain a certificate for the GroupMember",
    },
    Rule {
        scope: Scope::Cluster,
        group: "admissionregistration.k8s.io",
        resources: &["mutatingwebhookconfigurations"],
        names: &WEBHOOK_CONFIGURATIONS,
        verbs: &["get", "patch"],
        reason: "sets the webhook's CA bundle, and reads which namespaces need the webhook",
    },
    Rule {
        scope: Scope::Cluster,
        group: "admissionregistration.k8s.io",
        resources: &["validatingadmissionpolicies"],
        names: &[LABEL_POLICY],
        verbs: &["get"],
        reason: "reads the policy that refuses pods in a namespace that has lost its label",
    },
    Rule {
        scope: Scope::Cluster,
        group: "admissionregistration.k8s.io",
        resources: &["validatingadmissionpolicies"],
        names: &[STRICT_LABEL_POLICY],
        verbs: &["get", "create", "patch"],
        reason: "keeps a fail-closed copy of that policy for the namespaces that have members",
    },
    Rule {
        scope: Scope::Cluster,
        group: "getvpn.dev",
        resources: &["groupmembers"],
        names: &["*"],
        verbs: &["get"],
        reason: "lets that copy use GroupMembers as parameters; the name is literal and matches no object",
    },
    Rule {
        scope: Scope::Cluster,
        group: "apiextensions.k8s.io",
        resources: &["customresourcedefinitions"],
        names: &[GROUP_MEMBER_CRD],
        verbs: &["get"],
        reason: "delays readiness until the API server's admission plugins have discovered the GroupMember CRD (up to 30 s); keeps pods encrypting if that CRD is deleted",
    },
    // Permissions for the operator's own objects.
    Rule {
        scope: Scope::Own,
        group: "",
        resources: &["services"],
        names: &[crate::objects::names::ENROLMENT_SERVICE],
        verbs: &["get"],
        reason: "gives members the address of the enrolment endpoint",
    },
    Rule {
        scope: Scope::Own,
        group: "coordination.k8s.io",
        resources: &["leases"],
        names: &[],
        verbs: &["create"],
        reason: "creates the leader election Lease",
    },
    Rule {
        scope: Scope::Own,
        group: "coordination.k8s.io",
        resources: &["leases"],
        names: &[LEADER_LEASE_NAME],
        verbs: &["get", "list", "watch", "patch"],
        reason: "acquires and renews the leader election Lease, and notices its release",
    },
    Rule {
        scope: Scope::Own,
        group: "",
        resources: &["secrets"],
        names: &[],
        verbs: &["get", "create", "patch", "delete"],
        reason: "stores the private keys of the groups' CAs and of its own endpoints, and the hashes of hosts' credentials",
    },
];

/// Returns the rules of `scope` in the form used by a Role or ClusterRole.
pub fn policy_rules(scope: Scope) -> Vec<PolicyRule> {
    let owned = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect();
    RULES
        .iter()
        .filter(|rule| rule.scope == scope)
        .map(|rule| PolicyRule {
            api_groups: Some(vec![rule.group.to_owned()]),
            resources: Some(owned(rule.resources)),
            resource_names: (!rule.names.is_empty()).then(|| owned(rule.names)),
            verbs: owned(rule.verbs),
            non_resource_urls: None,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_rule_has_a_wildcard_lists_secrets_or_escalates() {
        for rule in RULES {
            for item in rule.resources.iter().chain(rule.verbs).chain([&rule.group]) {
                assert!(!item.contains('*'), "{rule:?}");
            }
            let forbidden = ["escalate", "bind", "impersonate", "deletecollection"];
            assert!(!rule.verbs.iter().any(|verb| forbidden.contains(verb)), "{rule:?}");
            let secrets = rule.resources.contains(&"secrets");
            let reads_many = rule.verbs.iter().any(|verb| ["list", "watch"].contains(verb));
            assert!(!(secrets && reads_many), "{rule:?}");
            assert!(!rule.reason.is_empty(), "{rule:?}");
        }
    }

    #[test]
    fn can_read_nodes_when_watching_only_some_namespaces() {
        let rules = policy_rules(Scope::Cluster);
        let mut resources = rules.iter().filter_map(|rule| rule.resources.as_ref());
        assert!(resources.any(|names| names.iter().any(|name| name == "nodes")));
    }

    #[test]
    fn roles_contain_every_rule_once() {
        let scopes =
            [Scope::Watched, Scope::Groups, Scope::Own, Scope::Cluster, Scope::AllNamespaces];
        let all: usize = scopes.into_iter().map(|scope| policy_rules(scope).len()).sum();
        assert_eq!(all, RULES.len());
    }
}
