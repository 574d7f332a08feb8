//! A cache of each group's registered members. The group controller fills it from the key servers,
//! and the GroupMember controller reads it.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock};

use operator_core::cluster::groups::RegisteredMembers;

/// Member lists, keyed by namespace and group name.
type MemberListsByGroup = HashMap<(String, String), Arc<RegisteredMembers>>;

/// The latest member list of each group. Clones share the same state.
#[derive(Clone, Default)]
pub struct MemberLists {
    rows: Arc<RwLock<MemberListsByGroup>>,
}

impl MemberLists {
    /// Stores a group's member list. Pass `None` to clear the list if no key server could be
    /// queried.
    ///
    /// Returns true if a member joined or left. Also returns true if the set of members with missed
    /// rekeys changed.
    pub fn update(
        &self,
        namespace: &str,
        group: &str,
        rows: Option<Arc<RegisteredMembers>>,
    ) -> bool {
        let key = (namespace.to_owned(), group.to_owned());
        let mut all = self.rows.write().unwrap_or_else(PoisonError::into_inner);
        let digest = |rows: &RegisteredMembers| {
            rows.iter().map(|(name, row)| (name.clone(), row.missed_rekeys > 0)).collect::<Vec<_>>()
        };
        let before = match &rows {
            Some(rows) => all.insert(key, rows.clone()),
            None => all.remove(&key),
        };
        before.as_deref().map(digest) != rows.as_deref().map(digest)
    }

    /// Returns a group's member list, or `None` if no key server could be queried.
    pub fn get(&self, namespace: &str, group: &str) -> Option<Arc<RegisteredMembers>> {
        let key = (namespace.to_owned(), group.to_owned());
        let all = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        all.get(&key).cloned()
    }
}
