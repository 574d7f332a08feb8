//! Distinguishes members that are down from members whose encrypted packets are lost.

use std::time::Duration;

use crds::v1alpha1::MigrationStep::{InboundOnly, InboundOptional};

use super::MemberMigrationInputs;
use crate::feed::PodState;
use crate::resources::host::OFFLINE_TIMEOUT;
use crate::workload::Workload;

/// Maximum time for which a silent member on a ready node delays turning encryption off.
const MAX_SILENCE: Duration = Duration::from_secs(30);

impl MemberMigrationInputs<'_> {
    /// Returns whether the migration continues without `pod`. If its member returns, it receives
    /// the current step in a snapshot.
    pub(super) fn is_skipped(&self, pod: &PodState<'_>) -> bool {
        if pod.is_host && self.controller.object.uid.as_deref() != Some(pod.uid) {
            return pod.silent_for > OFFLINE_TIMEOUT;
        }
        let is_dead = pod.is_silent() && self.unready_nodes.contains(pod.node);
        if self.is_turning_off() {
            return is_dead || pod.silent_for > MAX_SILENCE;
        }
        // The node may only be cut off. Its pods must not count as migrated while they send plaintext.
        let is_first_step =
            pod.step == InboundOptional || self.status.from == Some(self.controller.goal);
        let may_send_plaintext =
            pod.step == InboundOnly || (is_first_step && pod.applied < pod.step_since);
        is_dead && !(may_send_plaintext && pod.namespace == self.namespace())
    }

    pub(super) fn is_turning_off(&self) -> bool {
        let status = self.status;
        let goal = self.controller.goal;
        goal == InboundOnly || status.from.max(Some(status.step)) > Some(goal)
    }

    pub(super) fn is_on_unready_node(&self, pod: &Workload) -> bool {
        pod.node.as_ref().is_some_and(|it| self.unready_nodes.contains(it))
    }
}
