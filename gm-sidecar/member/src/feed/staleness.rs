//! Tracks whether the feed comes from the operator, or is what the member last knew.

use std::time::Instant;

use crds::feed::{FeedState, Response};
use gm_core::feed::GroupReplica;

use super::{Feed, State};

impl Feed {
    /// Calls `read` with the state of a group, if it is known.
    pub(crate) fn read_group<T>(
        &self,
        group_id: u32,
        read: impl FnOnce(Option<&FeedState>) -> T,
    ) -> T {
        read(self.lock_state().group_state(group_id))
    }

    /// Starts a group from the state that an earlier process saved, unless a newer one is known.
    pub(crate) fn restore(&self, group_id: u32, saved: FeedState) {
        if self.read_group(group_id, |state| state.is_none()) {
            self.handle_response(group_id, Response::Snapshot(saved));
        }
    }

    pub(crate) fn stale_since(&self) -> Option<Instant> {
        self.lock_state().stale_since
    }

    /// Waits until the operator has sent the state of every group, and is still connected.
    pub(crate) async fn wait_until_current(&self) {
        self.wait_until(|state| {
            state.first_unsynced_group().is_none() && state.stale_since.is_none()
        })
        .await;
    }

    /// Returns the group whose feed carries the pod's reports and configuration.
    pub(crate) fn first_group_id(&self) -> Option<u32> {
        self.lock_state().first_group_id()
    }

    /// Returns `Some` while the feed can carry the pod's configuration. The value changes with each
    /// new stream, on which the member must repeat its request.
    pub(crate) fn configuration_stream(&self) -> Option<u64> {
        self.lock_state().configuration_stream()
    }

    pub(crate) async fn wait_for_other_stream(&self, stream: Option<u64>) {
        self.wait_until(|state| state.configuration_stream() != stream)
            .await;
    }
}

impl State {
    fn group_state(&self, group_id: u32) -> Option<&FeedState> {
        self.replicas.get(&group_id)?.group_state()
    }

    fn first_group_id(&self) -> Option<u32> {
        Some(self.settings.as_ref()?.groups.first()?.group_id)
    }

    fn configuration_stream(&self) -> Option<u64> {
        let state = self.group_state(self.first_group_id()?)?;
        (state.serves_configuration && !state.is_stale).then_some(self.snapshots)
    }

    pub(super) fn update_staleness(&mut self, now: Instant) {
        let groups = self.settings.iter().flat_map(|it| &it.groups);
        let mut replicas = groups.filter_map(|it| self.replicas.get(&it.group_id));
        self.stale_since =
            (replicas.any(GroupReplica::is_stale)).then(|| self.stale_since.unwrap_or(now));
    }
}
