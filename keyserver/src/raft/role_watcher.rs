//! Derives the key server's role from Raft's metrics, and confirms leadership with a quorum.

use std::time::Duration;

use keyserver_core::election::Verdict;
use openraft::async_runtime::WatchReceiver;
use openraft::{Instant as _, ReadPolicy};
use tokio::sync::watch;

use super::handles::RaftHandle;
use super::role::Role;
use super::state_machine::Application;
use crate::messages;
use crate::raft::state_machine::Raft;

/// Watches the Raft state and publishes role changes until the node stops.
pub(super) async fn watch_role<A: Application>(
    handle: RaftHandle<A>,
    role_tx: watch::Sender<Role>,
) {
    let raft = &handle.raft;
    let lease = handle.timing.election_maximum;
    let mut metrics = raft.metrics();
    let mut confirmed: Option<(u64, u64)> = None;
    let mut required_resets = 0;
    let mut last_confirmed_term = None;
    let mut recovered = false;
    loop {
        let (is_leader, term, running, empty) = {
            let metrics = metrics.borrow_and_update();
            (
                metrics.state.is_leader(),
                metrics.current_term,
                metrics.running_state.is_ok(),
                metrics.last_log_index.is_none(),
            )
        };
        if !running {
            role_tx.send_if_modified(|role| update_role(role, Role::Joining));
            return;
        }
        let is_sole_voter = raft.voter_ids().count() == 1;
        let role = if is_leader {
            // Publish the `Replica` role first. A node never goes straight from `Joining` to
            // `Primary`, even if it is elected immediately.
            let replica = Role::Replica { primary: None };
            role_tx.send_if_modified(|role| *role == Role::Joining && update_role(role, replica));
            if confirmed.is_none_or(|(confirmed_term, ..)| confirmed_term != term) {
                confirmed = None;
                if let Some(index) = confirm_leadership(raft, lease).await {
                    let verdict = match last_confirmed_term.replace(term) {
                        Some(last) if last == term => handle.confirm_election(term).await,
                        _ => Some(handle.evaluate_election(term).await),
                    };
                    required_resets += u64::from(verdict == Some(Verdict::ReplaceKeys));
                    confirmed = verdict.map(|_| (term, index));
                }
            }
            // Stay primary until the last acknowledgement from a quorum is two Raft leader leases
            // old. With a shorter wait, a busy host could look like a lost quorum. Staying primary
            // after the lease expires is safe, because Raft then rejects all proposals.
            let acknowledged = metrics.borrow_watched().last_quorum_acked;
            let has_lease =
                is_sole_voter || acknowledged.is_some_and(|at| at.elapsed() < lease * 2);
            match confirmed {
                Some((term, index)) if has_lease => Role::Primary { term, index, required_resets },
                _ => {
                    confirmed = None;
                    Role::Replica { primary: None }
                }
            }
        } else {
            confirmed = None;
            // After a restart, wait until Raft has reapplied the stored log, unless the log is
            // empty.
            //
            // Do not call `is_initialized` to test for an empty log. It updates the Raft metrics,
            // which would wake this loop again.
            if !recovered && !empty {
                recovered = raft.wait_for_recovery(Some(lease)).await.is_ok();
            }
            if recovered {
                let contact = handle.leader_contact.borrow().map(|contact| contact.at);
                let is_recent =
                    contact.is_some_and(|at| runtime::clock::now().duration_since(at) < lease * 2);
                let primary = handle.leader().filter(|_| is_recent).map(|(_, node)| node);
                Role::Replica { primary }
            } else {
                Role::Joining
            }
        };
        recovered |= confirmed.is_some();
        role_tx.send_if_modified(|current| update_role(current, role));
        // Wait for new Raft metrics or a timer. The timer is needed because the leader lease can
        // expire without any metrics change.
        tokio::select! {
            changed = metrics.changed() => if changed.is_err() { return; },
            () = tokio::time::sleep(lease / 4) => {}
        }
    }
}

fn update_role(current: &mut Role, new: Role) -> bool {
    let differs = *current != new;
    if differs {
        runtime::log_event!(&messages::ROLE_CHANGED, from = %current, to = %new);
        *current = new;
    }
    differs
}

/// Confirms leadership with a majority (ReadIndex) and waits until all committed entries are
/// applied. Returns the read index.
async fn confirm_leadership<A: Application>(raft: &Raft<A>, lease: Duration) -> Option<u64> {
    let confirmation = raft.ensure_linearizable(ReadPolicy::ReadIndex);
    let read = tokio::time::timeout(lease, confirmation).await.ok()?.ok()?;
    Some(read.index())
}
