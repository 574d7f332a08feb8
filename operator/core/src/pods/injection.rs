//! Sidecar injection for the mutating admission webhook.
//!
//! [`decide_injection`] takes the raw pod JSON and the namespace's getvpn resources. It produces a
//! deterministic JSON Patch, which preserves unknown fields. If the pod already has the sidecar,
//! the patch only moves the sidecar to the start of `initContainers`.

mod conflict;
mod label_policy;
mod marked_namespace;
mod memberships;
mod node_placement;
mod patch;
mod probes;
mod resources;
mod sidecar;
mod status_condition;

use std::borrow::Borrow;
use std::collections::BTreeMap;

use crds::v1alpha1::{GetVpnGroup, GroupMember, SecurityAssociation};
use serde_json::Value;

use crate::objects::list_utils::join;
use crate::objects::{fingerprint, labels};
use crate::pods::namespace_protection;
use crate::resources::deletion::admits_pods;
use crate::resources::group_sharing::{self, GroupKey};
use crate::resources::pod_selection::{self, PodLabels, SelectorIndex, is_injectable};

pub use conflict::{MembershipConflict, find_conflict};
pub use label_policy::{LABEL_POLICY, STRICT_LABEL_POLICY, build_strict_label_policy};
pub use marked_namespace::{
    NamespaceMark, decide_injection_in_marked_namespace, may_precede_its_resources,
    needs_current_resources,
};
pub use memberships::{PodMemberships, resolve_memberships};
pub use node_placement::{
    build_group_join_patch, build_group_leave_patch, build_label_repair_patch, build_removal_patch,
};
pub use patch::PatchOperation;
pub use resources::{default_sidecar_resources, find_quota_conflict};
pub use sidecar::{
    InjectionTemplate, OperatorIdentity, SidecarDefect, TunDeviceSource, find_sidecar_defect,
};
pub use status_condition::{
    InjectionInputs, build_injection_allowed_condition, can_inject_pods,
    detect_removed_namespace_label,
};

/// Manifests of the ValidatingAdmissionPolicies and their bindings. The policies check API requests
/// that the injection webhook never sees.
pub const ADMISSION_POLICIES: &str = include_str!("injection/admission_policies.yaml");

/// Names of the two MutatingWebhookConfigurations. The first matches namespaces labelled
/// `getvpn.dev/injection=enabled`. The second matches `getvpn.dev/injection=protect`.
pub const WEBHOOK_CONFIGURATIONS: [&str; 2] = ["getvpn-injection", "getvpn-protection"];

/// Error message for `placement: Node` when node agents are not installed.
const NO_NODE_AGENT_MESSAGE: &str =
    "`placement: Node` needs an agent on each node: install getvpn with `nodeAgent.enabled=true`";

/// URL path of the pod mutation webhook.
pub const WEBHOOK_PATH: &str = "/mutate-pods";

/// URL path of the webhook for namespaces labelled [`labels::INJECTION_PROTECT`]. An admission
/// request does not include the namespace's labels. With a separate path, the webhook knows the
/// label without watching namespaces.
pub const PROTECT_WEBHOOK_PATH: &str = "/mutate-protected-pods";

/// An index of one namespace's GroupMembers, groups and SecurityAssociations. It avoids a full scan
/// for each pod.
#[derive(Clone, Debug, Default)]
pub struct ResourceIndex<'a> {
    pub members: SelectorIndex<'a>,
    groups: BTreeMap<GroupKey<'a>, &'a GetVpnGroup>,
    associations: Vec<&'a SecurityAssociation>,
}

impl<'a> ResourceIndex<'a> {
    pub fn new(
        groups: &'a [impl Borrow<GetVpnGroup>],
        associations: &'a [impl Borrow<SecurityAssociation>],
        members: &'a [impl Borrow<GroupMember>],
    ) -> Self {
        let catalog = Self {
            members: SelectorIndex::new(members.iter().map(Borrow::borrow)),
            groups: BTreeMap::new(),
            associations: Vec::new(),
        };
        catalog.with_groups(groups, associations)
    }

