//! A map whose clones share memory, so that cloning and comparing them skips unchanged parts.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

const SHARDS: usize = 64;

/// Entries, sorted by key.
type Shard<K, V> = Vec<(K, V)>;

/// A map that is split into copy-on-write shards by the hash of the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedMap<K, V>(Arc<[Arc<Shard<K, V>>; SHARDS]>);

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        let empty = Arc::default();
        Self(Arc::new(std::array::from_fn(|_| Arc::clone(&empty))))
    }
}

impl<K: Clone + Ord + Hash, V: Clone + Eq> SharedMap<K, V> {
    pub fn get(&self, key: &K) -> Option<&V> {
        find(self.0.get(shard_index(key))?, key)
    }

    /// Stores `value`, or removes the entry if it is `None`.
    pub fn set(&mut self, key: K, value: Option<V>) {
        if self.get(&key) != value.as_ref()
            && let Some(shard) = Arc::make_mut(&mut self.0).get_mut(shard_index(&key))
        {
            let shard = Arc::make_mut(shard);
            let start = shard.partition_point(|it| it.0 < key);
            let end = shard.partition_point(|it| it.0 <= key);
            // Doubling the capacity would waste much, in each member of a node.
            if start == end && shard.len() == shard.capacity() {
                shard.reserve_exact(1 + shard.len() / 8);
            }
            shard.splice(start..end, value.map(|value| (key, value)));
        }
    }

    /// Returns the entries in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.0.iter().flat_map(|shard| shard.iter())
    }

    /// Returns each key whose value differs in `new`, with its old and new value.
    pub fn diff<'a>(&'a self, new: &'a Self) -> Vec<(&'a K, Option<&'a V>, Option<&'a V>)> {
        let mut changes = Vec::new();
        let shards = self.0.iter().zip(new.0.iter());
        for (old, new) in shards.filter(|(old, new)| !Arc::ptr_eq(old, new)) {
            let mut old = old.iter().peekable();
            let mut new = new.iter().peekable();
            while let Some(key) =
                old.peek().copied().into_iter().chain(new.peek().copied()).map(|it| &it.0).min()
            {
                let [before, after] = [&mut old, &mut new].map(|it| it.next_if(|it| it.0 == *key));
                if before != after {
                    changes.push((key, before.map(|it| &it.1), after.map(|it| &it.1)));
                }
            }
        }
        changes
    }
}

fn shard_index(key: &impl Hash) -> usize {
    let [low, ..] = BuildHasherDefault::<DefaultHasher>::new().hash_one(key).to_le_bytes();
    usize::from(low) % SHARDS
}

fn find<'a, K: Ord, V>(shard: &'a Shard<K, V>, key: &K) -> Option<&'a V> {
    let index = shard.binary_search_by(|it| it.0.cmp(key)).ok()?;
    Some(&shard.get(index)?.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diff_lists_exactly_the_changes_since_a_clone() {
        let before = |key: u32| Some(key % 3).filter(|it| *it > 0);
        let after = |key: u32| Some(key % 4).filter(|it| *it > 0);
        let mut old = SharedMap::default();
        (0..1000).for_each(|key| old.set(key, before(key)));
        let mut new = old.clone();
        (0..1000).rev().for_each(|key| new.set(key, after(key)));
        let found = old.diff(&new).into_iter();
        let mut found: Vec<_> = found.map(|(key, a, b)| (*key, a.copied(), b.copied())).collect();
        found.sort_unstable();
        let expected = (0..1000).map(|key| (key, before(key), after(key)));
        assert_eq!(found, expected.filter(|(_, a, b)| a != b).collect::<Vec<_>>());
    }
}
