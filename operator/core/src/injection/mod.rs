//! The sidecar that is put into a pod before the pod is stored.
//!
//! [`decide`] looks at a pod as the API server sends it, raw, and at the objects of its namespace. What it adds, it adds
//! by operations that name a place and a value, so that fields it does not know survive, and a pod that has its sidecar
//! already is left alone: the same pod always gives the same octets.

mod allowed;
mod conflict;
mod joining;
mod on_node;
mod patch;
mod sidecar;

use std::borrow::Borrow;
use std::collections::BTreeMap;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use crate::lists::join;
use crate::selection::{self, PodLabels, Selectors, takes_part};
use crate::sharing::{self, GroupKey};
use crate::{fingerprint, labels, protection};

pub use allowed::{Circumstances, admits_pods, allowed};
pub use conflict::{Conflict, conflict};
pub use joining::{Joined, joined};
pub use on_node::{joining, leaving};
pub use patch::Addition;
pub use sidecar::{Defect, OperatorIdentity, Template, TunDevice, defect};

/// The admission policies that catch what no webhook sees: manifests of ValidatingAdmissionPolicy objects and their
/// bindings.
pub const ADMISSION_POLICIES: &str = include_str!("admission_policies.yaml");

/// Names of the MutatingWebhookConfigurations for namespaces labelled `enabled` and `protect`.
pub const WEBHOOK_CONFIGURATIONS: [&str; 2] = ["getvpn-injection", "getvpn-protection"];

/// What is wrong where a member is to run on its node and nodes have no agents, and what to do.
const NO_NODE_AGENT: &str =
    "`placement: Node` needs an agent on each node: install getvpn with `nodeAgent.enabled=true`";

/// Path at which pods are changed.
pub const WEBHOOK_PATH: &str = "/mutate-pods";

/// The path for namespaces with the label value [`labels::PROTECT`]. With a path of its own, the decision does not depend on a watch.
pub const PROTECT_WEBHOOK_PATH: &str = "/mutate-protected-pods";

/// The objects of one namespace, arranged so that what concerns a pod is found without a look at each of them.
#[derive(Clone, Debug)]
pub struct Catalog<'a> {
    pub members: Selectors<'a>,
    groups: BTreeMap<GroupKey<'a>, &'a GetVpnGroup>,
    associations: Vec<&'a SecurityAssociation>,
}

impl<'a> Catalog<'a> {
    pub fn new(
        groups: &'a [impl Borrow<GetVpnGroup>],
        associations: &'a [impl Borrow<SecurityAssociation>],
        members: &'a [impl Borrow<GroupMember>],
    ) -> Self {
        let catalog = Self {
            members: Selectors::new(members.iter().map(Borrow::borrow)),
            groups: BTreeMap::new(),
            associations: Vec::new(),
        };
        catalog.with_groups(groups, associations)
    }

    /// Adds groups and their SecurityAssociations. The caller has checked that the groups allow this namespace.
    pub fn with_groups(
        mut self,
        groups: &'a [impl Borrow<GetVpnGroup>],
        associations: &'a [impl Borrow<SecurityAssociation>],
    ) -> Self {
        let groups = groups.iter().map(Borrow::borrow);
        self.groups
            .extend(groups.map(|group| (GroupKey::of(group), group)));
        self.associations
            .extend(associations.iter().map(Borrow::borrow));
        self
    }

    /// Returns the group that a GroupMember names, if it exists and allows the GroupMember.
    pub fn group_of(&self, member: &GroupMember) -> Option<&'a GetVpnGroup> {
        self.check(member).ok()
    }

    /// Like [`Self::group_of`], with the reason.
    pub fn check(&self, member: &GroupMember) -> Result<&'a GetVpnGroup, Conflict> {
        let wanted = GroupKey::of_member(member);
        let groups: &BTreeMap<GroupKey<'_>, &'a GetVpnGroup> = &self.groups;
        let group = groups.get(&wanted).copied();
        if sharing::is_foreign(member) {
            return sharing::check(member, group).map_err(Conflict::NotAllowed);
        }
        group.ok_or_else(|| Conflict::NoGroup {
            member: selection::name(member),
            group: wanted.name.to_owned(),
        })
    }

    /// Returns the SecurityAssociations of all groups.
    pub fn associations(&self) -> &[&'a SecurityAssociation] {
        &self.associations
    }
}

/// What happens to a pod.
#[derive(Clone, Debug, PartialEq)]
pub enum Decision {
    /// It is none of ours: no GroupMember chooses it, or it opted out.
    NotSelected,
    /// It has its sidecar.
    AlreadyInjected,
    /// It gets a sidecar.
    Inject(Injection),
    /// It is let in without a sidecar, and people are told.
    Skip {
        notice: Notice,
        /// What is added all the same, so that the pod is counted.
        patch: Vec<Addition>,
    },
    /// It is not let in.
    Refuse(Notice),
}

