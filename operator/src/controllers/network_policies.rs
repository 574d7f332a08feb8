//! Lets encrypted packets through the NetworkPolicies of protected namespaces. Each of the user's
//! policies gets a companion with the name prefix `getvpn-`.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::v1alpha1::{GroupMember, NetworkPolicyMode, PodSelector};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::DeleteParams;
use kube::{Api, ResourceExt};
use operator_core::objects::labels;
use operator_core::pods::namespace_protection::{
    build_vpn_traffic_policy_with_owner_ref, is_created_by_namespace_protection,
};
use operator_core::pods::network_policies::{OperatorPods, VpnTrafficPolicyOptions};
use operator_core::resources::group_member::pods::{is_finished, runs_member};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::pod_selection::is_gateway;

use super::DEBOUNCE_INTERVAL;
use super::protection::log_errors_and_choose_delay;
use crate::context::Context;
use crate::error::{Error, KubeResultExt as _};
use crate::k8s::apply::Applier;
use crate::k8s::kube_requests::{self, StaticResource};
use crate::k8s::watch_store::{build_change_filter, wait_for_change};

pub(super) async fn reconcile_companions(context: Context, applier: Applier) {
    fn version(object: &impl StaticResource) -> (Option<String>, Option<i64>) {
        (object.uid(), object.meta().generation)
    }
    let cache = &context.cache;
    let (mut members, mut has_member_changed) = (
        cache.members.subscribe(),
        build_change_filter(|it| (version(it), operator_core::resources::host::networks(it))),
    );
    let (mut groups, mut has_group_changed) =
        (cache.groups.subscribe(), build_change_filter(version));
    let (mut associations, mut has_association_changed) =
        (cache.associations.subscribe(), build_change_filter(version));
    loop {
        let (mut policies, mut errors) = (cache.network_policies.subscribe(), Vec::new());
        let all = cache.network_policies.all();
        for policies in all.chunk_by(|a, b| a.metadata.namespace == b.metadata.namespace) {
            errors.extend(reconcile_namespace(&context, &applier, policies).await);
        }
        tokio::select! {
            () = wait_for_change(&mut members, &mut has_member_changed) => {}
            () = wait_for_change(&mut groups, &mut has_group_changed) => {}
            () = wait_for_change(&mut associations, &mut has_association_changed) => {}
            () = wait_for_change(&mut policies, |_| true) => {}
            () = tokio::time::sleep(log_errors_and_choose_delay(&errors)) => {}
        }
        tokio::time::sleep(DEBOUNCE_INTERVAL).await;
    }
}

/// Creates and deletes the companions of `policies`, which are all those of one namespace.
async fn reconcile_namespace(
    context: &Context,
    applier: &Applier,
    policies: &[Arc<NetworkPolicy>],
) -> Vec<Error> {
    let (cache, mut errors) = (&context.cache, Vec::new());
    let namespace = policies
        .first()
        .and_then(|it| it.namespace())
        .unwrap_or_default();
    let members = cache.members.in_namespace(&namespace);
    let members = Vec::from_iter(
        members
            .iter()
            .map(AsRef::as_ref)
            .filter(|it| !is_gateway(it)),
    );
    let protecting = members
        .iter()
        .find(|it| is_created_by_namespace_protection(&it.metadata));
    let mut desired = BTreeSet::new();
    match protecting {
        // The network cannot see inside ESP, so allow it only where members enforce the policies.
        Some(member) if is_enforcing(member) => {
            // Without its group, the member's peers are unknown. The companions stay as they are.
            let Some(options) = build_options(context, member, &members) else {
                return errors;
            };
            let companions = policies
                .iter()
                .filter_map(|it| build_vpn_traffic_policy_with_owner_ref(it, &options));
            for companion in companions {
                let existing = cache
                    .network_policies
                    .get(&namespace, &companion.name_any());
                match applier
                    .apply_if_changed(&companion, existing.as_ref().map(|it| &it.metadata))
                    .await
                {
                    // Leave a user's NetworkPolicy with the same name untouched.
                    Ok(_) | Err(Error::NameConflict(_)) => {}
                    Err(error) => errors.push(error),
                }
                desired.insert(companion.name_any());
            }
        }
        Some(_) => {}
        // A pod keeps encrypting and enforcing after its GroupMember is deleted.
        None if (cache.pods.in_namespace(&namespace).iter())
            .any(|it| runs_member(it) && !is_finished(it)) =>
        {
            return errors;
        }
        None => {}
    }
    for policy in policies.iter().filter(|it| {
        is_created_by_namespace_protection(&it.metadata)
            && labels::contains_all(it.labels(), &labels::for_operator())
            && !desired.contains(&it.name_any())
    }) {
        let (api, name) = (
            Api::<NetworkPolicy>::namespaced(context.client.clone(), &namespace),
            policy.name_any(),
        );
        let deleted =
            kube_requests::delete(&api, &name, policy.uid(), DeleteParams::default()).await;
        errors.extend(
            deleted
                .api_context(|| format!("delete NetworkPolicy {namespace}/{name}"))
                .err(),
        );
    }
    errors
}

fn is_enforcing(member: &GroupMember) -> bool {
    member.spec.network_policies == NetworkPolicyMode::Enforce
}

fn build_options(
    context: &Context,
    protecting: &GroupMember,
    members: &[&GroupMember],
) -> Option<VpnTrafficPolicyOptions> {
    let cache = &context.cache;
    let validated =
        (context.validations).for_namespace(cache, protecting.metadata.namespace.as_ref()?);
    let catalog = &validated.borrow_dependent().catalog;
    catalog.find_referenced_group(protecting)?;
    let accepted = members
        .iter()
        .copied()
        .filter(|it| catalog.find_referenced_group(it).is_some());
    let accepted = Vec::from_iter(accepted);
    let homes = BTreeSet::from_iter(
        accepted
            .iter()
            .map(|it| GroupKey::from_member(it).namespace),
    );
    let groups = Vec::from_iter(homes.iter().flat_map(|it| cache.groups.in_namespace(it)));
    let associations = Vec::from_iter(
        homes
            .iter()
            .flat_map(|it| cache.associations.in_namespace(it)),
    );
    let operator = OperatorPods {
        namespace: &context.arguments.namespace,
        port: context.arguments.enrolment_listen.port(),
    };
    let mut options = VpnTrafficPolicyOptions::new(
        operator,
        &accepted,
        &Vec::from_iter(groups.iter().map(AsRef::as_ref)),
        &Vec::from_iter(associations.iter().map(AsRef::as_ref)),
    );
    let hosts = Vec::from_iter(homes.iter().flat_map(|it| cache.members.in_namespace(it)));
    options.add_hosts(&accepted, hosts.iter().map(AsRef::as_ref));
    // A pod enforces the policies if any of its GroupMembers says so.
    if !(protecting.spec.pod_selector.as_ref()).is_some_and(PodSelector::is_empty) {
        let ignoring = members.iter().filter(|it| !is_enforcing(it));
        options.excluded_members = ignoring.map(|it| it.name_any()).collect();
    }
    Some(options)
}
