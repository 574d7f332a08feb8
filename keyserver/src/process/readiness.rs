//! Reports whether this key server is ready to serve registrations, and if not, why.

use runtime::health::Health;
use tokio::sync::watch;

use crate::raft::Role;

/// Updates readiness on every role change until Raft stops.
pub(super) async fn update_readiness_on_role_change(
    health: Health,
    mut role: watch::Receiver<Role>,
    mut wait_reason: watch::Receiver<Option<String>>,
) {
    loop {
        let blocker =
            not_ready_reason(&role.borrow_and_update(), wait_reason.borrow_and_update().clone());
        match blocker {
            Some(reason) => health.block_readiness("group", reason),
            None => health.unblock_readiness("group"),
        }
        tokio::select! {
            changed = role.changed() => if changed.is_err() { return; },
            changed = wait_reason.changed() => if changed.is_err() { return; },
        }
    }
}

/// Returns the reason this key server cannot serve members, or `None` if it is ready. A key server
/// without any groups can be ready.
fn not_ready_reason(role: &Role, wait_reason: Option<String>) -> Option<String> {
    match role {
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
    fn replica_is_ready_only_with_primary() {
        let alone = Role::Replica { primary: None };
        assert_eq!(
            not_ready_reason(&alone, Some("ks-1 says: removed".to_owned())).as_deref(),
            Some("no primary: ks-1 says: removed")
        );
        assert!(not_ready_reason(&Role::Joining, None).is_some());
        let replica = Role::Replica { primary: Some(crate::raft_types::KeyServerNode::default()) };
        assert_eq!(not_ready_reason(&replica, Some("an old word".to_owned())), None);
    }
}
