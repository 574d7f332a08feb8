//! Derives a lab's topology from its manifests. The topology lists each group's key servers and
//! members, with their addresses.
//!
//! A GroupMember's `lab.getvpn.dev/members` annotation selects the member nodes to run. Its value
//! is a count or a list of names, such as `m-1,m-2`. A node that two GroupMembers name joins both
//! groups.
//!
//! [`BEHIND_GATEWAY_ANNOTATION`] defines LANs that use a member as their gateway.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::policy::GroupPolicy;
use crds::v1alpha1::{GetVpnGroup, GroupMember};

use super::address::{MAX_KEY_SERVERS, MAX_MEMBERS, NodeAddresses};
use super::error::LabError;
use super::resources::ValidatedManifests;
use super::site::{self, BEHIND_GATEWAY_ANNOTATION, GatewaySpec, Site};

/// GroupMember annotation that selects the lab's member nodes, by count or by name.
pub const MEMBERS_ANNOTATION: &str = "lab.getvpn.dev/members";

/// GetVpnGroup annotation that shortens the group's timers, such as key lifetimes. The lab
/// multiplies each timer by the annotation's value.
pub const TIME_SCALE_ANNOTATION: &str = "lab.getvpn.dev/time-scale";

/// Number of member nodes that the lab runs for a GroupMember without the `lab.getvpn.dev/members`
/// annotation.
const DEFAULT_MEMBER_COUNT: u16 = 2;

/// Default leader election priority of a cluster's first key server.
const FIRST_KEY_SERVER_PRIORITY: u8 = 100;
/// Step between default leader election priorities. Each key server's priority is this much lower
/// than the previous server's.
const KEY_SERVER_PRIORITY_DECREMENT: u8 = 5;

/// A planned key server cluster.
#[derive(Debug, Clone)]
pub struct ClusterPlan {
    /// Name of the GetVpnGroup whose `keyServers` field defines this key server cluster.
    pub group: String,
    /// The cluster's key servers, in ordinal order.
    pub key_servers: Vec<KeyServerPlan>,
}

#[derive(Debug, Clone)]
pub struct KeyServerPlan {
    pub name: String,
    pub addresses: NodeAddresses,
    /// Priority for election as primary (Raft leader), from 1 to 100.
    pub priority: u8,
}

#[derive(Debug, Clone)]
pub struct GroupPlan {
    pub resource: GetVpnGroup,
    /// The policy to push to the key servers. Its timers are already scaled by the
    /// `lab.getvpn.dev/time-scale` annotation.
    pub policy: GroupPolicy,
    /// The group's key server cluster, as an index into `LabPlan::clusters`.
    pub cluster: usize,
}

#[derive(Debug, Clone)]
pub struct MemberPlan {
    pub name: String,
    pub addresses: NodeAddresses,
    /// The groups that this member joins, as `(index into LabPlan::groups, GroupMember resource)`.
    pub memberships: Vec<(usize, GroupMember)>,
}

/// The planned topology of a lab.
#[derive(Debug, Clone)]
pub struct LabPlan {
    /// The key server clusters.
    pub clusters: Vec<ClusterPlan>,
    pub groups: Vec<GroupPlan>,
    pub members: Vec<MemberPlan>,
    /// The LANs that use a member as their gateway.
    pub sites: Vec<Site>,
}

impl LabPlan {
    /// Computes a lab's topology from validated manifests. `members` optionally overrides the
    /// number of nodes per GroupMember.
    ///
    /// Fails if an annotation is invalid, a referenced object is missing, or there are too many
    /// nodes.
    pub fn new(resources: &ValidatedManifests, members: Option<u16>) -> Result<Self, LabError> {
        let clusters = plan_clusters(&resources.groups)?;
        let groups = resources
            .groups
            .iter()
            .map(|group| plan_group(resources, group, &clusters))
            .collect::<Result<Vec<_>, _>>()?;
        let members = plan_members(&resources.members, &groups, members)?;
        let sites = plan_sites(&members, &clusters)?;
        Ok(Self { clusters, groups, members, sites })
    }

    /// Returns the names of a node's gateways. The list is empty if the node connects directly to
    /// the lab's core router.
    pub fn gateway_names_for_node(&self, name: &str) -> Vec<String> {
        let site = self.sites.iter().find(|site| site.name == name);
        let gateways = site.into_iter().flat_map(|site| &site.gateways);
        gateways.map(|gateway| gateway.member.clone()).collect()
    }

