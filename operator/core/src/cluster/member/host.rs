//! Decides the status of the GroupMember of a gateway or VM.

use std::collections::BTreeMap;
use std::slice;

use crds::v1alpha1::{GroupMember, GroupMemberStatus};
use ipnet::IpNet;
use kube::ResourceExt;

use super::migration::AcceptedMember;
use super::{MemberInputs, complete_health};
use crate::cluster::index::{Selection, View};
use crate::feed::PodState;
use crate::member_status::host::HostObservation;
use crate::member_status::policy_coverage::build_unencrypted_traffic_condition;
use crate::member_status::{
    CONDITION_INJECTION_ALLOWED, CONDITION_POLICY_IN_SYNC, CONDITION_VERSION_CURRENT,
    MemberStatusInputs, compute_status_with_conditions,
};
use crate::objects::conditions::{CONDITION_SECURITY_REDUCED, ConditionUpdate};
use crate::pods::node_context::pod_location_for_node;
use crate::pods::services::cluster_ips_of_service;
use crate::resources::group::Rejection;
use crate::resources::group_sharing::{GroupKey, is_cross_namespace};
use crate::resources::host;
use crate::traffic::ledgers::Ledgers;
use crate::workload::Workload;

/// The conditions that say nothing about a host.
const POD_CONDITIONS: [&str; 3] =
    [CONDITION_INJECTION_ALLOWED, CONDITION_POLICY_IN_SYNC, CONDITION_VERSION_CURRENT];

pub fn plan_host(
    view: &View<'_>,
    inputs: &MemberInputs<'_>,
    ledgers: &mut Ledgers,
) -> GroupMemberStatus {
    let MemberInputs { member, topic, .. } = *inputs;
    let key = GroupKey::from_member(member);
    let group = view.group(key).filter(|_| !is_cross_namespace(member));
    let workload = Workload::from_host(member);
    let settings = view.settings(&workload.namespace);
    let roster = topic.map_or_else(Vec::new, |topic| topic.pod_states(view.now.instant));
    let rejection = settings.borrow_dependent().validation.rejection("GroupMember", &workload.name);
    let rejection = rejection.cloned().or_else(|| check_new_addresses(view, member, &roster).err());
    let policy = settings.policy(key.name);

    let name = host::current_name(member);
    let is_silent = roster.iter().all(|state| state.uid != workload.uid || state.is_silent());
    let observed = HostObservation {
        member,
        is_registered: inputs
            .registered
            .zip(name)
            .map(|(rows, name)| rows.contains_key(&name.identity())),
        is_silent: is_silent && host::is_on_roster(member),
        report: view.report(&workload.uid).cloned(),
        now: view.now.time(),
    };
    let host_status = observed.next_status(rejection.is_none() && policy.is_some());
    let pods = roster.iter().filter(|state| !state.is_host).flat_map(|state| state.addresses);
    let mut conditions = Vec::from_iter(
        host::describe_pods_outside_networks(member, pods.copied()).map(|message| {
            ConditionUpdate::new(
                CONDITION_SECURITY_REDUCED,
                true,
                "PodsOutsidePodNetworks",
                message,
            )
        }),
    );

    // The first step is written together with `joinTime`, so no member sees the host without one.
    let has_joined = host_status.as_ref().is_some_and(|status| status.join_time.is_some());
    let own = [&workload];
    let accepted = group.zip(policy).filter(|_| has_joined).map(|(group, policy)| AcceptedMember {
        view,
        topic,
        member,
        group,
        policy: Some(policy),
        pods: &own,
        unjoined: &[],
        terminating: &[],
    });
    let mut migration = member.migration().cloned();
    if let Some(accepted) = &accepted {
        migration = accepted.next_migration_status(None);
        conditions.extend(accepted.build_migration_conditions(migration.as_ref()));
        conditions.extend(accepted.build_peer_conditions());
        conditions.extend(accepted.policy.and_then(|policy| {
            build_unencrypted_traffic_condition(policy, member, slice::from_ref(&workload))
        }));
    }
    conditions.push(observed.build_registered_condition(migration.as_ref()));

    let inputs = MemberStatusInputs {
        member,
        now: view.now.time(),
        rejection: rejection.as_ref(),
        group,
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
        outsiders: accepted.as_ref().map(AcceptedMember::current_outsiders).unwrap_or_default(),
        exposure: accepted.as_ref().and_then(AcceptedMember::build_exposure_status),
        traffic: accepted.as_ref().and_then(|accepted| accepted.build_traffic_status(ledgers)),
        ..compute_status_with_conditions(&inputs, conditions)
    };
    status.conditions.retain(|condition| !POD_CONDITIONS.contains(&condition.type_.as_str()));
    complete_health(view, member, accepted.as_ref(), &mut status);
    status
}

/// Checks addresses that are not on the roster yet. Nothing that appears later removes them.
fn check_new_addresses(
    view: &View<'_>,
    member: &GroupMember,
    roster: &[PodState<'_>],
) -> Result<(), Rejection> {
    let claimed = member.spec.host.as_ref().map(|host| &host.addresses);
    if host::is_on_roster(member) && claimed == host::status(member).map(|status| &status.addresses)
    {
        return Ok(());
    }
    let mut used = Vec::<(IpNet, _)>::new();
    for node in view.nodes() {
        let addresses = pod_location_for_node(node).node_addresses.into_iter();
        used.extend(addresses.map(|address| (address.into(), "a node")));
        let cidrs = node.spec.iter().flat_map(|spec| &spec.pod_cidrs).flatten();
        used.extend(cidrs.filter_map(|cidr| Some((cidr.parse().ok()?, "the pods of a node"))));
    }
    let pods = view
        .pods(Selection::All)
        .into_iter()
        .filter(|pod| pod.pod.is_some() || pod.holds_addresses());
    used.extend(pods.flat_map(|pod| &pod.addresses).map(|address| ((*address).into(), "a pod")));
    let services = view.namespace_names().flat_map(|name| view.services(name));
    used.extend(
        services.flat_map(cluster_ips_of_service).map(|address| (address.into(), "a Service")),
    );
    let others = view.members(&member.namespace().unwrap_or_default());
    host::check_overlaps(member, &others.map(AsRef::as_ref).collect::<Vec<_>>(), used)?;
    let outdated =
        roster.iter().filter(|pod| pod.report.is_some_and(|(report, _)| !report.supports_hosts));
    host::check_support(member, outdated.map(|pod| (pod.namespace, pod.name)))
}
