//! Caches the peers of NetworkPolicies for the members that get them as addresses, so that a change
//! is resolved once and not for each selected pod.

use std::collections::BTreeMap;
use std::sync::Arc;

use crds::feed::PeerListId;
use crds::member_config::network_policies::Allowed;

use super::reads::Reads;

/// Number of addresses and reads at which the cache starts again. They take up to about 8 MiB.
const CAPACITY: usize = 50_000;

/// A list, and the groups whose members it has.
pub(in crate::cluster) type ListKey = (PeerListId, Vec<String>);

#[derive(Default)]
pub(super) struct AddressRules {
    lists: BTreeMap<ListKey, (Reads, Arc<[Allowed]>)>,
    /// Includes what was replaced, so that the lists of deleted policies go too.
    size: usize,
}

impl AddressRules {
    pub(super) fn get(&self, key: &ListKey) -> Option<&(Reads, Arc<[Allowed]>)> {
        self.lists.get(key)
    }

    pub(super) fn insert(&mut self, key: ListKey, reads: Reads, rules: Arc<[Allowed]>) {
        if self.size > CAPACITY {
            *self = Self::default();
        }
        self.size += reads.count() + rules.iter().map(|rule| rule.owners.len()).sum::<usize>();
        self.lists.insert(key, (reads, rules));
    }
}
