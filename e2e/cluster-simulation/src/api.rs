//! The API server: its objects, and the log of changes that watches follow.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use operator_core::cluster::{Object, ObjectKind};
use serde_json::{Value, json};

use crate::manifests::{GROUP, GROUP_MEMBER, SYSTEM, parse};

pub(crate) type Key = (ObjectKind, String, String);

pub(crate) struct Api {
    pub(crate) objects: BTreeMap<Key, Object>,
    /// A deletion has no object.
    pub(crate) log: Vec<(Key, Option<Object>)>,
    pub(crate) down_until: Instant,
    /// The operator's record of the namespaces that have left.
    pub(crate) unprotected: BTreeSet<String>,
}

impl Api {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            objects: BTreeMap::new(),
            log: Vec::new(),
            down_until: now,
            unprotected: BTreeSet::new(),
        }
    }

    pub(crate) fn put(&mut self, mut object: Object) {
        let version = Some(self.log.len().to_string());
        match &mut object {
            Object::Pod(pod) => pod.metadata.resource_version = version,
            Object::Member(member) => member.metadata.resource_version = version,
            Object::Group(group) => group.metadata.resource_version = version,
            _ => {}
        }
        self.log.push((object.key(), Some(object.clone())));
        self.objects.insert(object.key(), object);
    }

    pub(crate) fn delete(&mut self, kind: ObjectKind, namespace: &str, name: &str) {
        let key = (kind, namespace.to_owned(), name.to_owned());
        if self.objects.remove(&key).is_some() {
            self.log.push((key, None));
        }
    }

    pub(crate) fn get(&self, kind: ObjectKind, namespace: &str, name: &str) -> Option<&Object> {
        self.objects.get(&(kind, namespace.to_owned(), name.to_owned()))
    }

    pub(crate) fn pod(&self, namespace: &str, name: &str) -> Option<&Pod> {
        match self.get(ObjectKind::Pod, namespace, name)? {
            Object::Pod(pod) => Some(pod),
            _ => None,
        }
    }

    pub(crate) fn pods(&self, namespace: &str) -> impl Iterator<Item = &Pod> {
        self.objects.iter().filter_map(move |((_, other, _), object)| match object {
            Object::Pod(pod) if other == namespace => Some(&**pod),
            _ => None,
        })
    }

    pub(crate) fn group_member(&self, namespace: &str) -> Option<&GroupMember> {
        match self.get(ObjectKind::Member, namespace, GROUP_MEMBER)? {
            Object::Member(member) => Some(member),
            _ => None,
        }
    }

    /// Deletes a GroupMember, unless it has a finalizer.
    pub(crate) fn delete_group_member(&mut self, namespace: &str, now: Time) {
        match self.group_member(namespace).cloned() {
            Some(mut member) if member.metadata.finalizers.is_some() => {
                member.metadata.deletion_timestamp.get_or_insert(now);
                member.metadata.generation = member.metadata.generation.map(|old| old + 1);
                self.put(Object::Member(Box::new(member)));
            }
            _ => self.delete(ObjectKind::Member, namespace, GROUP_MEMBER),
        }
    }

    pub(crate) fn group(&self) -> Option<&GetVpnGroup> {
        match self.get(ObjectKind::Group, SYSTEM, GROUP)? {
            Object::Group(group) => Some(group),
            _ => None,
        }
    }

    pub(crate) fn update_pod(
        &mut self,
        namespace: &str,
        name: &str,
        change: impl FnOnce(&mut Pod),
    ) {
        if let Some(mut pod) = self.pod(namespace, name).cloned() {
            change(&mut pod);
            if self.pod(namespace, name) != Some(&pod) {
                self.put(Object::Pod(Box::new(pod)));
            }
        }
    }

    /// Applies a merge patch, unless it names an outdated `resourceVersion`.
    pub(crate) fn patch_pod(&mut self, namespace: &str, name: &str, patch: &Value) {
        self.update_pod(namespace, name, |pod| {
            let expected = patch["metadata"]["resourceVersion"].as_str();
            if expected.is_none() || expected == pod.metadata.resource_version.as_deref() {
                let mut object = json!(pod);
                json_patch::merge(&mut object, patch);
                *pod = parse(object);
            }
        });
    }
}
