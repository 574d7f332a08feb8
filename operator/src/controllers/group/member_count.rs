//! Counts the members of a group across all participating namespaces.

use std::collections::{BTreeMap, BTreeSet};

use crds::v1alpha1::{Admission, GetVpnGroup, GroupMember};
use kube::ResourceExt;
use operator_core::key_server::status::MemberCounts;
use operator_core::pods::admissions::{NamespaceAdmissions, truncate_for_status};
use operator_core::resources::group_member::pods::{MemberPod, group_members_for_pod, is_orphaned};
use operator_core::resources::group_sharing::GroupKey;

use crate::cache::member_lists::RegisteredMembersByName;
use crate::cache::sharing;
use crate::context::Context;
use crate::controllers::shared_state::CachedGroupState;
use crate::status::now;

/// Counts the members of `group`. `rows` lists the registered members; it is `None` if the key
/// servers did not respond.
pub(super) fn count_members(
    context: &Context,
    group: &GetVpnGroup,
    rows: Option<&RegisteredMembersByName>,
    group_state: &mut CachedGroupState,
) -> MemberCounts {
    let (cache, key, now) = (&context.cache, GroupKey::from_group(group), now());
    let belongs_to_group = |member: &&GroupMember| GroupKey::from_member(member) == key;
    let mut counts = MemberCounts {
        admissions: list_admissions(context, group),
        ..MemberCounts::default()
    };
    let mut identities = BTreeSet::new();
    let mut registered_pods = 0;
    for namespace in sharing::group_namespaces(cache, group) {
        let validated = context.validations.for_namespace(cache, &namespace);
        let group_members = &validated.borrow_dependent().catalog.members;
        for pod in cache.pods.in_namespace(&namespace) {
            let mut name = pod.name_any();
            let identity = crds::pod::identity(&name, &namespace).to_ascii_lowercase();
            if namespace != key.namespace {
                name = format!("{namespace}/{name}");
            }
            let listed = rows.map(|rows| rows.contains_key(&identity));
            if !group_members_for_pod(&pod, group_members)
                .iter()
                .any(belongs_to_group)
            {
                // Report a pod that has lost its GroupMember but is still registered with the key
                // servers.
                if listed == Some(true) && is_orphaned(&pod, group_members) {
                    counts.orphaned_pods.push(name);
                }
                continue;
            }
            let Some(mut view) = MemberPod::new(&pod) else {
                continue;
            };
            let report = context.reports.get(&view.pod_name(&namespace));
            view.name = name;
            identities.insert(identity);
            registered_pods += usize::from(listed == Some(true));
            let image = &context.arguments.sidecar_image;
            counts.add_pod(&view, view.is_registered(listed), report, image, &now);
        }
        counts.namespaces.insert(namespace);
    }
    if let Some(rows) = rows {
        // Add the registered members that are not pods, such as gateways and machines outside the
        // cluster. The operator learns of them only when they register.
        counts.expected += rows.len().saturating_sub(registered_pods);
        let mut by_key_server: BTreeMap<String, usize> = BTreeMap::new();
        for row in rows.values() {
            *by_key_server.entry(row.key_server.clone()).or_default() += 1;
        }
        group_state.members_by_key_server = by_key_server;
        group_state
            .pod_identities
            .retain(|identity| rows.contains_key(identity));
    }
    group_state.pod_identities.append(&mut identities);
    counts
        .by_key_server
        .clone_from(&group_state.members_by_key_server);
    counts
}

fn list_admissions(context: &Context, group: &GetVpnGroup) -> Vec<Admission> {
    let (cache, now) = (&context.cache, now());
    let recorded = group.status.iter().flat_map(|it| &it.admissions).flatten();
    let members = sharing::find_members_by_group_ref(cache, |it| it == GroupKey::from_group(group));
    let namespaces: BTreeSet<&String> = (members.iter().flat_map(|it| &it.metadata.namespace))
        .chain(recorded.clone().map(|it| &it.namespace))
        .collect();
    let mut entries = Vec::new();
    for namespace in namespaces {
        if !cache.is_namespace_synced(namespace) {
            entries.extend(
                recorded
                    .clone()
                    .filter(|it| it.namespace == *namespace)
                    .cloned(),
            );
            continue;
        }
        let validated = context.validations.for_namespace(cache, namespace);
        let admissions =
            NamespaceAdmissions::new(namespace, &validated.borrow_dependent().catalog, [group]);
        let pods = cache.pods.in_namespace(namespace);
        entries.extend(admissions.build_status(group, pods.iter().map(AsRef::as_ref), &now));
    }
    truncate_for_status(entries)
}
