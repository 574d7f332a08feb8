//! Lists what `uninstall` cannot unprotect, each with the command that can.

use crds::text::to_single_line;
use crds::v1alpha1::{Action, Direction, GetVpnGroup, GroupMember};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::link;
use operator_core::objects::list_utils::{join, join_truncated, sorted_unique};
use operator_core::resources::deletion::describe_lock;
use operator_core::resources::group_member::pods::uses_node_agent;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::pod_selection::is_gateway;

use super::inventory::Inventory;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::KeyServerClients;

pub(super) async fn list(found: &Inventory) -> Result<Vec<String>, ClusterError> {
    let mut obstacles = Vec::new();
    for namespace in found.list_other_operators() {
        obstacles.push(format!(
            "another operator is installed in namespace {namespace}, and `uninstall` clears the whole cluster: remove all but one with `helm uninstall`"
        ));
    }
    for group in found.groups.iter().filter(|group| !link::is_link_group(group)) {
        obstacles.extend(list_links(found, group));
        obstacles.extend(describe_other_members(found, group).await?);
    }
    for member in &found.members {
        obstacles.extend(describe_machine(member));
        if found.has_operator {
            obstacles.extend(describe_held_pods(found, member));
        }
    }
    if !found.has_operator {
        obstacles.extend(list_stranded_pods(found));
    }
    Ok(sorted_unique(obstacles))
}

pub(super) fn name_pod(pod: &Pod) -> String {
    format!("{}/{}", pod.namespace().unwrap_or_default(), pod.name_any())
}

/// Describes the member pods that only an operator could unprotect.
fn list_stranded_pods(found: &Inventory) -> Vec<String> {
    let (released, others): (Vec<_>, Vec<_>) =
        found.member_pods.iter().partition(|pod| found.is_released(pod));
    let mut obstacles = Vec::new();
    if !others.is_empty() {
        let namespaces = sorted_unique(others.into_iter().filter_map(ResourceExt::namespace));
        obstacles.push(format!(
            "member pods remain, and no operator runs: run `kubectl getvpn install`, or else `kubectl getvpn unprotect namespace {} --now`",
            join(namespaces, " ")
        ));
    }
    // `--now` takes the annotation from each pod whose agent has confirmed.
    let unconfirmed = released.into_iter().filter(|pod| uses_node_agent(pod));
    obstacles.extend(join_truncated(unconfirmed.map(name_pod)).map(|pods| {
        format!("no node agent has released {pods}, which may be cut off: recreate these pods, or run `kubectl getvpn install`")
    }));
    obstacles
}

fn list_links(found: &Inventory, group: &GetVpnGroup) -> Vec<String> {
    let key = GroupKey::from_group(group);
    // Without an operator, nothing removes a link from the status.
    let leaving = link::list(group).iter().filter(|_| found.has_operator);
    let links = group.spec.links.iter().chain(leaving.map(|status| &status.link));
    let describe = |site| {
        format!(
            "group {key} has a link to `{site}`: run `kubectl getvpn link remove CONTEXT OTHER --group {key}`"
        )
    };
    sorted_unique(links.map(|link| &link.name)).into_iter().map(describe).collect()
}

fn count_pods(member: &GroupMember) -> i32 {
    let pods = member.status.as_ref().and_then(|status| status.pods.as_ref());
    pods.map_or(0, |pods| pods.injected)
}

/// Describes the GroupMember of a host or gateway.
fn describe_machine(member: &GroupMember) -> Option<String> {
    let namespace = member.namespace()?;
    let name = member.name_any();
    if member.metadata.deletion_timestamp.is_some() {
        None
    } else if member.spec.host.is_some() {
        Some(format!(
            "host {namespace}/{name} is a member: run `kubectl getvpn member remove {name} -n {namespace}`"
        ))
    } else if is_gateway(member) {
        Some(format!(
            "gateway {namespace}/{name} is a member: turn encryption off on it (`gm-sidecar cleanup`), and run `kubectl delete groupmember {name} -n {namespace}`"
        ))
    } else {
        None
    }
}

/// Describes the members with credentials of their own, such as routers. Only the key servers know
/// them, and only rules with CIDRs apply to them.
async fn describe_other_members(
    found: &Inventory,
    group: &GetVpnGroup,
) -> Result<Option<String>, ClusterError> {
    let key = GroupKey::from_group(group);
    let GroupKey { namespace, name } = key;
    if group.spec.external_key_servers.is_some() || !has_network_rules(found, key) {
        return Ok(None);
    }
    let ask = async {
        let servers =
            KeyServerClients::connect(&found.system.with_namespace(namespace), group).await?;
        servers.request(async |client| client.members(name).await).await
    };
    let rows = match ask.await {
        Err(error) if error.is_forbidden() => return Err(error),
        Err(error) => {
            runtime::print_error!("note: routers in group {key} would go unnoticed: {error}");
            return Ok(None);
        }
        Ok(rows) => rows,
    };
    let identities = rows.into_iter().map(|row| row.identity);
    let others = identities.filter(|identity| !identity.contains(crds::pod::IDENTITY_SUFFIX));
    Ok(join_truncated(others.map(|identity| to_single_line(&identity).to_string())).map(|others| {
        format!(
            "group {key} has the members {others}: turn encryption off on each, and run `kubectl getvpn evict {name} MEMBER -n {namespace}`"
        )
    }))
}

fn has_network_rules(found: &Inventory, group: GroupKey<'_>) -> bool {
    let mut rules = found
        .associations
        .iter()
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
    let group = found.groups.iter().find(|group| GroupKey::from_group(group) == key)?;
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
