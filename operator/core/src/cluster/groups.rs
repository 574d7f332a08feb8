//! Finds the namespaces, GroupMembers, pods and hosts of a group.

mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::admin::status::MemberRow;
use crds::link::Scope;
use crds::v1alpha1::{Admission, GetVpnGroup, GroupMember, Keying, MigrationStep};
use kube::ResourceExt;

use super::index::{Selection, View};
use crate::key_server::status::MemberCounts;
use crate::migration::pods::target_step;
use crate::objects::list_utils::join_truncated;
use crate::objects::versions::{self, ReportedVersion};
use crate::pods::admissions::{
    NamespaceAdmissions, list_records, recorded_admissions, truncate_for_status,
};
use crate::pods::injection::injecting_operator_version;
use crate::resources::deletion::{ALLOW_DELETION_ANNOTATION, is_held, is_in_effect};
use crate::resources::group_member::pods::is_orphaned;
use crate::resources::group_sharing::{self, GroupKey};
use crate::workload::{Identity, Kind, Workload};

pub use network::{default_ip_blocks, observe_announcements};
pub(super) use network::{
    describe_reliance, has_network_policies, list_known_pod_families, list_peer_networks,
    may_have_pods,
};

/// The members that the key servers list, by lowercase host name.
pub type RegisteredMembers = BTreeMap<String, MemberRow>;

/// Returns the group's own namespace, and each that it allows and that has a GroupMember for it.
pub fn list_namespaces(view: &View<'_>, key: GroupKey<'_>) -> BTreeSet<String> {
    let allowed = view.referring_namespaces(key).filter(|(_, labels)| labels.is_some());
    let names = allowed.map(|(name, _)| name).chain([key.namespace]);
    names.map(str::to_owned).collect()
}

/// Returns the group's GroupMembers, excluding those in disallowed namespaces.
pub fn list_members<'a>(view: &View<'a>, key: GroupKey<'_>) -> Vec<&'a GroupMember> {
    let namespaces = list_namespaces(view, key);
    namespaces
        .iter()
        .flat_map(|name| view.members(name))
        .map(AsRef::as_ref)
        .filter(|member| GroupKey::from_member(member) == key)
        .collect()
}

/// Returns the group's pods, including those that their GroupMember no longer selects.
pub fn list_pods<'a>(view: &View<'a>, key: GroupKey<'_>) -> Vec<&'a Identity> {
    let mut found = Vec::new();
    for namespace in list_namespaces(view, key) {
        let members = &view.settings(&namespace).catalog().members;
        let pods = view.identities(Selection::Namespace(&namespace)).into_iter();
        found.extend(
            pods.filter(|pod| pod.is_member_pod() && refers_to(&pod.group_members(members), key)),
        );
    }
    found
}

/// Returns whether a host of the group has `address`, or a pod of it that is not terminating.
pub(super) fn has_active_address(view: &View<'_>, key: GroupKey<'_>, address: IpAddr) -> bool {
    let is_in_group = |pod: &Identity| {
        let members = &view.settings(&pod.namespace).catalog().members;
        refers_to(&pod.group_members(members), key)
            && list_namespaces(view, key).contains(&pod.namespace)
    };
    let mut pods = view.identities(Selection::Address(address)).into_iter();
    pods.any(|pod| pod.is_member_pod() && pod.is_active() && is_in_group(pod))
        || list_hosts(view, key).iter().any(|host| host.addresses.contains(&address))
}

pub fn list_hosts<'a>(view: &View<'a>, key: GroupKey<'_>) -> Vec<&'a Identity> {
    view.hosts(key.namespace)
        .filter(|(member, _)| GroupKey::from_member(member) == key)
        .map(|(_, host)| &host.identity)
        .collect()
}

