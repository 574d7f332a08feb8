//! What applies while a resource is being deleted, and when pods may leave their group (ADR 30).

use std::collections::BTreeSet;

use crds::feed::{FlowDirection, Treatment};
use crds::v1alpha1::{
    GetVpnGroup, GroupMember, LeavingPhase, MemberDirection, NEVER_OBSERVED, OnDeletion,
    OutgoingPlaintext, PeerKind,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use super::group_sharing::GroupKey;
use super::opt_out::is_locked;
use super::strictness::{current_outgoing_plaintext, refuses_outsiders};
use crate::objects::labels;

/// Holds a GroupMember with `onDeletion: Unprotect` until its pods have left.
pub const UNPROTECT_FINALIZER: &str = "getvpn.dev/unprotect";
/// Takes the pods of a GroupMember out of their group for as long as it is set.
pub const UNPROTECT_ANNOTATION: &str = "getvpn.dev/unprotect";
/// The value of [`UNPROTECT_ANNOTATION`] that ignores [`StrictPeers`].
pub const UNPROTECT_FORCE: &str = "force";
/// Lets a group go although pods use it.
pub const ALLOW_DELETION_ANNOTATION: &str = "getvpn.dev/allow-deletion";

/// Condition type: the pods leave the group, or have left it. The reason is the phase.
pub const CONDITION_LEAVING: &str = "Leaving";
/// Condition type: a deleted group keeps running for its pods.
pub const CONDITION_DELETION_WAITING: &str = "DeletionWaiting";

/// Returns the reason of [`CONDITION_LEAVING`].
pub(crate) const fn leaving_reason(phase: LeavingPhase) -> &'static str {
    match phase {
        LeavingPhase::Waiting => "Waiting",
        LeavingPhase::StoppingEncryption => "StoppingEncryption",
        LeavingPhase::RemovingMembers => "RemovingMembers",
        _ => "Left",
    }
}

pub fn has_finalizer(object: &ObjectMeta, name: &str) -> bool {
    let mut finalizers = object.finalizers.iter().flatten();
    finalizers.any(|finalizer| finalizer == name)
}

/// Returns whether a resource applies. One that is being deleted does while it waits for its pods.
pub fn is_in_effect(object: &ObjectMeta) -> bool {
    object.deletion_timestamp.is_none()
        || has_finalizer(object, UNPROTECT_FINALIZER)
        || (has_finalizer(object, labels::FINALIZER)
            && labels::annotation(object, ALLOW_DELETION_ANNOTATION) != Some("true"))
}

pub fn unprotects_on_deletion(member: &GroupMember) -> bool {
    member.spec.on_deletion == OnDeletion::Unprotect && member.spec.host.is_none()
}

pub(crate) fn unprotect_request(member: &GroupMember) -> Option<&str> {
    labels::annotation(&member.metadata, UNPROTECT_ANNOTATION)
        .filter(|value| ["true", UNPROTECT_FORCE].contains(value))
}

/// Returns whether the user wants the GroupMember's pods to leave.
pub fn should_leave(member: &GroupMember) -> bool {
    member.spec.host.is_none()
        && (unprotect_request(member).is_some()
            || (member.metadata.deletion_timestamp.is_some() && unprotects_on_deletion(member)))
}

/// Returns whether a GroupMember must have [`UNPROTECT_FINALIZER`]. `is_swept_away` says that its
/// namespace or its CRD is being deleted, which is no decision for plaintext.
pub fn needs_finalizer(member: &GroupMember, is_swept_away: bool) -> bool {
    match member.metadata.deletion_timestamp {
        None => unprotects_on_deletion(member),
        Some(_) => {
            is_held(member)
                && should_leave(member)
                && member.leaving() != Some(LeavingPhase::Left)
                && !is_swept_away
        }
    }
}

/// Returns whether a deleted GroupMember waits for its pods.
pub fn is_held(member: &GroupMember) -> bool {
    member.metadata.deletion_timestamp.is_some()
        && has_finalizer(&member.metadata, UNPROTECT_FINALIZER)
}

/// A change to the operator's record of the namespaces whose new pods may start unencrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NamespaceRecord {
    Joins,
    HasLeft,
}

