//! Determines which groups have admitted a pod (ADR 21).
//!
//! A pod's annotation names its GroupMembers, but the pod's owner can write it. It counts only if
//! the group accepts such a GroupMember, or if the group's `status.admissions` shows that it did.

use std::collections::BTreeMap;

use crds::v1alpha1::{
    Admission, GetVpnGroup, GroupMember, LeavingPhase, MigrationStep, NEVER_OBSERVED,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::pods::injection::{ResourceIndex, resolve_memberships};
use crate::resources::group_member::pods::{group_members_for_pod, is_finished, runs_member};
use crate::resources::group_sharing::GroupKey;
use crate::resources::pod_selection::{PodLabels, group_member_name, injected_member_names};
use crate::workload::Identity;

/// Maximum number of entries in `status.admissions`, and of adopted pods in all entries together.
const MAX_ENTRIES: usize = 5_000;

/// The GroupMembers of one namespace, and what the groups have recorded about them.
pub struct NamespaceAdmissions<'a> {
    namespace: &'a str,
    catalog: &'a ResourceIndex<'a>,
    recorded: Vec<(&'a GetVpnGroup, &'a Admission)>,
}

/// The groups that have admitted a pod.
#[derive(Default)]
pub struct PodAdmissions<'a> {
    /// The pod's GroupMembers that their groups accept.
    pub accepted: Vec<&'a GroupMember>,
    /// The other groups, whose GroupMember has since been deleted or refused.
    pub withdrawn: Vec<(&'a GetVpnGroup, &'a Admission)>,
}

impl<'a> NamespaceAdmissions<'a> {
    /// `recorded` has the result of [`list_records`] for every group.
    pub fn new(
        namespace: &'a str,
        catalog: &'a ResourceIndex<'a>,
        recorded: impl IntoIterator<Item = (&'a GetVpnGroup, &'a Admission)>,
    ) -> Self {
        Self { namespace, catalog, recorded: Vec::from_iter(recorded) }
    }

    /// Returns the GroupMembers that select the pod or have admitted it.
    fn group_members(&self, pod: &Pod) -> Vec<&'a GroupMember> {
        let mut members = group_members_for_pod(pod, &self.catalog.members);
        for (group, admission) in self.recorded.iter().filter(|(_, it)| has_adopted(it, pod)) {
            if !members.iter().any(|it| refers_to(it, group)) {
                let member = self.catalog.members.get(&admission.group_member);
                members.extend(member.filter(|it| refers_to(it, group)));
            }
        }
        members
    }

    /// Returns the GroupMembers whose settings apply to the pod. One that no longer selects the pod
    /// applies until another GroupMember of the same group does.
    pub fn configuring_members(&self, pod: &Pod) -> Vec<&'a GroupMember> {
        let selecting =
            self.catalog.members.members_for_pod(PodLabels::from_metadata(&pod.metadata));
        let mut members = selecting.unwrap_or_default();
        for earlier in self.group_members(pod) {
            let group = GroupKey::from_member(earlier);
            if members.iter().all(|it| GroupKey::from_member(it) != group) {
                members.push(earlier);
            }
        }
        members
    }

    /// Returns whether the pod has GroupMembers, and the user has turned encryption off in all.
    pub fn stops_encrypting(&self, pod: &Identity) -> bool {
        let members = pod.group_members(&self.catalog.members);
        let has_stopped =
            |member: &&GroupMember| member.leaving() >= Some(LeavingPhase::StoppingEncryption);
        !members.is_empty() && members.iter().all(has_stopped)
    }

    pub fn for_pod(&self, pod: &Pod) -> PodAdmissions<'_> {
        if !runs_member(pod) || is_finished(pod) {
            return PodAdmissions::default();
        }
        let mut accepted = self.group_members(pod);
        let injected = injected_member_names(&pod.metadata);
        // A pod that lost both its annotations and its labels may be in any of these groups.
        let is_unidentified = accepted.is_empty() && injected.is_empty();
        let joined = resolve_memberships(pod, &accepted, self.catalog).members;
        accepted.retain(|member| {
            let group = self.catalog.find_referenced_group(member);
            group.is_some_and(|group| joined.iter().any(|it| refers_to(it, group)))
        });
        let covers = |admission: &Admission| {
            let until = admission.withdrawn_time.as_ref();
            let is_in_time = until.is_none() || pod.metadata.creation_timestamp.as_ref() <= until;
            has_adopted(admission, pod)
                || (is_in_time && (is_unidentified || injected.contains(&admission.group_member)))
        };
        let withdrawn = self
            .recorded
            .iter()
            .filter(|(group, it)| covers(it) && !accepted.iter().any(|it| refers_to(it, group)))
            .map(|(group, it)| (*group, *it))
            .collect();
        PodAdmissions { accepted, withdrawn }
    }

    fn encrypts(&self, member: &GroupMember, group: &GetVpnGroup) -> bool {
        // The rules may be applied after the GroupMember.
        let migrates = group.spec.migration.is_some()
            && (self.catalog.has_member_rule(group) || !self.catalog.has_rules(group));
        match member.migration() {
            Some(status) => status.step > MigrationStep::InboundOnly,
            // The first step depends on the record, so the record must not anticipate it.
            None => !migrates || has_encrypted(group, self.namespace),
        }
    }

    /// Returns this namespace's entries for the group's `status.admissions`.
    ///
    /// Pods at the step `InboundOnly` are left out. They encrypt nothing, so they may leave.
    pub fn build_status<'p>(
        &self,
        group: &GetVpnGroup,
        pods: impl IntoIterator<Item = &'p Pod>,
        now: &Time,
    ) -> Vec<Admission> {
        let mut entries = BTreeMap::<String, Admission>::new();
        for pod in pods {
            let PodAdmissions { accepted, withdrawn } = self.for_pod(pod);
            let injected = injected_member_names(&pod.metadata);
            let mut record = |name: String, is_adopted: bool, until: Option<&Time>| {
                let entry = entries.entry(name).or_insert_with_key(|name| Admission {
                    withdrawn_time: until.cloned(),
                    ..new_admission(self.namespace, name.clone())
                });
                entry.withdrawn_time.take_if(|_| until.is_none());
                entry.adopted_pods.extend(pod.metadata.uid.clone().filter(|_| is_adopted));
            };
            for member in accepted {
                if refers_to(member, group) && self.encrypts(member, group) {
                    let name = group_member_name(member);
                    let is_adopted = !injected.contains(&name);
                    record(name, is_adopted, None);
                }
            }
            for (other, old) in withdrawn {
                if GroupKey::from_group(other) == GroupKey::from_group(group) {
                    let until = old.withdrawn_time.as_ref().unwrap_or(now);
                    record(old.group_member.clone(), has_adopted(old, pod), Some(until));
                }
            }
        }
        entries.into_values().collect()
    }
}