    /// Adds groups and their SecurityAssociations to this namespace's index. The caller must check
    /// that each group accepts members from this namespace.
    pub fn with_groups(
        mut self,
        groups: &'a [impl Borrow<GetVpnGroup>],
        associations: &'a [impl Borrow<SecurityAssociation>],
    ) -> Self {
        let groups = groups.iter().map(Borrow::borrow);
        self.groups.extend(groups.map(|group| (GroupKey::from_group(group), group)));
        self.associations.extend(associations.iter().map(Borrow::borrow));
        self
    }

    pub(crate) fn has_rules(&self, group: &GetVpnGroup) -> bool {
        self.associations.iter().any(|association| {
            GroupKey::from_association(association) == GroupKey::from_group(group)
        })
    }

    /// Returns whether the group has a rule with `between: Members`.
    pub(crate) fn has_member_rule(&self, group: &GetVpnGroup) -> bool {
        self.associations
            .iter()
            .filter(|it| GroupKey::from_association(it) == GroupKey::from_group(group))
            .flat_map(|it| &it.spec.rules)
            .any(|rule| rule.between.is_some())
    }

    /// Returns the group that `member` references. Returns `None` if the group does not exist or
    /// does not permit the reference.
    pub fn find_referenced_group(&self, member: &GroupMember) -> Option<&'a GetVpnGroup> {
        self.resolve_group(member).ok()
    }

    /// Returns the group that `member` references. Fails if the group does not exist or does not
    /// permit the reference.
    pub fn resolve_group(
        &self,
        member: &GroupMember,
    ) -> Result<&'a GetVpnGroup, MembershipConflict> {
        let key = GroupKey::from_member(member);
        let groups: &BTreeMap<GroupKey<'_>, &'a GetVpnGroup> = &self.groups;
        let group = groups.get(&key).copied();
        if group_sharing::is_cross_namespace(member) {
            return group_sharing::check_cross_namespace_ref(member, group)
                .map_err(MembershipConflict::NotAllowed);
        }
        group.ok_or_else(|| MembershipConflict::NoGroup {
            member: pod_selection::group_member_name(member),
            group: key.name.to_owned(),
        })
    }

    /// Returns the SecurityAssociations of all groups.
    pub fn associations(&self) -> &[&'a SecurityAssociation] {
        &self.associations
    }
}

/// The webhook's decision for a pod.
#[derive(Clone, Debug, PartialEq)]
pub enum InjectionDecision {
    /// No GroupMember selects the pod, or the pod opted out.
    NotSelected,
    /// The pod has already been injected and needs no patch.
    AlreadyInjected,
    /// The pod is admitted with an injection patch.
    Inject(PodMutation),
    /// The pod is admitted with a warning and gets no sidecar.
    Skip {
        notice: InjectionFailure,
        /// A patch that labels the pod as uninjectable. The GroupMember status counts pods with
        /// that label.
        patch: Vec<PatchOperation>,
    },
    /// The pod is denied admission.
    Reject(InjectionFailure),
}

/// The patch and warnings for a pod that is injected.
#[derive(Clone, Debug, PartialEq)]
pub struct PodMutation {
    /// JSON Patch operations, applied in order.
    pub patch: Vec<PatchOperation>,
    /// Names of the GroupMembers that the pod belongs to.
    pub members: Vec<String>,
    /// Admission warnings for the user, each at most 120 characters long.
    pub warnings: Vec<String>,
}

/// An explanation of why a pod was not injected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InjectionFailure {
    pub reason: InjectionFailureReason,
    /// A description of the problem and its remedy.
    pub message: String,
    /// Names of the GroupMembers that select the pod. The failure is reported on these objects.
    pub members: Vec<String>,
}

