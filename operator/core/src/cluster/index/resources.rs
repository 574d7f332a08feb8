//! Stores groups, SecurityAssociations and GroupMembers, and gathers those of each namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use crds::v1alpha1::{Admission, GetVpnGroup, GroupMember, LinkStatus, SecurityAssociation};
use kube::Resource;

use super::reads::Key;
use super::settings::NamespaceResources;
use super::{Index, normalize, replace};
use crate::link::{self, validation::list_required};
use crate::objects::labels::{Labels, NAMESPACE_NAME_LABEL};
use crate::pods::admissions::{list_records, recorded_admissions};
use crate::resources::deletion::is_in_effect;
use crate::resources::group_sharing::{GroupKey, allows_namespace};
use crate::workload::Workload;

pub(super) struct StoredGroup {
    pub(super) settings: Arc<GetVpnGroup>,
    /// See [`recorded_admissions`].
    pub(super) admissions: Option<Vec<Admission>>,
    /// Whether the status has the field. A group that was applied again has lost it.
    pub(super) has_record: bool,
    /// The whole `status.links`, parts of which change too often for `settings`.
    pub(super) links: Vec<LinkStatus>,
}

pub(super) struct StoredMember {
    pub(super) object: Arc<GroupMember>,
    pub(super) settings: Arc<GroupMember>,
}

/// The namespaces with a GroupMember for one group. Those that it allows have their labels.
pub(super) type Participants = BTreeMap<String, Option<Arc<Labels>>>;

/// Returns `old` if it is equal to `new`.
fn reuse<T: PartialEq>(old: Option<&Arc<T>>, new: T) -> Arc<T> {
    old.filter(|old| ***old == new).cloned().unwrap_or_else(|| Arc::new(new))
}

fn list_applying<'a, K: Resource + 'a>(objects: impl Iterator<Item = &'a Arc<K>>) -> Vec<Arc<K>> {
    objects.filter(|object| is_in_effect(object.meta())).cloned().collect::<Vec<_>>()
}