/// Returns what to record before the finalizer changes. `neighbours` are the GroupMembers of the
/// same namespace.
pub fn plan_namespace_record<'a>(
    member: &GroupMember,
    neighbours: impl IntoIterator<Item = &'a GroupMember>,
) -> Option<NamespaceRecord> {
    if member.metadata.deletion_timestamp.is_none() {
        let is_new = member
            .status
            .as_ref()
            .is_none_or(|status| status.observed_generation == NEVER_OBSERVED);
        return (is_new && member.spec.pod_selector.is_some()).then_some(NamespaceRecord::Joins);
    }
    let mut selecting = neighbours.into_iter().filter(|other| other.spec.pod_selector.is_some());
    (is_held(member) && member.leaving() == Some(LeavingPhase::Left) && selecting.all(should_leave))
        .then_some(NamespaceRecord::HasLeft)
}

/// Returns whether the pods that the GroupMember selects become and stay members.
pub fn admits_pods(member: &GroupMember) -> bool {
    member.leaving() < Some(LeavingPhase::RemovingMembers)
}

/// Returns `spec.direction`, unless the pods leave.
pub fn desired_direction(member: &GroupMember) -> MemberDirection {
    if member.leaving() >= Some(LeavingPhase::StoppingEncryption) {
        MemberDirection::InboundOnly
    } else {
        member.spec.direction
    }
}

/// Returns why the pods of `namespace` may not stop encrypting.
pub fn describe_lock(group: &GetVpnGroup, namespace: &str) -> Option<String> {
    let key = GroupKey::from_group(group);
    is_locked(group, namespace).then(|| {
        format!("GetVpnGroup `{key}` denies opting out, so other namespaces drop the plaintext of `{namespace}`; add it to the group's `spec.optOut.except`")
    })
}

/// The namespaces that stay in a group and would exchange no plaintext with the pods that leave.
#[derive(Debug, Default)]
pub struct StrictPeers {
    /// Those with `outsiders: Deny`.
    pub servers: AffectedPeers,
    /// Those that limit their outgoing plaintext.
    pub callers: AffectedPeers,
}

#[derive(Debug, Default)]
pub struct AffectedPeers {
    pub namespaces: BTreeSet<String>,
    /// Those among them that have had `connections`.
    pub active: BTreeSet<String>,
    /// The connections of the last hour that would fail.
    pub connections: BTreeSet<String>,
}

impl StrictPeers {
    /// `staying` are the GroupMembers that encrypt. All have their whole status.
    pub fn find<'a>(
        leaving: &[&GroupMember],
        staying: impl IntoIterator<Item = &'a GroupMember>,
    ) -> Self {
        let mut found = Self::default();
        for peer in staying.into_iter().filter(|peer| {
            !should_leave(peer) && leaving.iter().all(|own| own.namespace() != peer.namespace())
        }) {
            let group = GroupKey::from_member(peer);
            for own in leaving.iter().filter(|own| GroupKey::from_member(own) == group) {
                if refuses_outsiders(peer) {
                    found.servers.add(peer, own, peer);
                }
                if current_outgoing_plaintext(peer) > OutgoingPlaintext::Allow {
                    found.callers.add(peer, peer, own);
                }
            }
        }
        found
    }
}

impl AffectedPeers {
    fn add(&mut self, peer: &GroupMember, client: &GroupMember, server: &GroupMember) {
        self.namespaces.extend(peer.namespace());
        // Read both ends, because each restarts its count at a migration step.
        let outbound = list_connections(client, FlowDirection::Outbound, server);
        let inbound = list_connections(server, FlowDirection::Inbound, client);
        for connection in outbound.chain(inbound) {
            self.active.extend(peer.namespace());
            self.connections.insert(connection);
        }
    }
}

/// Lists the connections between members that `own` has counted with the namespace of `other`.
fn list_connections(
    own: &GroupMember,
    direction: FlowDirection,
    other: &GroupMember,
) -> impl Iterator<Item = String> {
    let [namespace, other] =
        [own, other].map(|member| member.namespace().unwrap_or_default() + "/");
    let traffic = own.status.iter().flat_map(|status| &status.traffic);
    let edges = traffic.flat_map(|traffic| &traffic.edges).filter(move |edge| {
        edge.direction == direction
            && matches!(edge.peer_kind, PeerKind::Workload | PeerKind::Host)
            && edge.peer.starts_with(&other)
            && matches!(
                edge.treatment,
                Treatment::Encrypted | Treatment::Migrating | Treatment::NoRule
            )
    });
    edges.map(move |edge| match direction {
        FlowDirection::Outbound => format!("{namespace}{} to {}", edge.workload, edge.peer),
        FlowDirection::Inbound => format!("{} to {namespace}{}", edge.peer, edge.workload),
    })
}
