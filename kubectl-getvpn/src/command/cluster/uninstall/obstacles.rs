//! Lists what `uninstall` cannot unprotect, each with the command that can.

use crds::v1alpha1::{Action, Direction, GetVpnGroup, GroupMember};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::link;
use operator_core::objects::conditions::is_condition_true;
use operator_core::objects::list_utils::{counted, join, sorted_unique};
use operator_core::resources::deletion::describe_lock;
use operator_core::resources::group_member::status::CONDITION_REGISTERED;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::pod_selection::is_gateway;

use super::inventory::Inventory;

pub(super) fn list(found: &Inventory) -> Vec<String> {
    let mut obstacles = Vec::new();
    for namespace in found.list_other_operators() {
        obstacles.push(format!(
            "another operator is installed in namespace {namespace}, and `uninstall` clears the whole cluster: remove all but one with `helm uninstall`"
        ));
    }
    for group in found
        .groups
        .iter()
        .filter(|group| !link::is_link_group(group))
    {
        obstacles.extend(list_links(found, group));
        obstacles.extend(describe_unnamed_members(found, group));
    }
    for member in &found.members {
        obstacles.extend(describe_machine(member));
        if found.has_operator {
            obstacles.extend(describe_held_pods(found, member));
        }
    }
    if !found.has_operator && !found.member_pods.is_empty() {
        let namespaces = sorted_unique(found.member_pods.iter().filter_map(ResourceExt::namespace));
        obstacles.push(format!(
            "member pods remain, and no operator runs: repair it, or run `kubectl getvpn unprotect namespace {} --now`",
            join(namespaces, " ")
        ));
    }
    sorted_unique(obstacles)
}

pub(super) fn name_pod(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

fn list_links(found: &Inventory, group: &GetVpnGroup) -> Vec<String> {
    let key = GroupKey::from_group(group);
    // Without an operator, nothing removes a link from the status.
    let leaving = link::list(group).iter().filter(|_| found.has_operator);
    let links = group
        .spec
        .links
        .iter()
        .chain(leaving.map(|status| &status.link));
    let describe = |site| {
        format!(
            "group {key} has a link to `{site}`: run `kubectl getvpn link remove CONTEXT OTHER --group {key}`"
        )
    };
    sorted_unique(links.map(|link| &link.name))
        .into_iter()
        .map(describe)
        .collect()
}

fn count_pods(member: &GroupMember) -> i32 {
    let pods = member
        .status
        .as_ref()
        .and_then(|status| status.pods.as_ref());
    pods.map_or(0, |pods| pods.injected)
}

/// Describes the GroupMember of a host, gateway or router.
fn describe_machine(member: &GroupMember) -> Option<String> {
    let (namespace, name) = (member.namespace()?, member.name_any());
    let is_registered = (member.status.as_ref())
        .is_some_and(|status| is_condition_true(&status.conditions, CONDITION_REGISTERED));
    let is_router = member.spec.pod_selector.is_none() && is_registered && count_pods(member) == 0;
    if member.metadata.deletion_timestamp.is_some() {
        None
    } else if member.spec.host.is_some() {
        Some(format!(
            "host {namespace}/{name} is a member: run `kubectl getvpn member remove {name} -n {namespace}`"
        ))
    } else if is_gateway(member) || is_router {
        Some(format!(
            "gateway {namespace}/{name} is a member: turn encryption off on it (`gm-sidecar cleanup`), and run `kubectl delete groupmember {name} -n {namespace}`"
        ))
    } else {
        None
    }
}

/// Describes the registered members that have no GroupMember. Only rules with CIDRs apply to them.
fn describe_unnamed_members(found: &Inventory, group: &GetVpnGroup) -> Option<String> {
    let key = GroupKey::from_group(group);
    let members = found
        .members
        .iter()
        .filter(|member| GroupKey::from_member(member) == key);
    let named: i32 = members
        .map(|member| count_pods(member) + i32::from(describe_machine(member).is_some()))
        .sum();
    let unnamed = group.status.as_ref()?.members.as_ref()?.registered - named;
    let GroupKey { namespace, name } = key;
    (found.has_operator && unnamed > 0 && has_network_rules(found, key)).then(|| {
        format!(
            "group {key} has {} outside the cluster: turn encryption off there (`gm-sidecar cleanup`), and run `kubectl getvpn evict {name} MEMBER -n {namespace}`",
            counted(unnamed, "member", "members")
        )
    })
}

fn has_network_rules(found: &Inventory, group: GroupKey<'_>) -> bool {
    let mut rules = (found.associations.iter())
        .filter(|association| GroupKey::from_association(association) == group)
        .flat_map(|association| &association.spec.rules);
    rules.any(|rule| {
        let destination = rule.destination.0.parse::<IpNet>();
        rule.action == Action::Permit
            && rule.between.is_none()
            && !destination.is_ok_and(|network| network.network().is_multicast())
    })
}

/// Describes why the group does not let the GroupMember's pods stop encrypting.
fn describe_held_pods(found: &Inventory, member: &GroupMember) -> Option<String> {
    let key = GroupKey::from_member(member);
    let group = found
        .groups
        .iter()
        .find(|group| GroupKey::from_group(group) == key)?;
    let GroupKey { namespace, name } = key;
    let patch = format!("kubectl patch getvpngroup {name} -n {namespace} --type merge -p");
    if member.spec.pod_selector.is_some() && describe_lock(group, &member.namespace()?).is_some() {
        return Some(format!(
            r#"group {key} denies opting out: run `{patch} '{{"spec":{{"optOut":null}}}}'`"#
        ));
    }
    let has_steps = member.migration().is_some() || !has_network_rules(found, key);
    (count_pods(member) > 0 && !has_steps && group.spec.direction != Direction::ReceiveOnly).then(|| {
        format!(
            r#"group {key} has rules with CIDRs, which end for all members together: run `{patch} '{{"spec":{{"direction":"ReceiveOnly"}}}}'`"#
        )
    })
}