/// The reason why sidecar injection failed. It appears in metric labels and Kubernetes Events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InjectionFailureReason {
    /// The pod has `hostNetwork: true`, so it shares its network namespace with the node.
    HostNetwork,
    /// The pod mirrors a static pod, which cannot be mutated.
    MirrorPod,
    /// The pod targets Windows nodes.
    Windows,
    /// The pod uses a user namespace, which prevents mounting the node's TUN device.
    UserNamespace,
    /// The pod's annotation references a GroupMember that does not exist.
    UnknownGroupMember,
    /// A GroupMember references a group that does not exist.
    GroupNotFound,
    /// A GroupMember makes a cross-namespace reference that the target group does not permit.
    NotAllowed,
    /// The namespace is labelled `getvpn.dev/injection=protect`, but the operator has not yet
    /// created the namespace's default GroupMember.
    NotProtected,
    /// The pod's GroupMembers have conflicting settings.
    ConflictingMembers,
    /// A container, volume or token audience of the pod uses a name reserved for the sidecar.
    NameTaken,
    /// An application container declares a port that getvpn listens on.
    PortConflict,
    /// The pod's spec was copied from an injected pod, but the injected labels or annotations are
    /// missing.
    IncompleteCopy,
    /// The GroupMember has `placement: Node`, but node agents are not installed.
    NoNodeAgent,
    /// The pod's existing sidecar differs from the sidecar that the webhook injects.
    SidecarAltered,
    /// The object cannot be parsed as a pod.
    Malformed,
}

impl InjectionFailureReason {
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
            Self::PortConflict => "PortConflict",
            Self::IncompleteCopy => "IncompleteCopy",
            Self::NoNodeAgent => "NoNodeAgent",
            Self::SidecarAltered => "SidecarAltered",
            Self::Malformed => "Malformed",
        }
    }
}

/// Runs [`decide_injection`] for a namespace labelled `getvpn.dev/injection=protect`.
///
/// The operator creates a default GroupMember in such a namespace. Until that GroupMember exists,
/// this function rejects pods that no other GroupMember selects.
pub fn decide_injection_in_protected_namespace(
    pod: &Value,
    catalog: &ResourceIndex<'_>,
    template: &InjectionTemplate,
) -> InjectionDecision {
    match decide_injection(pod, catalog, template) {
        InjectionDecision::NotSelected
            if catalog.members.get(namespace_protection::DEFAULT_GROUP_MEMBER_NAME).is_none() =>
        {
            let message = "the namespace has the label `getvpn.dev/injection=protect` and no GroupMember `protected` yet; if this persists, `kubectl getvpn protect namespace NAME --dry-run` shows the cause. The label does not work with `watchNamespaces`";
            reject_pod(InjectionFailureReason::NotProtected, message, &[])
        }
        decision => decision,
    }
}

