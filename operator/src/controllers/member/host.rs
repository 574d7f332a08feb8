//! Reconciles the GroupMember of a gateway or VM. The group's controller evicts a removed host.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::node_member::PodName;
use crds::v1alpha1::{GroupMember, GroupMemberStatus};
use ipnet::IpNet;
use kube::ResourceExt;
use kube::runtime::controller::Action;
use operator_core::feed::PodState;
use operator_core::objects::conditions::{CONDITION_SECURITY_REDUCED, ConditionUpdate};
use operator_core::pods::node_context::pod_location_for_node;
use operator_core::pods::services::cluster_ips_of_service;
use operator_core::resources::group::Rejection;
use operator_core::resources::group_member::pods::pod_ip_addresses;
use operator_core::resources::group_member::policy_coverage::{
    PodAddresses, build_unencrypted_traffic_condition,
};
use operator_core::resources::group_member::status::{
    CONDITION_INJECTION_ALLOWED, CONDITION_POLICY_IN_SYNC, CONDITION_VERSION_CURRENT,
    MemberStatusInputs, compute_status_with_conditions,
};
use operator_core::resources::group_sharing::{GroupKey, is_cross_namespace};
use operator_core::resources::host::{self, HostObservation};
use runtime::{clock, lock};

use super::migration::AcceptedMember;
use crate::backoff::with_jitter;
use crate::cache::sharing;
use crate::context::Context;
use crate::controllers::shared_state::ControllerState;
use crate::error::Error;
use crate::host_records;
use crate::status::{migration_requeue_delay, now};

/// Interval for noticing that a host has become silent, which causes no event.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// The conditions that say nothing about a host.
const POD_CONDITIONS: [&str; 3] = [
    CONDITION_INJECTION_ALLOWED,
    CONDITION_POLICY_IN_SYNC,
    CONDITION_VERSION_CURRENT,
];

pub(super) async fn reconcile(
    member: &GroupMember,
    state: &ControllerState,
) -> Result<Action, Error> {
    let (context, key) = (&state.context, GroupKey::from_member(member));
    let group = sharing::find_group(&context.cache, key).filter(|_| !is_cross_namespace(member));
    let Some(name) = host::current_name(member) else {
        // The host's certificates end with the CA of its group.
        let is_group_gone = group.is_none_or(|it| it.metadata.deletion_timestamp.is_some());
        if (is_group_gone && context.cache.is_namespace_synced(key.namespace))
            || host::status(member).is_none()
        {
            host_records::forget_retired(context, member).await?;
        }
        return Ok(Action::requeue(POLL_INTERVAL));
    };
    let validated = context
        .validations
        .for_namespace(&context.cache, &name.namespace);
    let (results, uid) = (
        validated.borrow_dependent(),
        member.uid().unwrap_or_default(),
    );
    let rejection = results
        .validation
        .rejection("GroupMember", &name.name)
        .cloned();
    let rejection = rejection.or_else(|| check_new_addresses(context, member).err());
    let policy = results
        .policies
        .get(key.name)
        .and_then(|it| it.as_ref().ok());
    let (is_silent, missed_pods) = with_roster(context, member, |roster| {
        (
            roster.iter().all(|it| it.uid != uid || it.is_silent()),
            host::describe_pods_outside_networks(
                member,
                roster
                    .iter()
                    .filter(|it| !it.is_host)
                    .flat_map(|it| it.addresses)
                    .copied(),
            ),
        )
    });
    let registered = state.member_lists.get(key.namespace, key.name);
    let observed = HostObservation {
        member,
        is_registered: registered.map(|it| it.contains_key(&name.identity())),
        is_silent: is_silent && host::is_on_roster(member),
        report: context.reports.get(&PodName {
            namespace: name.namespace,
            name: name.name,
            uid,
        }),
        now: now(),
    };
    let host_status = observed.next_status(rejection.is_none() && policy.is_some());
    let (mut migration, mut exposure, mut traffic) = (member.migration().cloned(), None, None);
    let reduced = |message| {
        ConditionUpdate::new(
            CONDITION_SECURITY_REDUCED,
            true,
            "PodsOutsidePodNetworks",
            message,
        )
    };
    let mut conditions = Vec::from_iter(missed_pods.map(reduced));
    // The first step is written together with `joinTime`, so no member sees the host without one.
    if let (Some(group), Some(policy), Some(_)) = (
        &group,
        policy,
        host_status.as_ref().and_then(|it| it.join_time.as_ref()),
    ) {
        let pod = host::to_pod(member);
        let accepted = AcceptedMember {
            context,
            member,
            group,
            policy,
            pods: &[&pod],
        };
        migration = accepted.compute_migration_status(&[], None).await?;
        traffic = accepted.build_traffic_status();
        exposure = accepted.build_unencrypted_flows_status();
        conditions.extend(accepted.build_migration_conditions(migration.as_ref()));
        conditions.extend(accepted.build_peer_conditions());
        let addresses = host::networks(member).iter().map(IpNet::addr).collect();
        conditions.extend(build_unencrypted_traffic_condition(
            policy,
            member,
            &[PodAddresses {
                pod: member.name_any(),
                addresses,
            }],
        ));
    }
    conditions.push(observed.build_registered_condition(migration.as_ref()));
    let inputs = MemberStatusInputs {
        member,
        now: now(),
        rejection: rejection.as_ref(),
        group: group.as_deref(),
        pods: &[],
        without_sidecar: &[],
        registered: None,
        reports: &BTreeMap::new(),
        sidecar_image: "",
        injection: ConditionUpdate::new(CONDITION_INJECTION_ALLOWED, true, "", ""),
    };
    let mut status = GroupMemberStatus {
        pods: None,
        host: host_status,
        migration,
        exposure,
        traffic,
        ..compute_status_with_conditions(&inputs, conditions)
    };
    status
        .conditions
        .retain(|it| !POD_CONDITIONS.contains(&it.type_.as_str()));
    super::write_status(state, member, &status).await?;
    let delay = migration_requeue_delay(member.migration(), status.migration.as_ref());
    Ok(Action::requeue(
        delay.unwrap_or_else(|| with_jitter(POLL_INTERVAL)),
    ))
}