impl Index {
    pub(super) fn set_group(&mut self, namespace: &str, name: &str, mut new: Option<GetVpnGroup>) {
        if let Some(group) = &mut new {
            let required = list_required(group, &self.options.namespace);
            if let Some(status) =
                group.status.as_mut().filter(|status| status.observed_generation < 0)
            {
                status.links = required;
            }
        }
        let groups = &mut self.namespace_mut(namespace).groups;
        let old = groups.remove(name);
        let new = new.map(|group| StoredGroup {
            has_record: group.status.as_ref().is_some_and(|status| status.admissions.is_some()),
            admissions: recorded_admissions(&group).map(<[_]>::to_vec),
            links: link::list(&group).to_vec(),
            settings: reuse(old.as_ref().map(|old| &old.settings), normalize::group(group)),
        });
        let has_same_links =
            old.as_ref().map(|old| &old.links) == new.as_ref().map(|new| &new.links);
        let is_same = old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| {
            Arc::ptr_eq(&old.settings, &new.settings)
                && old.admissions == new.admissions
                && old.has_record == new.has_record
        });
        groups.extend(new.map(|group| (name.to_owned(), group)));
        if !has_same_links {
            self.counters.record_change(Key::Links(namespace, name));
        }
        if !is_same {
            self.counters.record_change(Key::Admissions(namespace, name));
            self.refresh_all_resources();
        }
    }

    pub(super) fn set_association(
        &mut self,
        namespace: &str,
        name: &str,
        new: Option<SecurityAssociation>,
    ) {
        let associations = &mut self.namespace_mut(namespace).associations;
        if replace(associations, name, new.map(normalize::association)).is_some() {
            self.refresh_all_resources();
        }
    }

    pub(super) fn set_member(&mut self, namespace: &str, name: &str, new: Option<GroupMember>) {
        let new = new.map(normalize::member);
        let members = &mut self.namespace_mut(namespace).members;
        if members.get(name).map(|old| &*old.object) == new.as_ref() {
            return;
        }
        let old = members.remove(name);
        let host =
            new.as_ref().filter(|member| member.spec.host.is_some()).map(Workload::from_host);
        members.extend(new.map(|member| {
            let settings = normalize::member_settings(member.clone());
            let stored = StoredMember {
                settings: reuse(old.as_ref().map(|old| &old.settings), settings),
                object: Arc::new(member),
            };
            (name.to_owned(), stored)
        }));
        self.counters.record_change(Key::Members(namespace));

        let key = (namespace.to_owned(), name.to_owned());
        if self.hosts.get(&key).map(AsRef::as_ref) != host.as_ref() {
            self.hosts.remove(&key);
            self.hosts.extend(host.map(|host| (key, Arc::new(host))));
            self.counters.record_change(Key::AllHosts);
        }
        self.refresh_resources(namespace);
    }

    pub(super) fn refresh_all_resources(&mut self) {
        let groups = self.namespaces.values().flat_map(|objects| objects.groups.values());
        let recorded = groups.flat_map(|group| &group.admissions).flatten();
        let names = self.namespaces.keys().chain(recorded.map(|entry| &entry.namespace));
        for name in names.cloned().collect::<BTreeSet<_>>() {
            self.refresh_resources(&name);
            self.remove_if_empty(&name);
        }
    }

    pub(super) fn refresh_resources(&mut self, name: &str) {
        let objects = self.namespaces.get(name);
        let groups = objects.iter().flat_map(|objects| objects.groups.values());
        let members = objects.iter().flat_map(|objects| objects.members.values());
        let local = NamespaceResources {
            groups: list_applying(groups.map(|group| &group.settings)),
            associations: list_applying(
                objects.iter().flat_map(|objects| objects.associations.values()),
            ),
            members: list_applying(members.map(|member| &member.settings)),
            ..NamespaceResources::default()
        };
        let resources = self.add_other_namespaces(name, local);
        self.refresh_participation(name);
        let empty = NamespaceResources::default();
        let old = self.namespaces.get(name).map_or(&empty, |objects| &objects.resources);
        if !old.is_same(&resources) {
            let objects = self.namespace_mut(name);
            objects.resources = resources;
            objects.validated = OnceLock::new();
            self.counters.record_change(Key::Settings(name));
        }
    }

    /// Adds to the resources of namespace `name` what other namespaces have for it.
    pub fn add_other_namespaces(
        &self,
        name: &str,
        mut resources: NamespaceResources,
    ) -> NamespaceResources {
        let members = || resources.members.iter().map(AsRef::as_ref);
        let labels = self.labels_of(name);
        for key in members().map(GroupKey::from_member).collect::<BTreeSet<_>>() {
            if let Some(group) = self.find_group(key)
                && key.namespace != name
                && self.is_listed(key.namespace)
                && is_in_effect(&group.metadata)
                && allows_namespace(group, name, &labels)
            {
                let home = self.namespaces.get(key.namespace).into_iter();
                let associations = home
                    .flat_map(|objects| objects.associations.values())
                    .filter(|association| GroupKey::from_association(association) == key);
                resources.shared_associations.extend(list_applying(associations));
                resources.shared_groups.push(Arc::clone(group));
            }
        }
        for group in self.namespaces.values().flat_map(|objects| objects.groups.values()) {
            let records =
                list_records(&group.settings, group.admissions.as_deref(), name, members());
            let with_group = |entry| (Arc::clone(&group.settings), entry);
            resources.admissions.extend(records.into_iter().map(with_group));
        }
        resources
    }

    fn refresh_participation(&mut self, name: &str) {
        let labels = self.labels_of(name);
        let objects = self.namespaces.get(name).into_iter();
        let members = objects.flat_map(|objects| objects.members.values());
        let referenced: BTreeSet<_> =
            members.map(|member| GroupKey::from_member(&member.settings)).collect();
        let mut new: BTreeMap<_, _> = referenced
            .into_iter()
            .map(|key| {
                let is_allowed = self
                    .find_group(key)
                    .is_some_and(|group| allows_namespace(group, name, &labels));
                (
                    (key.namespace.to_owned(), key.name.to_owned()),
                    is_allowed.then(|| Arc::clone(&labels)),
                )
            })
            .collect();
        for group in new.keys() {
            self.participants.entry(group.clone()).or_default();
        }
        self.participants.retain(|group, participants| {
            let new = new.remove(group);
            if participants.get(name) != new.as_ref() {
                participants.remove(name);
                participants.extend(new.map(|labels| (name.to_owned(), labels)));
                self.counters.record_change(Key::Participants(&group.0, &group.1));
            }
            !participants.is_empty()
        });
    }

    fn find_group(&self, key: GroupKey<'_>) -> Option<&Arc<GetVpnGroup>> {
        Some(&self.namespaces.get(key.namespace)?.groups.get(key.name)?.settings)
    }

    /// Returns only `kubernetes.io/metadata.name` if the Namespace object is unknown.
    pub(super) fn labels_of(&self, namespace: &str) -> Arc<Labels> {
        let only_name =
            || Arc::new([(NAMESPACE_NAME_LABEL.to_owned(), namespace.to_owned())].into());
        self.namespace_labels.get(namespace).cloned().unwrap_or_else(only_name)
    }
}