    /// Iterates over the key servers of all clusters.
    pub fn key_servers(&self) -> impl Iterator<Item = &KeyServerPlan> {
        self.clusters.iter().flat_map(|cluster| &cluster.key_servers)
    }
}

fn group_name(group: &GetVpnGroup) -> &str {
    group.metadata.name.as_deref().unwrap_or_default()
}

fn member_name(member: &GroupMember) -> &str {
    member.metadata.name.as_deref().unwrap_or_default()
}

fn plan_sites(members: &[MemberPlan], clusters: &[ClusterPlan]) -> Result<Vec<Site>, LabError> {
    let key_servers = clusters.iter().flat_map(|cluster| &cluster.key_servers);
    let key_servers = key_servers.map(|it| (it.name.as_str(), it.addresses));
    let member_nodes = members.iter().map(|it| (it.name.as_str(), it.addresses));
    let nodes: Vec<_> = key_servers.chain(member_nodes).collect();
    let mut gateways = Vec::new();
    for member in members {
        for (_, resource) in &member.memberships {
            let annotations = resource.metadata.annotations.as_ref();
            if let Some(annotation) = get_annotation(annotations, BEHIND_GATEWAY_ANNOTATION) {
                gateways.push(GatewaySpec {
                    member: &member.name,
                    addresses: member.addresses,
                    annotation,
                });
            }
        }
    }
    site::parse_sites(&gateways, &nodes)
}

fn plan_clusters(groups: &[GetVpnGroup]) -> Result<Vec<ClusterPlan>, LabError> {
    let mut clusters = Vec::new();
    let mut index = 0_u16;
    for group in groups {
        let Some(key_servers) = &group.spec.key_servers else {
            continue;
        };
        let prefix =
            if clusters.is_empty() { "ks".to_owned() } else { format!("ks{}", clusters.len() + 1) };
        let mut planned = Vec::new();
        for ordinal in 0..key_servers.replicas {
            let decrement = u8::try_from(ordinal)
                .unwrap_or(u8::MAX)
                .saturating_mul(KEY_SERVER_PRIORITY_DECREMENT);
            let configured = key_servers
                .priorities
                .iter()
                .find(|priority| priority.ordinal.0 == ordinal)
                .and_then(|priority| u8::try_from(priority.priority).ok());
            planned.push(KeyServerPlan {
                name: format!("{prefix}-{ordinal}"),
                addresses: NodeAddresses::for_key_server(index),
                priority: configured.unwrap_or(FIRST_KEY_SERVER_PRIORITY.saturating_sub(decrement)),
            });
            index += 1;
            if index > MAX_KEY_SERVERS {
                return Err(LabError::Usage(format!(
                    "too many key servers: a lab has at most {MAX_KEY_SERVERS} key servers"
                )));
            }
        }
        clusters.push(ClusterPlan { group: group_name(group).to_owned(), key_servers: planned });
    }
    Ok(clusters)
}

fn plan_group(
    resources: &ValidatedManifests,
    group: &GetVpnGroup,
    clusters: &[ClusterPlan],
) -> Result<GroupPlan, LabError> {
    let name = group_name(group);
    let mut policy = resources.build_policy(name)?;
    let owner = match &group.spec.key_servers_from {
        Some(other) => other.group_ref.name.clone(),
        None => name.to_owned(),
    };
    let Some(cluster) = clusters.iter().position(|it| it.group == owner) else {
        return Err(LabError::Usage(format!(
            "group `{name}` uses the key servers of `{owner}`, but the manifests define no key servers for `{owner}`"
        )));
    };
    if let Some(text) = get_annotation(group.metadata.annotations.as_ref(), TIME_SCALE_ANNOTATION) {
        let factor = parse_time_scale(name, text)?;
        scale_timers(&mut policy, factor);
    }
    Ok(GroupPlan { resource: group.clone(), policy, cluster })
}

fn get_annotation<'a>(all: Option<&'a BTreeMap<String, String>>, name: &str) -> Option<&'a str> {
    all?.get(name).map(String::as_str)
}

fn parse_time_scale(group: &str, text: &str) -> Result<f64, LabError> {
    match text.parse::<f64>() {
        Ok(factor) if factor > 0.0 && factor <= 1.0 => Ok(factor),
        _ => Err(LabError::Usage(format!(
            "group `{group}`: annotation {TIME_SCALE_ANNOTATION} is `{text}`; it must be a number above 0 and at most 1, for example \"0.05\""
        ))),
    }
}

