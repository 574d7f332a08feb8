//! The migration status of a GroupMember in a namespace that `unprotect --now` has released.

use std::time::Duration;

use crds::v1alpha1::MigrationStatus;
use crds::v1alpha1::MigrationStep::InboundOnly;

use super::MemberMigrationInputs;
use crate::feed::POD_START_DELAY_AFTER_ELECTION;
use crate::migration::format_problem_and_affected_objects;

/// Time after which even a new leader has published the addresses of the released pods.
const PUBLICATION_DELAY: Duration =
    POD_START_DELAY_AFTER_ELECTION.saturating_add(Duration::from_secs(2));
/// Maximum time to wait for the first subscriber of the group's feed.
const SUBSCRIBER_TIMEOUT: Duration = Duration::from_secs(30);

impl MemberMigrationInputs<'_> {
    /// Returns the next status. It goes straight to `InboundOnly`, and is complete once the members
    /// of other namespaces have learned of the release.
    ///
    /// `unprotect` waits for that before it removes the opt-out labels, because a new leader
    /// recognizes released pods by them.
    pub fn follow_release(&self) -> MigrationStatus {
        let status = self.status;
        if status.step != InboundOnly || status.failure.is_some() {
            return self.controller.build_status_for_step(InboundOnly, Some(status.step));
        }
        let waiting_for = status.from.and_then(|_| self.describe_uninformed_members());
        MigrationStatus {
            from: status.from.filter(|_| waiting_for.is_some()),
            waiting_for,
            waiting_reason: None,
            ..status.clone()
        }
    }

    fn describe_uninformed_members(&self) -> Option<String> {
        let elapsed = self.controller.seconds_since_step_started(self.status);
        let elapsed = Duration::from_secs(elapsed.try_into().unwrap_or_default());
        let expects_subscribers = self.members.iter().any(|member| {
            let pods = member.status.as_ref().and_then(|it| it.pods.as_ref());
            member.metadata.namespace.as_deref() != Some(self.namespace())
                && pods.is_some_and(|it| it.injected > 0)
        });
        if self.roster.is_empty() && expects_subscribers && elapsed < SUBSCRIBER_TIMEOUT {
            return Some("waiting for members to connect".to_owned());
        }
        let uninformed = self.roster.iter().filter(|it| {
            (it.applied == 0 || it.silent_for + PUBLICATION_DELAY > elapsed)
                && !it.is_terminating
                && !self.is_skipped(it)
        });
        format_problem_and_affected_objects(
            "members have not confirmed the release",
            uninformed.map(|it| self.display_name(it)),
        )
    }
}