/// Returns the hosts that have joined, and whose addresses are within their site's networks.
pub(super) fn list_linked_hosts<'a>(
    view: &View<'a>,
    key: GroupKey<'_>,
    scope: &Scope,
) -> impl Iterator<Item = &'a Workload> {
    let is_linked = move |(member, host): &(&GroupMember, &Arc<Workload>)| {
        GroupKey::from_member(member) == key
            && host.is_running
            && host.networks.iter().all(|network| scope.is_local(network.addr()))
    };
    view.hosts(key.namespace).filter(is_linked).map(|(_, host)| &**host)
}

fn refers_to(members: &[&GroupMember], key: GroupKey<'_>) -> bool {
    members.iter().any(|member| GroupKey::from_member(member) == key)
}

/// Returns the namespaces that may join the group, or `None` if there is no restriction.
pub fn authorized_namespaces(view: &View<'_>, group: &GetVpnGroup) -> Option<BTreeSet<String>> {
    if !group_sharing::was_ever_shared_across_namespaces(group) {
        return None;
    }
    let known = view.watched_namespaces();
    group_sharing::authorized_namespaces(
        group,
        known.iter().map(|(name, labels)| (*name, &**labels)),
    )
}

pub(super) fn requests_pair_keys(view: &View<'_>, key: GroupKey<'_>) -> bool {
    let mut associations = view.settings(key.namespace).resources().associations.iter();
    associations.any(|association| {
        association.spec.group_ref.name == key.name
            && association.spec.transform.keying == Keying::Pairs
    })
}

/// Returns whether the group's key servers keep a policy that no SecurityAssociation shows.
pub(super) fn has_lost_rules(view: &View<'_>, key: GroupKey<'_>) -> bool {
    let catalog = view.settings(key.namespace).catalog();
    view.group(key)
        .is_some_and(|group| group.spec.external_key_servers.is_none() && !catalog.has_rules(group))
}

/// Names the pods whose getvpn version is too old for `between: Members` rules.
pub fn describe_outdated_pods(view: &View<'_>, key: GroupKey<'_>) -> Option<String> {
    let version = |pod: &Identity| {
        let reported = view.report(&pod.uid).map(|report| report.version.clone());
        let injected =
            || injecting_operator_version(pod.pod_labels()).filter(|_| pod.kind == Kind::Sidecar);
        Some((format!("{}/{}", pod.namespace, pod.name), reported.or_else(injected)?))
    };
    let running =
        list_pods(view, key).into_iter().filter(|pod| !pod.is_finished && !pod.is_terminating);
    let versions: Vec<_> = running.filter_map(version).collect();
    versions::describe_members_too_old_for_rule(
        versions.iter().map(|(name, version)| ReportedVersion { name, version }),
    )
}

/// Counts the members of `group`, and returns the identities of its pods. `registered` is `None` if
/// the key servers did not respond.
pub fn count_members(
    view: &View<'_>,
    group: &GetVpnGroup,
    registered: Option<&RegisteredMembers>,
) -> (MemberCounts, BTreeSet<String>) {
    let key = GroupKey::from_group(group);
    let now = view.now.time();
    let mut counts =
        MemberCounts { admissions: list_admissions(view, group), ..MemberCounts::default() };
    let mut identities = BTreeSet::new();
    let mut registered_pods = 0;
    for namespace in list_namespaces(view, key) {
        let members = &view.settings(&namespace).catalog().members;
        for workload in view.pods(Selection::Namespace(&namespace)) {
            let Some(pod) = workload.member_pod() else {
                continue;
            };
            let identity = crds::pod::identity(&workload.name, &namespace).to_ascii_lowercase();
            let listed = registered.map(|rows| rows.contains_key(&identity));
            let name = if namespace == key.namespace {
                workload.name.clone()
            } else {
                format!("{namespace}/{}", workload.name)
            };
            if !refers_to(&workload.group_members(members), key) {
                // Report a pod that has lost its GroupMember but is still registered.
                if listed == Some(true) && is_orphaned(pod, members) {
                    counts.orphaned_pods.push(name);
                }
            } else if workload.counts_as_member() {
                identities.insert(identity);
                registered_pods += usize::from(listed == Some(true));
                let report = view.report(&workload.uid).cloned();
                counts.add_pod(
                    name,
                    workload,
                    workload.member.is_registered(listed),
                    report,
                    &view.options().sidecar_image,
                    &now,
                );
            }
        }
        counts.namespaces.insert(namespace);
    }
    // Add the registered members that are not pods, such as gateways and machines outside the
    // cluster. The operator learns of them only when they register.
    counts.expected += registered.map_or(0, |rows| rows.len().saturating_sub(registered_pods));
    (counts, identities)
}