/// What is put into a pod.
#[derive(Clone, Debug, PartialEq)]
pub struct Injection {
    /// Operations, to be applied in order.
    pub patch: Vec<Addition>,
    /// The GroupMembers the pod belongs to, by name.
    pub members: Vec<String>,
    /// What people should know although the pod is accepted; each is at most 120 characters long.
    pub warnings: Vec<String>,
}

/// Why a pod has no sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub reason: Reason,
    /// What is wrong and what to do.
    pub message: String,
    /// The GroupMembers that choose the pod, by name: those whose users should know.
    pub members: Vec<String>,
}

/// Why a pod has no sidecar, in one word: label of a metric, reason of an Event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reason {
    /// The pod uses its node's network, whose traffic is not the pod's alone.
    HostNetwork,
    /// The kubelet made the pod from a file; nothing can be added to it.
    MirrorPod,
    /// The pod is for Windows.
    Windows,
    /// The pod has a user namespace, into which the node's TUN device cannot be mounted.
    UserNamespace,
    /// The pod's annotation names a GroupMember that there is not.
    UnknownGroupMember,
    /// A GroupMember names a group that there is not.
    GroupNotFound,
    /// A GroupMember names a group of another namespace, which does not allow it.
    NotAllowed,
    /// The namespace is labelled to be protected, and does not have its GroupMember yet.
    NotProtected,
    /// The pod's GroupMembers contradict each other.
    ConflictingMembers,
    /// A container, volume or token audience of the pod has a name that is the sidecar's.
    NameTaken,
    /// The member is to run on the node, and nodes have no agents.
    NoNodeAgent,
    /// The sidecar the pod came with is not what the injector makes.
    SidecarAltered,
    /// The object is no pod that can be read.
    Malformed,
}

impl Reason {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::HostNetwork => "HostNetwork",
            Self::MirrorPod => "MirrorPod",
            Self::Windows => "Windows",
            Self::UserNamespace => "UserNamespace",
            Self::UnknownGroupMember => "UnknownGroupMember",
            Self::GroupNotFound => "GroupNotFound",
            Self::NotAllowed => "NotAllowed",
            Self::NotProtected => "NotProtected",
            Self::ConflictingMembers => "ConflictingMembers",
            Self::NameTaken => "NameTaken",
            Self::NoNodeAgent => "NoNodeAgent",
            Self::SidecarAltered => "SidecarAltered",
            Self::Malformed => "Malformed",
        }
    }
}

/// Like [`decide`], for a namespace that is labelled to be protected. No pod starts there before the GroupMember exists.
pub fn decide_protected(pod: &Value, catalog: &Catalog<'_>, template: &Template) -> Decision {
    match decide(pod, catalog, template) {
        Decision::NotSelected if catalog.members.named(protection::MEMBER).is_none() => {
            let message = "the namespace has the label `getvpn.dev/injection=protect` and no GroupMember `protected` yet; if this persists, `kubectl getvpn protect namespace NAME --dry-run` says why. The label does not work with `watchNamespaces`";
            refuse(Reason::NotProtected, message, &[])
        }
        decision => decision,
    }
}

/// What happens to `pod`, raw as it was sent, in the namespace of `catalog`.
pub fn decide(pod: &Value, catalog: &Catalog<'_>, template: &Template) -> Decision {
    let (Some(own_labels), Some(annotations)) = (
        strings(pod, "/metadata/labels"),
        strings(pod, "/metadata/annotations"),
    ) else {
        let message = "`metadata.labels` and `metadata.annotations` must be maps of strings";
        return refuse(Reason::Malformed, message, &[]);
    };
    let is_list = |place: &str| match pod.pointer(place) {
        None | Some(Value::Null | Value::Array(_)) => true,
        Some(_) => false,
    };
    if !pod.pointer("/spec").is_some_and(Value::is_object)
        || !is_list("/spec/initContainers")
        || !is_list("/spec/volumes")
    {
        let message = "`spec` must be an object, `initContainers` and `volumes` lists";
        return refuse(Reason::Malformed, message, &[]);
    }
    let pod_labels = PodLabels {
        labels: &own_labels,
        annotations: &annotations,
    };
    if !takes_part(pod_labels) {
        return Decision::NotSelected;
    }
    let members = match catalog.members.of_pod(pod_labels) {
        Ok(members) if members.is_empty() => return Decision::NotSelected,
        Ok(members) => members,
        Err(unknown) => {
            let named = pod_labels.named().into_iter();
            let known: Vec<_> = named
                .filter_map(|name| catalog.members.named(name))
                .collect();
            return refuse(Reason::UnknownGroupMember, unknown, &known);
        }
    };
    if let Some(outsider) = outsider(pod, &annotations, &members) {
        return outsider;
    }
    if let Some(conflict) = conflict(&members, catalog) {
        let reason = match conflict {
            Conflict::NoGroup { .. } => Reason::GroupNotFound,
            Conflict::NotAllowed(_) => Reason::NotAllowed,
            _ => Reason::ConflictingMembers,
        };
        return refuse(reason, conflict, &members);
    }
    if on_node::is_wanted(&members) {
        if !template.node_agents {
            return refuse(Reason::NoNodeAgent, NO_NODE_AGENT, &members);
        }
        return inject(on_node::additions(pod, &members, template), &members);
    }
    if template.tun == TunDevice::HostPath && is(pod, "/spec/hostUsers", false) {
        let message = "the node's /dev/net/tun cannot be mounted into a pod with `hostUsers: false`; install the operator with `injection.tunDevice` set to `Runtime` or to the resource of a device plugin";
        return refuse(Reason::UserNamespace, message, &members);
    }
    if let Some((container, volume)) = sidecar::borrower(pod) {
        let message = format!(
            "container `{}` mounts `{}`, which is for the sidecar alone; give your volume another name",
            selection::shown(container),
            selection::shown(volume)
        );
        return refuse(Reason::NameTaken, message, &members);
    }
    if let Some(volume) = sidecar::foreign_token(pod) {
        let message = format!(
            "volume `{}` requests a token for the audience `{}`, which is for the sidecar alone; remove it",
            selection::shown(volume),
            crds::pod::TOKEN_AUDIENCE
        );
        return refuse(Reason::NameTaken, message, &members);
    }
    if annotations.contains_key(labels::INJECTED) && sidecar::present(pod) {
        return match defect(pod) {
            None => Decision::AlreadyInjected,
            Some(defect) => refuse(Reason::SidecarAltered, defect, &members),
        };
    }
    match patch::additions(pod, &members, catalog, template) {
        Ok(patch) => inject(patch, &members),
        Err(taken) => refuse(Reason::NameTaken, taken, &members),
    }
}

