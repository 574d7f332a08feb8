//! Readiness check: reports whether this key server can serve registrations, and the reason if it
//! cannot.

use runtime::health::Health;
use tokio::sync::watch;

use crate::raft::Role;

/// Updates readiness on every role change until Raft stops.
pub(super) async fn watch(
    health: Health,
    mut role: watch::Receiver<Role>,
    mut waiting: watch::Receiver<Option<String>>,
) {
    loop {
        let blocker = blocker(
            &role.borrow_and_update(),
            waiting.borrow_and_update().clone(),
        );
        match blocker {
            Some(why) => health.block("group", why),
            None => health.unblock("group"),
        }
        tokio::select! {
            changed = role.changed() => if changed.is_err() { return; },
            changed = waiting.changed() => if changed.is_err() { return; },
        }
    }
}

/// Returns the reason this key server cannot serve members, or `None` if it is ready. A key server
/// without any groups can be ready.
fn blocker(role: &Role, waiting: Option<String>) -> Option<String> {
    match role {
        Role::Primary { .. } | Role::Replica { primary: Some(_) } => None,
        Role::Replica { primary: None } => Some(match waiting {
            Some(why) => format!("no primary: {why}"),
            None => "no primary: no majority of the key servers can be reached".to_owned(),
        }),
        Role::Joining => {
            Some(waiting.unwrap_or_else(|| "catching up with the other key servers".to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_without_a_primary_says_why_and_one_with_a_primary_is_ready() {
        let alone = Role::Replica { primary: None };
        assert_eq!(
            blocker(&alone, Some("ks-1 says: removed".to_owned())).as_deref(),
            Some("no primary: ks-1 says: removed")
        );
        assert!(blocker(&Role::Joining, None).is_some());
        let replica = Role::Replica {
            primary: Some(crate::raft_types::KeyServerNode::default()),
        };
        assert_eq!(blocker(&replica, Some("an old word".to_owned())), None);
    }
}