/// Returns the next `status.admissions` of `group`, which has its whole status.
pub fn list_admissions(view: &View<'_>, group: &GetVpnGroup) -> Vec<Admission> {
    let recorded = recorded_admissions(group);
    let referring = view.referring_namespaces(GroupKey::from_group(group)).map(|(name, _)| name);
    let earlier = recorded.into_iter().flatten().map(|entry| entry.namespace.as_str());
    let mut entries = Vec::new();
    for namespace in earlier.chain(referring.collect::<Vec<_>>()).collect::<BTreeSet<_>>() {
        let catalog = view.settings(namespace).catalog();
        let records = list_records(group, recorded, namespace, catalog.members.all());
        if !view.is_listed(namespace) {
            entries.extend(records);
            continue;
        }
        let admissions = NamespaceAdmissions::new(
            namespace,
            catalog,
            records.iter().map(|entry| (group, entry)),
        );
        let pods = view.pods(Selection::Namespace(namespace));
        entries.extend(admissions.build_status(
            group,
            pods.iter().filter_map(|pod| pod.member_pod()),
            &view.now.time(),
        ));
    }
    truncate_for_status(entries)
}

/// Returns why `group` keeps running, if it is deleted and does. It has its whole status.
pub fn describe_waiting_deletion(view: &View<'_>, group: &GetVpnGroup) -> Option<String> {
    let key = GroupKey::from_group(group);
    group.metadata.deletion_timestamp.as_ref()?;
    if !is_in_effect(&group.metadata) || !view.is_listed(key.namespace) {
        return None;
    }
    let admitted = list_admissions(view, group).into_iter();
    let admitted = admitted.map(|entry| format!("`{}/{}`", entry.namespace, entry.group_member));
    let is_joining = |member: &GroupMember| {
        let namespace = member.namespace().unwrap_or_default();
        let pods = view.pods(Selection::GroupMember(&namespace, &member.name_any()));
        target_step(group, member) > MigrationStep::InboundOnly
            && !view.is_released(&namespace)
            && pods.iter().any(|pod| pod.is_member_pod() && !pod.is_finished)
    };
    // Pods at the step `InboundOnly` have no admission, but may be about to encrypt.
    let migrating = list_members(view, key)
        .into_iter()
        .filter(|member| is_held(member) || is_joining(member))
        .map(|member| {
            format!("`{}/{}`", member.namespace().unwrap_or_default(), member.name_any())
        });
    if let Some(names) = join_truncated(admitted.chain(migrating).collect::<BTreeSet<_>>()) {
        return Some(format!(
            "the pods of these GroupMembers use the group: {names}; run `kubectl getvpn unprotect`, delete the pods, or annotate the group `{ALLOW_DELETION_ANNOTATION}=true` to cut them off"
        ));
    }
    let mut groups = view.settings(key.namespace).resources().groups.iter();
    let guest = groups.find(|guest| {
        let from = guest.spec.key_servers_from.as_ref();
        from.is_some_and(|from| from.group_ref.name == key.name)
            && view.has_admissions(GroupKey::from_group(guest))
    })?;
    Some(format!("the pods of group `{}` use its key servers", guest.name_any()))
}
