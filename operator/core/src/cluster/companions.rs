//! Lets encrypted packets through the NetworkPolicies of protected namespaces. Each of the user's
//! policies gets a companion with the name prefix `getvpn-`.

use std::collections::BTreeSet;

use crds::v1alpha1::{GroupMember, PodSelector};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::ResourceExt;

use super::index::{Selection, View};
use crate::objects::labels;
use crate::pods::namespace_protection::{
    build_vpn_traffic_policy_with_owner_ref, is_created_by_namespace_protection,
};
use crate::pods::network_policies::{
    OperatorPods, VpnTrafficPolicyOptions, filters_encrypted_flows,
};
use crate::resources::group_sharing::GroupKey;
use crate::resources::pod_selection::is_gateway;

#[derive(Debug, Default)]
pub struct CompanionPlan {
    /// Each companion, with the metadata of the existing policy of that name.
    pub desired: Vec<(NetworkPolicy, Option<ObjectMeta>)>,
    pub obsolete: Vec<ObjectMeta>,
}

pub fn plan_companions(
    view: &View<'_>,
    namespace: &str,
    operator: OperatorPods<'_>,
) -> CompanionPlan {
    let policies = view.network_policies(namespace);
    let mut plan = CompanionPlan::default();
    if policies.is_empty() {
        return plan;
    }
    let members = view.settings(namespace).catalog().members.all();
    let members: Vec<_> = members.filter(|member| !is_gateway(member)).collect();
    let has_member_pods = || {
        let mut pods = view.identities(Selection::Namespace(namespace)).into_iter();
        pods.any(|pod| pod.is_member_pod() && !pod.is_finished)
    };
    match members.iter().find(|member| is_created_by_namespace_protection(&member.metadata)) {
        // The network cannot see inside ESP, so allow it only where members enforce the policies.
        Some(member) if is_enforcing(view, member) => {
            // Without its group, the member's peers are unknown. The companions stay as they are.
            let Some(options) = build_options(view, operator, member, &members) else {
                return plan;
            };
            for companion in policies
                .iter()
                .filter_map(|policy| build_vpn_traffic_policy_with_owner_ref(policy, &options))
            {
                let existing =
                    policies.iter().find(|policy| policy.metadata.name == companion.metadata.name);
                plan.desired.push((companion, existing.map(|policy| policy.metadata.clone())));
            }
        }
        // A pod keeps encrypting and enforcing after its GroupMember is deleted.
        None if has_member_pods() => return plan,
        Some(_) | None => {}
    }
    let desired: BTreeSet<_> =
        plan.desired.iter().map(|(policy, _)| &policy.metadata.name).collect();
    let obsolete = policies.iter().filter(|policy| {
        is_created_by_namespace_protection(&policy.metadata)
            && labels::contains_all(policy.labels(), &labels::for_operator())
            && !desired.contains(&policy.metadata.name)
    });
    plan.obsolete = obsolete.map(|policy| policy.metadata.clone()).collect();
    plan
}

fn is_enforcing(view: &View<'_>, member: &GroupMember) -> bool {
    filters_encrypted_flows(member, view.group(GroupKey::from_member(member)))
}

fn build_options(
    view: &View<'_>,
    operator: OperatorPods<'_>,
    protecting: &GroupMember,
    members: &[&GroupMember],
) -> Option<VpnTrafficPolicyOptions> {
    let catalog = view.settings(protecting.metadata.namespace.as_ref()?).catalog();
    catalog.find_referenced_group(protecting)?;
    let accepted: Vec<_> = members
        .iter()
        .copied()
        .filter(|member| catalog.find_referenced_group(member).is_some())
        .collect();
    let homes: BTreeSet<_> =
        accepted.iter().map(|member| GroupKey::from_member(member).namespace).collect();
    let homes = || homes.iter().map(|name| view.settings(name).resources());
    let mut options = VpnTrafficPolicyOptions::new(
        operator,
        &accepted,
        &homes().flat_map(|home| &home.groups).map(AsRef::as_ref).collect::<Vec<_>>(),
        &homes().flat_map(|home| &home.associations).map(AsRef::as_ref).collect::<Vec<_>>(),
    );
    options.add_hosts(&accepted, homes().flat_map(|home| &home.members).map(AsRef::as_ref));
    // A pod enforces the policies if any of its GroupMembers says so.
    if !protecting.spec.pod_selector.as_ref().is_some_and(PodSelector::is_empty) {
        let ignoring = members.iter().filter(|member| !is_enforcing(view, member));
        options.excluded_members = ignoring.map(|it| it.name_any()).collect();
    }
    Some(options)
}
