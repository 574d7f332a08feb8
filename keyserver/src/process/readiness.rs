//! Reports whether this key server is ready to serve registrations, and if not, why.

use runtime::health::Health;
use tokio::sync::watch;

use crate::raft::Role;
use crate::runner::StateMachineStatus;

/// Updates readiness on every role change until Raft stops.
pub(super) async fn update_readiness_on_role_change(
    health: Health,
    mut role: watch::Receiver<Role>,
    mut wait_reason: watch::Receiver<Option<String>>,
    mut status: watch::Receiver<StateMachineStatus>,
) {
    loop {
        let is_witness = status.borrow_and_update().is_witness;
        let reason = wait_reason.borrow_and_update().clone();
        let blocker = not_ready_reason(&role.borrow_and_update(), is_witness, reason);
        match blocker {
            Some(reason) => health.block_readiness("group", reason),
            None => health.unblock_readiness("group"),
        }
        tokio::select! {
            changed = role.changed() => if changed.is_err() { return; },
            changed = wait_reason.changed() => if changed.is_err() { return; },
            changed = status.changed() => if changed.is_err() { return; },
        }
    }
}

/// Returns the reason this key server cannot serve members, or `None` if it is ready. A key server
/// without any groups can be ready.
fn not_ready_reason(role: &Role, is_witness: bool, wait_reason: Option<String>) -> Option<String> {
    match role {
        // A rolling update would stop the next key server. With too few witnesses, the election
        // would then be slow and replace all keys.
        Role::Replica { primary: Some(_) } if !is_witness => {
            Some("waiting for the primary to confirm the local state".to_owned())
        }
        Role::Primary { .. } | Role::Replica { primary: Some(_) } => None,
        Role::Replica { primary: None } => Some(match wait_reason {
            Some(reason) => format!("no primary: {reason}"),
            None => "no primary: no majority of the key servers can be reached".to_owned(),
        }),
        Role::Joining => {
            Some(wait_reason.unwrap_or_else(|| "catching up with the other key servers".to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_ready_only_with_primary_and_confirmed_state() {
        let alone = Role::Replica { primary: None };
        assert_eq!(
            not_ready_reason(&alone, true, Some("ks-1 says: removed".to_owned())).as_deref(),
            Some("no primary: ks-1 says: removed")
        );
        assert!(not_ready_reason(&Role::Joining, true, None).is_some());
        let replica = Role::Replica { primary: Some(crate::raft_types::KeyServerNode::default()) };
        assert_eq!(not_ready_reason(&replica, true, Some("an old word".to_owned())), None);
        assert!(not_ready_reason(&replica, false, None).is_some());
    }
}