/// Returns a group's `status.admissions`, or `None` if an older operator kept no record.
pub fn recorded_admissions(group: &GetVpnGroup) -> Option<&[Admission]> {
    match &group.status {
        Some(status) if status.admissions.is_some() => status.admissions.as_deref(),
        Some(status) if status.observed_generation != NEVER_OBSERVED => None,
        _ => Some(&[]),
    }
}

/// Returns the entries for `namespace` among the [`recorded_admissions`] of `group`.
pub fn list_records<'a>(
    group: &GetVpnGroup,
    recorded: Option<&[Admission]>,
    namespace: &str,
    members: impl Iterator<Item = &'a GroupMember>,
) -> Vec<Admission> {
    match recorded {
        Some(all) => {
            all.iter().filter(|entry| entry.namespace == namespace).cloned().collect::<Vec<_>>()
        }
        // An older operator had the pods of all these GroupMembers on the roster.
        None => members
            .filter(|member| refers_to(member, group))
            .map(|member| new_admission(namespace, group_member_name(member)))
            .collect(),
    }
}

/// Shortens a group's entries to what its status can hold. Withdrawn entries come first, because
/// they cannot be computed again.
pub fn truncate_for_status(mut entries: Vec<Admission>) -> Vec<Admission> {
    entries.sort_by_key(|it| it.withdrawn_time.is_none());
    entries.truncate(MAX_ENTRIES);
    let mut remaining = MAX_ENTRIES;
    for entry in &mut entries {
        entry.adopted_pods.truncate(remaining);
        remaining -= entry.adopted_pods.len();
    }
    entries
}

/// Returns whether the group has seen pods of `namespace` encrypt, or keeps no such record yet.
pub fn has_encrypted(group: &GetVpnGroup, namespace: &str) -> bool {
    let admissions = group.status.as_ref().and_then(|it| it.admissions.as_ref());
    admissions.is_none_or(|all| all.iter().any(|it| it.namespace == namespace))
}

pub(crate) fn current_step(member: &GroupMember) -> MigrationStep {
    member.migration().map(|it| it.step).unwrap_or_default()
}

fn new_admission(namespace: &str, group_member: String) -> Admission {
    Admission { namespace: namespace.to_owned(), group_member, ..Admission::default() }
}

fn refers_to(member: &GroupMember, group: &GetVpnGroup) -> bool {
    GroupKey::from_member(member) == GroupKey::from_group(group)
}

fn has_adopted(admission: &Admission, pod: &Pod) -> bool {
    let uid = pod.metadata.uid.as_ref();
    uid.is_some_and(|uid| admission.adopted_pods.contains(uid))
}
