//! Takes the pods of a GroupMember out of their group, one phase at a time (ADR 30).

use crds::v1alpha1::LeavingPhase::{self, Left, RemovingMembers, StoppingEncryption, Waiting};
use crds::v1alpha1::{GetVpnGroup, GroupMember, MigrationStep};
use kube::ResourceExt;

use crate::cluster::index::View;
use crate::link;
use crate::migration::{Check, format_problem_and_affected_objects, networks, wait_for, wait_if};
use crate::objects::conditions::ConditionUpdate;
use crate::resources::deletion::{
    CONDITION_LEAVING, StrictPeers, UNPROTECT_ANNOTATION, UNPROTECT_FORCE, describe_lock,
    leaving_reason, should_leave, unprotect_request,
};
use crate::resources::group_sharing::{GroupKey, allows_namespace};
use crate::workload::{Kind, Workload};

/// Time for which a deleted GroupMember waits, because its pods may be deleted just after it.
const PRUNE_DELAY_SECONDS: i64 = 15;

pub(super) struct Departure<'a> {
    pub(super) view: &'a View<'a>,
    pub(super) member: &'a GroupMember,
    /// `None` if the group is gone, or does not accept the GroupMember.
    pub(super) group: Option<&'a GetVpnGroup>,
    /// Whether the pods can take migration steps.
    pub(super) has_steps: bool,
    pub(super) pods: &'a [&'a Workload],
    /// The GroupMembers of the same group, with their whole status.
    pub(super) peers: &'a [&'a GroupMember],
}