fn with_roster<T>(
    context: &Context,
    member: &GroupMember,
    read: impl FnOnce(&[PodState<'_>]) -> T,
) -> T {
    let topics = lock(&context.topics);
    let topic = topics.get(&GroupKey::from_member(member).to_string());
    read(
        &topic
            .map(|it| it.pod_states(clock::now()))
            .unwrap_or_default(),
    )
}

/// Checks addresses that are not on the roster yet. Nothing that appears later removes them.
fn check_new_addresses(context: &Context, member: &GroupMember) -> Result<(), Rejection> {
    let claimed = member.spec.host.as_ref().map(|it| &it.addresses);
    if host::is_on_roster(member) && claimed == host::status(member).map(|it| &it.addresses) {
        return Ok(());
    }
    let (cache, mut used) = (&context.cache, Vec::<(IpNet, _)>::new());
    for node in cache.nodes.all() {
        used.extend(
            pod_location_for_node(&node)
                .node_addresses
                .into_iter()
                .map(|it| (it.into(), "a node")),
        );
        let cidrs = node.spec.iter().flat_map(|it| &it.pod_cidrs).flatten();
        used.extend(cidrs.filter_map(|it| Some((it.parse().ok()?, "the pods of a node"))));
    }
    let pods = cache
        .pods
        .all()
        .into_iter()
        .flat_map(|it| pod_ip_addresses(&it));
    let outsiders = cache
        .outsiders
        .address_owners()
        .into_iter()
        .flat_map(|it| it.addresses.clone());
    used.extend(pods.chain(outsiders).map(|it| (it.into(), "a pod")));
    let services = cache
        .services
        .all()
        .into_iter()
        .flat_map(|it| cluster_ips_of_service(&it));
    used.extend(services.map(|it| (it.into(), "a Service")));
    let others = cache
        .members
        .in_namespace(&member.namespace().unwrap_or_default());
    host::check_overlaps(
        member,
        &Vec::from_iter(others.iter().map(AsRef::as_ref)),
        used,
    )?;
    with_roster(context, member, |roster| {
        let outdated = roster
            .iter()
            .filter(|pod| pod.report.is_some_and(|it| !it.0.supports_hosts));
        host::check_support(member, outdated.map(|it| (it.namespace, it.name)))
    })
}