/// Decides whether to inject, skip or reject a pod, given as raw JSON. `catalog` holds the
/// resources of the pod's namespace.
pub fn decide_injection(
    pod: &Value,
    catalog: &ResourceIndex<'_>,
    template: &InjectionTemplate,
) -> InjectionDecision {
    let (Some(own_labels), Some(annotations)) =
        (string_map_at(pod, "/metadata/labels"), string_map_at(pod, "/metadata/annotations"))
    else {
        let message = "`metadata.labels` and `metadata.annotations` must be maps of strings";
        return reject_pod(InjectionFailureReason::Malformed, message, &[]);
    };
    let is_list = |pointer: &str| match pod.pointer(pointer) {
        None | Some(Value::Null | Value::Array(_)) => true,
        Some(_) => false,
    };
    if !pod.pointer("/spec").is_some_and(Value::is_object)
        || !is_list("/spec/initContainers")
        || !is_list("/spec/volumes")
    {
        let message = "`spec` must be an object, and `initContainers` and `volumes` must be lists";
        return reject_pod(InjectionFailureReason::Malformed, message, &[]);
    }
    let pod_labels = PodLabels { labels: &own_labels, annotations: &annotations };
    if !is_injectable(pod_labels) {
        return InjectionDecision::NotSelected;
    }
    let selecting = catalog.members.members_for_pod(pod_labels).map(|mut members| {
        members.retain(|member| admits_pods(member));
        members
    });
    let members = match selecting {
        Ok(members)
            if sidecar::has_injected_sidecar(pod)
                && (members.is_empty()
                    || !annotations.contains_key(labels::INJECTED_ANNOTATION)) =>
        {
            let message = "the pod has the sidecar `getvpn` without the labels or annotations of a member, so it would never start; to copy a member pod with `kubectl debug --copy-to`, add `--keep-labels --keep-annotations`";
            return reject_pod(InjectionFailureReason::IncompleteCopy, message, &members);
        }
        Ok(members) if members.is_empty() => return InjectionDecision::NotSelected,
        Ok(members) => members,
        Err(unknown) => {
            let named = pod_labels.member_names_from_annotation().into_iter();
            let known: Vec<_> = named.filter_map(|name| catalog.members.get(name)).collect();
            return reject_pod(InjectionFailureReason::UnknownGroupMember, unknown, &known);
        }
    };
    if let Some(outsider) = skip_or_reject_unsupported_pod(pod, &annotations, &members) {
        return outsider;
    }
    if let Some(conflict) = find_conflict(&members, catalog) {
        let reason = match conflict {
            MembershipConflict::NoGroup { .. } => InjectionFailureReason::GroupNotFound,
            MembershipConflict::NotAllowed(_) => InjectionFailureReason::NotAllowed,
            _ => InjectionFailureReason::ConflictingMembers,
        };
        return reject_pod(reason, conflict, &members);
    }
    let mut groups = members.iter().filter_map(|member| catalog.find_referenced_group(member));
    let has_member_rule = groups.any(|group| catalog.has_member_rule(group));
    if let Some((container, protocol, port)) = sidecar::find_port_conflict(pod, has_member_rule) {
        let message = format!(
            "container `{}` declares {protocol} port {port}, on which getvpn listens in every member pod; use another port, or label the pod `getvpn.dev/inject: disabled`",
            pod_selection::sanitize_name(container)
        );
        return reject_pod(InjectionFailureReason::PortConflict, message, &members);
    }
    if node_placement::has_node_placement(&members) {
        if !template.node_agents {
            return reject_pod(
                InjectionFailureReason::NoNodeAgent,
                NO_NODE_AGENT_MESSAGE,
                &members,
            );
        }
        return injection_decision_from_patch(
            node_placement::build_patch(pod, &members, template),
            &members,
        );
    }
    if template.tun == TunDeviceSource::HostPath && bool_field_equals(pod, "/spec/hostUsers", false)
    {
        let message = "the node's /dev/net/tun cannot be mounted into a pod with `hostUsers: false`; install the operator with `injection.tunDevice` set to `Runtime` or to the resource of a device plugin";
        return reject_pod(InjectionFailureReason::UserNamespace, message, &members);
    }
    if let Some((container, volume)) = sidecar::find_app_mount_of_sidecar_volume(pod) {
        let message = format!(
            "container `{}` mounts `{}`, which is reserved for the sidecar; give your volume another name",
            pod_selection::sanitize_name(container),
            pod_selection::sanitize_name(volume)
        );
        return reject_pod(InjectionFailureReason::NameTaken, message, &members);
    }
    if let Some(volume) = sidecar::find_app_volume_with_enrolment_token(pod) {
        let message = format!(
            "volume `{}` requests a token for the audience `{}`, which is reserved for the sidecar; remove it",
            pod_selection::sanitize_name(volume),
            crds::pod::TOKEN_AUDIENCE
        );
        return reject_pod(InjectionFailureReason::NameTaken, message, &members);
    }
    if annotations.contains_key(labels::INJECTED_ANNOTATION) && sidecar::has_sidecar_container(pod)
    {
        return match find_sidecar_defect(pod) {
            None | Some(SidecarDefect::NotFirst) => injection_decision_from_patch(
                patch::move_init_container_to_front(pod, crds::pod::CONTAINER),
                &members,
            ),
            Some(defect) => reject_pod(InjectionFailureReason::SidecarAltered, defect, &members),
        };
    }
    match patch::build_patch(pod, &members, catalog, template) {
        Ok(patch) => injection_decision_from_patch(patch, &members),
        Err(taken) => reject_pod(InjectionFailureReason::NameTaken, taken, &members),
    }
}