impl Departure<'_> {
    /// Moves by at most one phase.
    pub(super) fn advance(&self) -> (LeavingPhase, ConditionUpdate) {
        let current = self.member.leaving();
        let (phase, blocker) = match current {
            None => (Waiting, Ok(())),
            Some(Waiting) => next(Waiting, StoppingEncryption, self.check_encryption_may_stop()),
            Some(StoppingEncryption) => next(
                StoppingEncryption,
                RemovingMembers,
                self.check_steps().and_then(|()| self.check_strict_peers()),
            ),
            Some(_) => next(RemovingMembers, Left, wait_for(self.describe_remaining_members())),
        };
        let summary = match phase {
            Waiting => "the pods still encrypt",
            StoppingEncryption => "the pods stop encrypting",
            RemovingMembers => "the pods send unencrypted",
            _ => "the pods have left the group",
        };
        let message = match blocker {
            Err(blocker) => format!("{summary}; {}", blocker.message),
            Ok(()) => summary.to_owned(),
        };
        (phase, ConditionUpdate::new(CONDITION_LEAVING, true, leaving_reason(phase), message))
    }

    fn namespace(&self) -> &str {
        self.member.metadata.namespace.as_deref().unwrap_or_default()
    }

    fn list_pods(&self) -> impl Iterator<Item = &Workload> {
        self.pods.iter().copied().filter(|pod| !pod.is_finished)
    }

    fn is_encrypting(&self) -> bool {
        self.view.group(GroupKey::from_member(self.member)).is_some()
            && !self.view.is_released(self.namespace())
            && self.member.migration().is_none_or(|status| status.step > MigrationStep::InboundOnly)
    }

    fn is_evicted(&self) -> bool {
        let labels = self.view.known_labels(self.namespace());
        let group = self.view.group(GroupKey::from_member(self.member));
        group.is_some_and(|group| !allows_namespace(group, self.namespace(), &labels))
    }

    fn check_encryption_may_stop(&self) -> Check {
        if !self.is_encrypting() {
            return Ok(());
        }
        if unprotect_request(self.member).is_none()
            && let Some(deleted) = &self.member.metadata.deletion_timestamp
        {
            let deadline = deleted.0.as_second() + PRUNE_DELAY_SECONDS;
            wait_if(self.view.now.seconds() < deadline, "waiting whether they are deleted too")?;
            // Later pods do not count, because constant churn would hold the deletion forever.
            let terminating = self.list_pods().filter(|pod| {
                pod.is_terminating
                    && self.view.is_on_ready_node(pod)
                    && pod.created.as_ref().is_none_or(|created| created.0.as_second() <= deadline)
            });
            let names = terminating.map(|pod| format!("`{}`", pod.name));
            wait_for(format_problem_and_affected_objects("waiting for terminating pods", names))?;
        }
        if self.list_pods().next().is_none() {
            return Ok(());
        }
        let Some(group) = self.group else {
            // One commit can remove both. The evicted pods have no traffic that steps would save.
            return wait_if(
                !self.is_evicted(),
                "the group refuses this GroupMember, so its pods cannot step back; see the condition Stalled",
            );
        };
        if !self.has_steps {
            let is_plain = networks::target_step(group) == MigrationStep::InboundOnly
                && networks::migration_status(group).is_none_or(|status| status.from.is_none());
            return wait_if(
                !is_plain,
                "rules with CIDRs cannot be turned off for single pods; set `direction: ReceiveOnly` in the group first",
            );
        }
        wait_for(describe_lock(group, self.namespace()))?;
        self.check_strict_peers()?;
        wait_if(self.member.migration().is_none(), "waiting for the first step")
    }

    /// Names only the namespaces of other tenants, because a tenant can read the message.
    fn check_strict_peers(&self) -> Check {
        if unprotect_request(self.member) == Some(UNPROTECT_FORCE)
            || self.list_pods().next().is_none()
        {
            return Ok(());
        }
        let over_links =
            self.group.iter().flat_map(|group| link::list_connections(self.member, group));
        let outage = format_problem_and_affected_objects(
            "linked clusters would drop connections that were used in the last hour",
            over_links,
        );
        wait_for(outage.map(|outage| format!(
            "{outage}; remove the link, or annotate this GroupMember `{UNPROTECT_ANNOTATION}={UNPROTECT_FORCE}`"
        )))?;
        let staying = self
            .peers
            .iter()
            .copied()
            .filter(|peer| !self.view.is_released(&peer.namespace().unwrap_or_default()));
        let peers = StrictPeers::find(&[self.member], staying);
        for (problem, affected, setting) in [
            ("they have called namespaces with `outsiders: Deny`", peers.servers, "outsiders"),
            (
                "namespaces that forbid plaintext have called them",
                peers.callers,
                "outgoingPlaintext",
            ),
        ] {
            let outage = format_problem_and_affected_objects(
                &format!("{problem} in the last hour"),
                affected.active.iter().map(|name| format!("`{name}`")),
            );
            wait_for(outage.map(|outage| format!(
                "{outage}; set `{setting}: Allow` there, or add `bypassPods` there and annotate this GroupMember `{UNPROTECT_ANNOTATION}={UNPROTECT_FORCE}`"
            )))?;
        }
        Ok(())
    }

    fn check_steps(&self) -> Check {
        if self.group.is_none() || !self.has_steps {
            return self.check_encryption_may_stop();
        }
        let is_unfinished = self.member.migration().is_some_and(|status| {
            status.step > MigrationStep::InboundOnly || status.from.is_some()
        });
        wait_if(is_unfinished, "see the condition Migrated")
    }

    fn describe_remaining_members(&self) -> Option<String> {
        let members = &self.view.settings(self.namespace()).catalog().members;
        let remaining = self.list_pods().filter(|pod| {
            let stays = !pod.group_members(members).into_iter().all(should_leave);
            // Only a kubelet can stop a pod or its sidecar.
            let is_stranded = (pod.kind == Kind::Sidecar || pod.is_terminating)
                && pod.node.is_some()
                && !self.view.is_on_ready_node(pod);
            !(stays || is_stranded)
        });
        let (sidecars, others): (Vec<_>, Vec<_>) =
            remaining.partition(|pod| pod.kind == Kind::Sidecar && !pod.is_terminating);
        let describe = |problem, pods: Vec<&Workload>| {
            format_problem_and_affected_objects(
                problem,
                pods.iter().map(|pod| format!("`{}`", pod.name)),
            )
        };
        describe("restart the pods that have a sidecar", sidecars)
            .or_else(|| describe("pods are still members", others))
    }
}

fn next(current: LeavingPhase, following: LeavingPhase, check: Check) -> (LeavingPhase, Check) {
    (if check.is_ok() { following } else { current }, check)
}
