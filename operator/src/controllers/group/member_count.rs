//! Counts the members of a group across all participating namespaces.

use std::collections::{BTreeMap, BTreeSet};

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use kube::ResourceExt;
use operator_core::group_member::pods::{MemberPod, concerned, is_left_behind};
use operator_core::key_server::status::Members;
use operator_core::sharing::GroupKey;

use crate::context::Context;
use crate::controllers::shared_state::Memory;
use crate::member_lists::Rows;
use crate::sharing;
use crate::status::now;

/// Counts the members of `group`. `rows` is the key servers' member list, or `None` if they did not
/// respond.
pub(super) fn count(
    context: &Context,
    group: &GetVpnGroup,
    rows: Option<&Rows>,
    memory: &mut Memory,
) -> Members {
    let (stores, key, now) = (&context.stores, GroupKey::of(group), now());
    let of_group = |member: &&GroupMember| GroupKey::of_member(member) == key;
    let mut counted = Members::default();
    let mut identities = BTreeSet::new();
    let mut in_pods = 0;
    for namespace in sharing::namespaces(stores, group) {
        let judged = context.judgements.within(stores, &namespace);
        let all = &judged.borrow_dependent().catalog.members;
        for pod in stores.pods.within(&namespace) {
            let mut name = pod.name_any();
            let identity = crds::pod::identity(&name, &namespace).to_ascii_lowercase();
            if namespace != key.namespace {
                name = format!("{namespace}/{name}");
            }
            let listed = rows.map(|rows| rows.contains_key(&identity));
            if !concerned(&pod, all).iter().any(of_group) {
                // No GroupMember of this group selects the pod, but it is still a member if the key
                // servers list it.
                if listed == Some(true) && is_left_behind(&pod, all) {
                    counted.left_behind.push(name);
                }
                continue;
            }
            let Some(mut view) = MemberPod::new(&pod) else {
                continue;
            };
            let report = context.reports.of_pod(&namespace, &view);
            view.name = name;
            identities.insert(identity);
            in_pods += usize::from(listed == Some(true));
            let image = &context.arguments.sidecar_image;
            counted.count(&view, view.is_registered(listed), report, image, &now);
        }
        counted.namespaces.insert(namespace);
    }
    if let Some(rows) = rows {
        // Gateways and machines outside of the cluster are known only once they are registered.
        counted.expected += rows.len().saturating_sub(in_pods);
        let mut by_key_server: BTreeMap<String, usize> = BTreeMap::new();
        for row in rows.values() {
            *by_key_server.entry(row.key_server.clone()).or_default() += 1;
        }
        memory.by_key_server = by_key_server;
        memory.pods.retain(|identity| rows.contains_key(identity));
    }
    memory.pods.append(&mut identities);
    counted.by_key_server.clone_from(&memory.by_key_server);
    counted
}