/// A pod to which nothing is to be added has its member already.
fn inject(patch: Vec<Addition>, members: &[&GroupMember]) -> Decision {
    if patch.is_empty() {
        return Decision::AlreadyInjected;
    }
    Decision::Inject(Injection {
        patch,
        members: names(members),
        warnings: sidecar::warnings(members),
    })
}

/// Pods that can have no sidecar.
fn outsider(
    pod: &Value,
    annotations: &BTreeMap<String, String>,
    members: &[&GroupMember],
) -> Option<Decision> {
    const MIRROR: &str = "kubernetes.io/config.mirror";
    if annotations.contains_key(MIRROR) {
        let message = format!(
            "no sidecar: the kubelet made this pod from a file; its traffic is not encrypted (GroupMember {})",
            names(members).join(", ")
        );
        let (notice, patch) = (notice(Reason::MirrorPod, message, members), Vec::new());
        return Some(Decision::Skip { notice, patch });
    }
    if is(pod, "/spec/hostNetwork", true) {
        let message = format!(
            "no sidecar: the pod uses its node's network; its traffic is not encrypted (GroupMember {})",
            names(members).join(", ")
        );
        let patch = patch::mark_outsider(pod, members);
        let notice = notice(Reason::HostNetwork, message, members);
        return Some(Decision::Skip { notice, patch });
    }
    let windows = |place: &str| pod.pointer(place).and_then(Value::as_str) == Some("windows");
    if windows("/spec/os/name") || windows("/spec/nodeSelector/kubernetes.io~1os") {
        let message = format!(
            "there is no sidecar for Windows; label the pod `{}: {}` to run it without encryption",
            labels::INJECT,
            labels::DISABLED
        );
        return Some(refuse(Reason::Windows, message, members));
    }
    None
}

/// Whether a switch of the pod is stated so.
fn is(pod: &Value, place: &str, stated: bool) -> bool {
    pod.pointer(place).and_then(Value::as_bool) == Some(stated)
}

fn refuse(reason: Reason, message: impl ToString, members: &[&GroupMember]) -> Decision {
    Decision::Refuse(notice(reason, message, members))
}

fn notice(reason: Reason, message: impl ToString, members: &[&GroupMember]) -> Notice {
    Notice {
        reason,
        message: message.to_string(),
        members: names(members),
    }
}

fn names(members: &[&GroupMember]) -> Vec<String> {
    members
        .iter()
        .map(|member| selection::name(member))
        .collect()
}

/// The map of strings at a place; empty when there is nothing, `None` when it is something else.
fn strings(pod: &Value, place: &str) -> Option<BTreeMap<String, String>> {
    match pod.pointer(place) {
        None | Some(Value::Null) => Some(BTreeMap::new()),
        Some(Value::Object(map)) => map
            .iter()
            .map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
            .collect(),
        Some(_) => None,
    }
}

/// Returns the version of the operator that injected the pod's sidecar.
pub fn injected_version(pod: &ObjectMeta) -> Option<String> {
    let record: Value = serde_json::from_str(labels::annotation(pod, labels::INJECTED)?).ok()?;
    Some(record.get("version")?.as_str()?.to_owned())
}

/// The value of the annotation that says what was put in: names of the members, hash of what was added, version.
fn record(members: &[String], content: &Value, version: &str) -> String {
    // Written by hand, so that the order of the fields depends on nothing.
    format!(
        "{{\"members\":[{}],\"template\":\"{}\",\"version\":\"{version}\"}}",
        join(members.iter().map(|name| format!("\"{name}\"")), ","),
        fingerprint::of(content)
    )
}