/// Returns `InjectionDecision::Inject` with `patch`, or `InjectionDecision::AlreadyInjected` if the
/// patch is empty.
fn injection_decision_from_patch(
    patch: Vec<PatchOperation>,
    members: &[&GroupMember],
) -> InjectionDecision {
    if patch.is_empty() {
        return InjectionDecision::AlreadyInjected;
    }
    InjectionDecision::Inject(PodMutation {
        patch,
        members: member_names(members),
        warnings: sidecar::build_admission_warnings(members),
    })
}

/// Skips or rejects pods that cannot have a sidecar: static pods, host-network pods and Windows
/// pods. Returns `None` for all other pods.
fn skip_or_reject_unsupported_pod(
    pod: &Value,
    annotations: &BTreeMap<String, String>,
    members: &[&GroupMember],
) -> Option<InjectionDecision> {
    const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
    if annotations.contains_key(MIRROR_ANNOTATION) {
        let message = format!(
            "not a member: this is a static pod; its traffic is not encrypted (GroupMember {})",
            member_names(members).join(", ")
        );
        let notice = build_injection_failure(InjectionFailureReason::MirrorPod, message, members);
        let patch = Vec::new();
        return Some(InjectionDecision::Skip { notice, patch });
    }
    if bool_field_equals(pod, "/spec/hostNetwork", true) {
        let message = format!(
            "not a member: the pod uses its node's network; its traffic is not encrypted (GroupMember {})",
            member_names(members).join(", ")
        );
        let patch = patch::build_uninjectable_label_patch(pod, members);
        let notice = build_injection_failure(InjectionFailureReason::HostNetwork, message, members);
        return Some(InjectionDecision::Skip { notice, patch });
    }
    let windows = |pointer: &str| pod.pointer(pointer).and_then(Value::as_str) == Some("windows");
    if windows("/spec/os/name") || windows("/spec/nodeSelector/kubernetes.io~1os") {
        let message = format!(
            "Windows pods cannot be members; label the pod `{}: {}` to run it without encryption",
            labels::POD_INJECT_LABEL,
            labels::INJECT_DISABLED
        );
        return Some(reject_pod(InjectionFailureReason::Windows, message, members));
    }
    None
}

/// Returns whether the boolean at the JSON `pointer` is explicitly set to `expected`.
fn bool_field_equals(pod: &Value, pointer: &str, expected: bool) -> bool {
    pod.pointer(pointer).and_then(Value::as_bool) == Some(expected)
}

fn reject_pod(
    reason: InjectionFailureReason,
    message: impl ToString,
    members: &[&GroupMember],
) -> InjectionDecision {
    InjectionDecision::Reject(build_injection_failure(reason, message, members))
}

fn build_injection_failure(
    reason: InjectionFailureReason,
    message: impl ToString,
    members: &[&GroupMember],
) -> InjectionFailure {
    InjectionFailure { reason, message: message.to_string(), members: member_names(members) }
}

fn member_names(members: &[&GroupMember]) -> Vec<String> {
    members.iter().map(|member| pod_selection::group_member_name(member)).collect()
}

/// Returns the string map at the JSON `pointer`. Returns an empty map if the field is absent, and
/// `None` if it has another type.
fn string_map_at(pod: &Value, pointer: &str) -> Option<BTreeMap<String, String>> {
    match pod.pointer(pointer) {
        None | Some(Value::Null) => Some(BTreeMap::new()),
        Some(Value::Object(map)) => {
            map.iter().map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
        }
        Some(_) => None,
    }
}

/// Returns the version of the operator that injected the pod's sidecar.
pub fn injecting_operator_version(pod: PodLabels<'_>) -> Option<String> {
    let record: Value =
        serde_json::from_str(pod.annotations.get(labels::INJECTED_ANNOTATION)?).ok()?;
    Some(record.get("version")?.as_str()?.to_owned())
}

/// Builds the value of the `getvpn.dev/injected` annotation. It records the GroupMember names, a
/// hash of the injected content, and the operator version.
fn format_injection_annotation(members: &[String], content: &Value, version: &str) -> String {
    // Format the JSON by hand to keep the field order fixed.
    format!(
        "{{\"members\":[{}],\"template\":\"{}\",\"version\":\"{version}\"}}",
        join(members.iter().map(|name| format!("\"{name}\"")), ","),
        fingerprint::hash_hex(content)
    )
}
