//! Checks the prerequisites of `protect`, and builds the resources that it creates. Nothing here changes the cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use crds::v1alpha1::{GetVpnGroup, GroupMember, MemberPlacement};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::network_policies::for_the_network;
use operator_core::sharing::{self, GroupKey};
use serde_json::{Value, json};

use super::connection::Connection;
use super::error::ClusterError;

/// The name of the GroupMember in each protected namespace.
pub const MEMBER: &str = "protected";

/// The label of the resources that `protect` creates. It changes the `allowedNamespaces` only of groups that have it.
pub const CREATED_BY: (&str, &str) = ("app.kubernetes.io/created-by", "getvpn-protect");

const OPERATOR_LABELS: &str = "app.kubernetes.io/name=getvpn";
const OPERATOR: &str = "getvpn-operator";
const POD_SECURITY: &str = "pod-security.kubernetes.io/enforce";
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";

/// Where the members of protected pods run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
pub enum Placement {
    /// In the pod
    Sidecar,
    /// On the pod's node
    Node,
}

/// The namespace and name of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupName {
    pub namespace: String,
    pub name: String,
}

impl FromStr for GroupName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text
            .split_once('/')
            .filter(|(namespace, name)| is_name(namespace) && is_name(name));
        let (namespace, name) = parts.ok_or("must be NAMESPACE/NAME, for example platform/shop")?;
        Ok(Self {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

fn is_name(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    !text.is_empty() && text.bytes().all(is_valid)
}

/// Returns a namespace, or a usage error if it does not exist.
pub async fn namespace(connection: &Connection, name: &str) -> Result<Namespace, ClusterError> {
    let missing = || {
        ClusterError::Usage(format!(
            "there is no namespace `{}`; create it first",
            name.escape_debug()
        ))
    };
    if !is_name(name) {
        return Err(missing());
    }
    let found = Api::<Namespace>::all(connection.client.clone())
        .get_opt(name)
        .await;
    found
        .map_err(ClusterError::api("read a namespace"))?
        .ok_or_else(missing)
}

/// The changes that protect some namespaces.
pub struct Plan {
    pub group: GroupName,
    /// The group, if it exists already.
    pub existing: Option<GetVpnGroup>,
    pub placement: Placement,
    pub namespaces: BTreeSet<String>,
    /// The policies that let encrypted packets pass the namespaces' own NetworkPolicies.
    pub network_policies: Vec<NetworkPolicy>,
}

impl Plan {
    /// Fails with a usage error that lists every missing prerequisite.
    pub async fn new(
        connection: &Connection,
        namespaces: &[String],
        group: Option<GroupName>,
        placement: Option<Placement>,
    ) -> Result<Self, ClusterError> {
        let operators: Vec<Deployment> = connection
            .everywhere()
            .list(Some(OPERATOR_LABELS), "look for the operator")
            .await?;
        let operator = operators
            .iter()
            .find(|it| it.name_any() == OPERATOR)
            .ok_or_else(|| {
                ClusterError::Usage(
                    "getvpn is not installed in this cluster; install its Helm chart first"
                        .to_owned(),
                )
            })?;
        let pods = operator.spec.iter().flat_map(|it| &it.template.spec);
        let mut flags = pods
            .flat_map(|it| &it.containers)
            .flat_map(|it| &it.args)
            .flatten();
        let has_agents = flags.any(|it| it == "--node-agents=enabled");
        let system = operator.namespace().unwrap_or_default();
        let group = group.unwrap_or_else(|| GroupName {
            namespace: system.clone(),
            name: "cluster".to_owned(),
        });
        namespace(connection, &group.namespace).await?;
        let existing = connection
            .within(&group.namespace)
            .named()
            .get_opt(&group.name)
            .await;
        let mut plan = Self {
            existing: existing.map_err(ClusterError::api("read the group"))?,
            placement: placement.unwrap_or(if has_agents {
                Placement::Node
            } else {
                Placement::Sidecar
            }),
            group,
            namespaces: namespaces.iter().cloned().collect(),
            network_policies: Vec::new(),
        };
        let mut problems = Vec::new();
        if plan.placement == Placement::Node && !has_agents {
            problems.push("no node agents are installed; set `nodeAgent.enabled=true` in the chart, or use --placement sidecar".to_owned());
        }
        if plan.existing.is_none() && !has_default_class(connection).await? {
            problems.push(format!(
                "the key servers need volumes, and there is no default StorageClass; annotate one with `{DEFAULT_CLASS}=true`"
            ));
        }
        for name in plan.namespaces.clone() {
            let (object, there) = (
                namespace(connection, &name).await?,
                connection.within(&name),
            );
            if name == system || name.starts_with("kube-") {
                problems.push(format!("`{name}` is a system namespace, whose pods must start without getvpn; leave it out"));
            }
            let members: Vec<GroupMember> = there.list(None, "list GroupMembers").await?;
            problems.extend(plan.check(&object, &members));
            let policies: Vec<NetworkPolicy> = there.list(None, "list NetworkPolicies").await?;
            plan.network_policies
                .extend(policies.iter().filter_map(for_the_network));
        }
        match problems.is_empty() {
            true => Ok(plan),
            false => Err(ClusterError::Usage(format!(
                "{}\nNothing was changed.",
                problems.join("\n")
            ))),
        }
    }

    /// Returns the reasons why a namespace with these GroupMembers cannot be protected.
    fn check(&self, namespace: &Namespace, members: &[GroupMember]) -> Vec<String> {
        let (name, group, mut problems) = (namespace.name_any(), &self.group, Vec::new());
        let level = namespace.labels().get(POD_SECURITY);
        if let Some(level) =
            level.filter(|it| *it != "privileged" && self.placement == Placement::Sidecar)
        {
            problems.push(format!(
                "namespace `{name}` enforces Pod Security `{level}`, which refuses the sidecar; use node agents, or label it `{POD_SECURITY}=privileged`"
            ));
        }
        if let Some(existing) = &self.existing {
            if !is_ours(existing) && !sharing::allows(existing, &name, namespace.labels()) {
                problems.push(format!(
                    "GetVpnGroup `{group}` does not allow namespace `{name}`; ask its owner to add it to `spec.allowedNamespaces`"
                ));
            }
            if self.placement == Placement::Sidecar && sharing::requires_node(existing, &name) {
                problems.push(format!("GetVpnGroup `{group}` allows `{name}` only through node agents; use --placement node"));
            }
        }
        let on_node = self.placement == Placement::Node;
        let is_same = |member: &GroupMember| {
            member.name_any() == MEMBER
                && GroupKey::of_member(member).to_string() == group.to_string()
                && (member.spec.placement == MemberPlacement::Node) == on_node
        };
        let conflicts = |it: &&GroupMember| {
            (it.spec.pod_selector.is_some() || it.name_any() == MEMBER) && !is_same(it)
        };
        if let Some(other) = members.iter().find(conflicts) {
            problems.push(format!(
                "namespace `{name}` already has the GroupMember `{}`; edit that one, or remove it first",
                other.name_any()
            ));
        }
        problems
    }

    /// Returns the namespaces that the group must list, or `None` if its owner decides that.
    pub fn allowed(&self) -> Option<BTreeSet<String>> {
        let listed = match &self.existing {
            Some(group) => listed(group)?,
            None => BTreeSet::new(),
        };
        Some(&listed | &self.namespaces)
    }

    /// Returns the GetVpnGroup and its SecurityAssociation.
    pub fn group_resources(&self) -> [Value; 2] {
        let GroupName { namespace, name } = &self.group;
        let mut random = [0; 4];
        runtime::entropy::fill(&mut random);
        let allowed =
            json!({ "from": "Selector", "names": self.allowed(), "placement": self.placement });
        let group = json!({
            "groupID": u32::from_be_bytes(random) >> 1,
            "keyServers": {},
            "identity": "Hostname",
            "allowedNamespaces": allowed,
        });
        let association = json!({
            "groupRef": { "name": name },
            "order": 100,
            // With the default, each 4.6 GB that one pod sends would rekey all of them.
            "lifetimeKilobytes": u32::MAX,
            "rules": [{ "name": "members", "action": "Permit", "between": "Members" }],
        });
        [
            resource("GetVpnGroup", namespace, name, &group),
            resource("SecurityAssociation", namespace, name, &association),
        ]
    }

    /// Returns the GroupMember for all pods of a namespace.
    pub fn member(&self, namespace: &str) -> Value {
        let spec = json!({
            "groupRef": { "name": self.group.name, "namespace": self.group.namespace },
            "podSelector": {},
            "placement": self.placement,
            "networkPolicies": "Enforce",
        });
        resource("GroupMember", namespace, MEMBER, &spec)
    }
}

/// Returns whether `protect` created the object.
pub fn is_ours(object: &impl ResourceExt) -> bool {
    let (label, value) = CREATED_BY;
    object.labels().get(label).is_some_and(|it| it == value)
}

/// Returns the namespaces that a group allows by name, if `protect` created it.
pub fn listed(group: &GetVpnGroup) -> Option<BTreeSet<String>> {
    let names = group
        .spec
        .allowed_namespaces
        .iter()
        .flat_map(|it| &it.names)
        .flatten();
    is_ours(group).then(|| names.cloned().collect())
}

fn resource(kind: &str, namespace: &str, name: &str, spec: &Value) -> Value {
    let (label, value) = CREATED_BY;
    let metadata = json!({ "name": name, "namespace": namespace, "labels": { label: value } });
    json!({ "apiVersion": "getvpn.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec })
}

async fn has_default_class(connection: &Connection) -> Result<bool, ClusterError> {
    let classes = Api::<StorageClass>::all(connection.client.clone());
    let classes = classes.list(&ListParams::default()).await;
    let classes = classes.map_err(ClusterError::api("list StorageClasses"))?;
    Ok(classes.iter().any(|it| {
        it.annotations()
            .get(DEFAULT_CLASS)
            .is_some_and(|it| it == "true")
    }))
}
