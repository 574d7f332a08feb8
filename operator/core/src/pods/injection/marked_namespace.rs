//! Makes a pod wait that is created before its GroupMember or its group (ADR 30).

use crds::v1alpha1::{
    GetVpnGroup, GroupMember, GroupMemberSpec, GroupRef, MemberPlacement, PodSelector,
    SecurityAssociation,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use super::InjectionFailureReason::{GroupNotFound, NotAllowed, NotProtected};
use super::{
    InjectionDecision, InjectionTemplate, ResourceIndex, decide_injection, reject_pod,
    string_map_at,
};
use crate::objects::labels;
use crate::pods::namespace_protection::DEFAULT_GROUP_MEMBER_NAME;
use crate::resources::deletion::{admits_pods, unprotects_on_deletion};
use crate::resources::pod_selection::PodLabels;

/// What the label [`labels::NAMESPACE_PROTECTED_LABEL`] says about the pods of a namespace.
#[derive(Clone, Copy, Debug)]
pub struct NamespaceMark {
    pub placement: MemberPlacement,
    /// Whether the operator has recorded that this very namespace has left its group.
    pub has_left: bool,
}

impl NamespaceMark {
    /// Any value but `Node` means that pods need a sidecar, so that a typo refuses them.
    pub fn read_placement(namespace: &ObjectMeta) -> Option<MemberPlacement> {
        Some(match labels::get(namespace, labels::NAMESPACE_PROTECTED_LABEL)? {
            "Node" => MemberPlacement::Node,
            _ => MemberPlacement::Sidecar,
        })
    }
}

/// Returns whether `decision` would do harm if `catalog` is outdated. A pod would send plaintext, be
/// refused, or wait forever for a GroupMember whose pods have just left.
pub fn needs_current_resources(decision: &InjectionDecision, catalog: &ResourceIndex<'_>) -> bool {
    matches!(decision, InjectionDecision::NotSelected | InjectionDecision::Reject(_))
        || catalog.members.all().any(unprotects_on_deletion)
}

/// Returns whether a [`NamespaceMark`] could change `decision`.
pub fn may_precede_its_resources(
    decision: &InjectionDecision,
    catalog: &ResourceIndex<'_>,
) -> bool {
    match decision {
        InjectionDecision::NotSelected => catalog.members.get(DEFAULT_GROUP_MEMBER_NAME).is_none(),
        InjectionDecision::Reject(notice) => matches!(notice.reason, GroupNotFound | NotAllowed),
        _ => false,
    }
}

/// Like [`decide_injection`], but a pod whose GroupMember or group is missing gets what a node
/// agent needs to hold it. A sidecar cannot be built without them, so such a pod is refused.
pub fn decide_injection_in_marked_namespace(
    pod: &Value,
    catalog: &ResourceIndex<'_>,
    template: &InjectionTemplate,
    mark: NamespaceMark,
) -> InjectionDecision {
    let decision = decide_injection(pod, catalog, template);
    if !may_precede_its_resources(&decision, catalog) {
        return decision;
    }
    let [labels, annotations] = ["/metadata/labels", "/metadata/annotations"]
        .map(|pointer| string_map_at(pod, pointer).unwrap_or_default());
    let selecting =
        catalog.members.members_for_pod(PodLabels { labels: &labels, annotations: &annotations });
    let selecting = selecting.unwrap_or_default();
    let mut members: Vec<_> =
        selecting.iter().copied().filter(|member| admits_pods(member)).cloned().collect();
    if selecting.is_empty() && !mark.has_left {
        let spec = GroupMemberSpec {
            pod_selector: Some(PodSelector::default()),
            placement: MemberPlacement::Node,
            ..GroupMemberSpec::new(GroupRef::new(DEFAULT_GROUP_MEMBER_NAME))
        };
        members.push(GroupMember::new(DEFAULT_GROUP_MEMBER_NAME, spec));
    }
    if members.is_empty()
        || members.iter().any(|member| member.spec.placement != MemberPlacement::Node)
    {
        return decision;
    }
    let groups: Vec<_> =
        members.iter_mut().zip(0..).map(|(member, id)| substitute_group(member, id)).collect();
    let substitutes = ResourceIndex::new(&groups, &[] as &[SecurityAssociation], &members);
    let needs_sidecar = selecting.is_empty() && mark.placement == MemberPlacement::Sidecar;
    let template = InjectionTemplate {
        node_agents: template.node_agents || needs_sidecar,
        ..template.clone()
    };
    match decide_injection(pod, &substitutes, &template) {
        InjectionDecision::Inject(_) | InjectionDecision::AlreadyInjected if needs_sidecar => {
            let message = format!(
                "the namespace has the label `{}`, and no GroupMember selects the pod yet; create the GroupMember first, or label the pod `getvpn.dev/inject: disabled`",
                labels::NAMESPACE_PROTECTED_LABEL
            );
            reject_pod(NotProtected, message, &[])
        }
        decision => decision,
    }
}

/// Makes `member` refer to a group that accepts it. What a node agent reads from a pod does not
/// depend on the group.
fn substitute_group(member: &mut GroupMember, id: u32) -> GetVpnGroup {
    let name = format!("group-{id}");
    let metadata = json!({ "name": name, "namespace": member.metadata.namespace });
    member.spec.group_ref = GroupRef::new(name);
    let spec = json!({ "groupID": id, "keyServers": {} });
    serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).expect("a valid group")
}
