//! Secondary indexes over the objects in a store, like the indexers of client-go.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use kube::ResourceExt;

use crate::k8s::kube_requests::StaticResource;

/// A property by which objects are looked up.
#[derive(Debug, PartialEq, Eq, Hash)]
pub enum IndexKey {
    Namespace(String),
    Node(String),
    Address(IpAddr),
}

/// A function that computes an object's index keys. The namespace key is added automatically.
pub(crate) type IndexFn<K> = fn(&K) -> Vec<IndexKey>;

/// The namespace and name of an object.
type NamespacedName = (Option<String>, String);

pub(super) struct Index<K> {
    keys: IndexFn<K>,
    objects: HashMap<IndexKey, BTreeMap<NamespacedName, Arc<K>>>,
}

impl<K: StaticResource> Index<K> {
    pub(super) fn new(keys: IndexFn<K>) -> Self {
        Self {
            keys,
            objects: HashMap::new(),
        }
    }

    /// Returns the objects that are indexed under `key`, sorted by namespace and name.
    pub(super) fn get(&self, key: &IndexKey) -> Vec<Arc<K>> {
        let found = self.objects.get(key).into_iter();
        found.flat_map(BTreeMap::values).cloned().collect()
    }

    /// Removes the objects in `old`, and adds those in `new`.
    pub(super) fn replace(&mut self, old: &[Arc<K>], new: &[Arc<K>]) {
        let keys = |object: &K| {
            (self.keys)(object)
                .into_iter()
                .chain(object.namespace().map(IndexKey::Namespace))
        };
        let name = |object: &K| (object.namespace(), object.name_any());
        for object in old {
            for key in keys(object) {
                if let Some(objects) = self.objects.get_mut(&key) {
                    objects.remove(&name(object));
                    if objects.is_empty() {
                        self.objects.remove(&key);
                    }
                }
            }
        }
        for object in new {
            for key in keys(object) {
                let objects = self.objects.entry(key).or_default();
                objects.insert(name(object), object.clone());
            }
        }
    }
}