/// Multiplies all timers in `policy` by `factor`, clamping each to a workable minimum.
fn scale_timers(policy: &mut GroupPolicy, factor: f64) {
    let milliseconds = |value: u64, min: u64| -> u64 {
        let scaled = Duration::from_millis(value).mul_f64(factor).as_millis();
        u64::try_from(scaled).unwrap_or(u64::MAX).max(min)
    };
    let milliseconds_u32 = |value: u32, min: u64| -> u32 {
        u32::try_from(milliseconds(u64::from(value), min)).unwrap_or(u32::MAX)
    };
    let seconds = |value: u32, min: u64| -> u32 {
        let scaled = milliseconds(u64::from(value).saturating_mul(1000), min.saturating_mul(1000));
        u32::try_from(scaled.div_ceil(1000)).unwrap_or(u32::MAX)
    };
    policy.activation_delay_ms = milliseconds_u32(policy.activation_delay_ms, 200);
    policy.deactivation_delay_ms = milliseconds_u32(policy.deactivation_delay_ms, 500);
    let rekey = &mut policy.rekey;
    rekey.kek_lifetime_seconds = seconds(rekey.kek_lifetime_seconds, 10);
    rekey.lead_time_seconds = seconds(rekey.lead_time_seconds, 1);
    rekey.retransmit_period_ms = milliseconds_u32(rekey.retransmit_period_ms, 200);
    rekey.acknowledgement_timeout_ms = milliseconds_u32(rekey.acknowledgement_timeout_ms, 300);
    for association in &mut policy.security_associations {
        association.lifetime_ms = milliseconds(association.lifetime_ms, 2_000);
    }
}

fn plan_members(
    resources: &[GroupMember],
    groups: &[GroupPlan],
    count: Option<u16>,
) -> Result<Vec<MemberPlan>, LabError> {
    let mut memberships: BTreeMap<u16, Vec<(usize, GroupMember)>> = BTreeMap::new();
    let mut last = 0_u16;
    for resource in resources {
        let name = member_name(resource);
        let group_ref = &resource.spec.group_ref.name;
        let is_referenced = |group: &GroupPlan| group_name(&group.resource) == group_ref;
        let Some(group) = groups.iter().position(is_referenced) else {
            return Err(LabError::Usage(format!(
                "GroupMember `{name}` references group `{group_ref}`, which the manifests do not define"
            )));
        };
        let numbers = assign_member_numbers(resource, count, last)?;
        last = numbers.iter().copied().max().unwrap_or(0).max(last);
        if last > MAX_MEMBERS {
            return Err(LabError::Usage(format!(
                "too many members: a lab has at most {MAX_MEMBERS} members"
            )));
        }
        for number in numbers {
            let member_groups = memberships.entry(number).or_default();
            member_groups.push((group, resource.clone()));
        }
    }
    Ok(memberships
        .into_iter()
        .map(|(number, memberships)| MemberPlan {
            name: format!("m-{number}"),
            addresses: NodeAddresses::for_member(number),
            memberships,
        })
        .collect())
}

/// Chooses the lab nodes to run for one GroupMember, and returns their numbers. For example, 3
/// means the node `m-3`.
fn assign_member_numbers(
    resource: &GroupMember,
    count: Option<u16>,
    last: u16,
) -> Result<Vec<u16>, LabError> {
    let text =
        get_annotation(resource.metadata.annotations.as_ref(), MEMBERS_ANNOTATION).map(str::trim);
    let following = |count: u16| (last + 1..=last.saturating_add(count)).collect();
    let named = text.filter(|text| text.starts_with("m-"));
    if let (Some(count), None) = (count, named) {
        return Ok(following(count));
    }
    let invalid = || {
        LabError::Usage(format!(
            "GroupMember `{}`: annotation {MEMBERS_ANNOTATION} is `{}`; it must be a number from 1 to {MAX_MEMBERS}, or names such as `m-1,m-2`",
            member_name(resource),
            text.unwrap_or_default(),
        ))
    };
    let in_range = |number: &u16| (1..=MAX_MEMBERS).contains(number);
    match (text, named) {
        (None, _) => Ok(following(DEFAULT_MEMBER_COUNT)),
        (Some(_), Some(names)) => names
            .split(',')
            .map(|name| {
                let digits = name.trim().strip_prefix("m-");
                let number = digits.and_then(|digits| digits.parse::<u16>().ok());
                number.filter(in_range).ok_or_else(invalid)
            })
            .collect(),
        (Some(text), None) => text.parse().ok().filter(in_range).map(following).ok_or_else(invalid),
    }
}
