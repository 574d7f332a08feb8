//! Distinguishes members that are down from members whose encrypted packets are lost.

use std::time::Duration;

use crds::feed::MigrationProblem;
use crds::v1alpha1::MigrationStep::InboundOnly;
use k8s_openapi::api::core::v1::Pod;

use super::MemberMigrationInputs;
use crate::feed::PodState;

/// Maximum time for which a silent member on a ready node delays turning encryption off.
const MAX_SILENCE: Duration = Duration::from_secs(30);

impl MemberMigrationInputs<'_> {
    /// Returns whether the migration continues without `pod`. If its member returns, it receives
    /// the current step in a snapshot.
    pub(super) fn is_skipped(&self, pod: &PodState<'_>) -> bool {
        let (status, goal) = (self.status, self.controller.goal);
        let is_turning_off = goal == InboundOnly || status.from.max(Some(status.step)) > Some(goal);
        (pod.is_silent() && self.unready_nodes.contains(pod.node))
            || (is_turning_off && pod.silent_for > MAX_SILENCE)
    }

    pub(super) fn is_on_unready_node(&self, pod: &Pod) -> bool {
        let node = pod.spec.as_ref().and_then(|it| it.node_name.as_ref());
        node.is_some_and(|it| self.unready_nodes.contains(it))
    }
}

/// Limits a count of unanswered probes to those sent while `peer` was in contact with the operator.
/// The others show nothing about the path to it.
pub(super) fn discount_silence(problem: MigrationProblem, peer: &PodState<'_>) -> MigrationProblem {
    let MigrationProblem::Unanswered(probes) = problem else {
        return problem;
    };
    let lost_for = Duration::from_secs(probes.into()).saturating_sub(peer.silent_for);
    let seconds = lost_for.min(peer.in_contact_for).as_secs();
    MigrationProblem::Unanswered(u32::try_from(seconds).unwrap_or(probes))
}
