//! Checks the pod networks of a cluster that is linked already. A change of them takes no steps, so
//! the operators do not rehearse it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::feed::{ExposureReason, Flow};
use crds::v1alpha1::{GroupMember, Link, Site};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::link::{self, covers, has_family};
use operator_core::migration::links::describe_flow;
use operator_core::objects::list_utils::{join, join_truncated};
use operator_core::resources::group_member::pods::{
    is_finished_or_terminating, pod_ip_addresses, runs_member,
};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host::parse_networks;

use super::End;
use crate::cluster::diagnosis::unix_now;
use crate::cluster::error::ClusterError;
use crate::cluster::pod_networks::{PodNetworks, widen};
use crate::command::CommandError;

/// Time after its last packet for which a flow counts as in use.
const RECENT_SECONDS: i64 = 600;

/// `site` is what `end` is about to declare, and `peer` its link to `other`.
pub(super) async fn check(
    (end, site): (&End, &Site),
    (other, peer): (&End, &Link),
    cuts_flows: bool,
) -> Result<(), CommandError> {
    let mut links = link::list_active(&end.group);
    let Some(current) = links.find(|link| link.link.name == peer.name) else {
        return Ok(());
    };
    let old = link::scope(current).local;
    let new = parse_networks(&site.networks);
    let linked = parse_networks(&peer.networks);
    let is_missing = |network: &IpNet| !covers(&new, network) && has_family(&linked, network);
    let reported = current.missing_networks.iter().filter_map(|text| text.parse().ok());
    let mut missing: Vec<IpNet> = reported.filter(is_missing).collect();
    if missing.is_empty() && old == new {
        return Ok(());
    }
    let members = list_member_addresses(end).await?;
    let dropped = members.iter().copied().map(IpNet::from);
    missing.extend(dropped.filter(|address| covers(&old, address) && !covers(&new, address)));
    if missing.is_empty() {
        let Some(flows) = describe_cut_flows(other, &new, &old, &members).await? else {
            return Ok(());
        };
        if cuts_flows {
            runtime::print_error!(
                "note: {}: the new networks cut these flows: {flows}",
                other.context
            );
            return Ok(());
        }
        return Err(CommandError::Stopped(format!(
            "{}: the new networks would cut these flows: {flows}. Protect their other ends, exempt them with `bypass`, or pass --cut-flows.\nNothing was changed.",
            other.context
        )));
    }
    let configured = PodNetworks::find(&end.connection).await.map(|found| found.networks);
    let configured = configured.unwrap_or_default();
    let enclose = |network: &IpNet| {
        let found = configured.iter().find(|outer| outer.contains(network));
        found.copied().unwrap_or_else(|| widen(*network))
    };
    let all = IpNet::aggregate(&missing.iter().map(enclose).chain(new).collect());
    let impact = match describe_cut_flows(other, &all, &old, &members).await? {
        Some(flows) => format!("That would cut these flows of {}: {flows}", other.context),
        None => format!(
            "That would cut no flow that {} has seen in the last ten minutes",
            other.context
        ),
    };
    Err(CommandError::Stopped(format!(
        "{context}: its networks lack {}, where it has nodes or members. Once {} has routes to them, add them with --pod-networks '{context}={}'. {impact}.\nNothing was changed.",
        join(IpNet::aggregate(&missing), ", "),
        other.context,
        join(&all, ","),
        context = end.context,
    )))
}

async fn list_member_addresses(end: &End) -> Result<BTreeSet<IpAddr>, ClusterError> {
    let operation = format!("list the pods of {}", end.context);
    let pods = end.connection.with_all_namespaces().list::<Pod>(None, &operation).await?;
    let members = pods.iter().filter(|pod| runs_member(pod) && !is_finished_or_terminating(pod));
    Ok(members.flat_map(pod_ip_addresses).collect())
}

/// Describes the flows between the members of `end` and outsiders that only `new` contains.
async fn describe_cut_flows(
    end: &End,
    new: &[IpNet],
    old: &[IpNet],
    remote_members: &BTreeSet<IpAddr>,
) -> Result<Option<String>, ClusterError> {
    let operation = format!("list the GroupMembers of {}", end.context);
    let all = end.connection.with_all_namespaces().list::<GroupMember>(None, &operation).await?;
    let key = GroupKey::from_group(&end.group);
    let mut found = BTreeSet::new();
    for member in all.iter().filter(|member| GroupKey::from_member(member) == key) {
        let exposure = member.status.iter().flat_map(|status| &status.exposure);
        for seen in exposure.flat_map(|exposure| &exposure.flows) {
            let (Ok(peer), Ok(protocol), Ok(port)) = (
                seen.peer.parse::<IpAddr>(),
                seen.protocol_number.try_into(),
                seen.port.try_into(),
            ) else {
                continue;
            };
            if seen.reason == ExposureReason::Outsider
                && unix_now() - seen.last_seen_time.0.as_second() < RECENT_SECONDS
                && covers(new, &peer.into())
                && !covers(old, &peer.into())
                && !remote_members.contains(&peer)
            {
                let name =
                    format!("`{}/{}`", member.namespace().unwrap_or_default(), seen.workload);
                let flow = Flow::new(seen.reason, seen.direction, peer, protocol, port);
                found.insert(describe_flow(&name, &flow));
            }
        }
    }
    Ok(join_truncated(found))
}
