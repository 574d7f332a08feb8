//! Converts a member's crypto maps to GroupMembers.

use super::ImportedGroup;
use super::bypass::{MAX_BYPASS_FLOWS, build_bypass_list};
use super::name::{self, NameAllocator};
use super::rules;
use crate::import::cisco_ios::device::{CryptoMap, Device, GdoiGroupBlock, Interface};
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::cisco_ios::rule::{self, AclRole, AclRule};
use crate::import::cisco_ios::running_config::canonical_interface_name;
use crate::import::yaml::YamlNode;

/// Maximum number of protected interfaces per member.
const MAX_INTERFACES: usize = 8;

/// Builds one GroupMember for each group that a router belongs to. Skips groups whose crypto map is
/// not applied to any interface.
pub(super) fn build_members(
    device: &Device,
    plans: &[ImportedGroup<'_>],
    names: &mut NameAllocator,
    notes: &mut ImportNotes,
) -> Vec<YamlNode> {
    let mut nodes = Vec::new();
    let mut joined: Vec<&str> = Vec::new();
    for map in &device.crypto_maps {
        let found = map
            .group
            .as_ref()
            .and_then(|name| device.groups.iter().find(|group| group.name == *name));
        let Some(group) = found else {
            let message = format!(
                "crypto map `{}` refers to no group in this configuration and is omitted",
                map.name
            );
            notes.add(device.source, map.line, Severity::Lost, message);
            continue;
        };
        if group.server.is_some() {
            let message = format!(
                "group `{}`: a key server cannot be a member of its own group; the member is omitted",
                group.name
            );
            notes.add(device.source, map.line, Severity::Lost, message);
            continue;
        }
        if joined.contains(&group.name.as_str()) {
            continue;
        }
        joined.push(&group.name);
        nodes.extend(build_member(device, group, map, plans, names, notes));
    }
    if joined.len() > 1 {
        let message = "this member belongs to several groups; their rules apply in the order in which the GroupMembers appear in its configuration";
        notes.add(device.source, 0, Severity::Hint, message);
    }
    for group in &device.groups {
        if group.server.is_none() && !joined.contains(&group.name.as_str()) {
            let message = format!(
                "group `{}`: no crypto map joins it, so there is no member to import",
                group.name
            );
            notes.add(device.source, group.line, Severity::Lost, message);
        }
    }
    nodes
}

fn build_member(
    device: &Device,
    group: &GdoiGroupBlock,
    map: &CryptoMap,
    plans: &[ImportedGroup<'_>],
    names: &mut NameAllocator,
    notes: &mut ImportNotes,
) -> Option<YamlNode> {
    let maps: Vec<&CryptoMap> =
        device.crypto_maps.iter().filter(|other| other.group == map.group).collect();
    if let Some(other) = maps.iter().find(|other| other.list != map.list) {
        let message = format!(
            "crypto map `{}`: a member has one access list for all its interfaces; the list of the crypto map on line {} is used",
            other.name, map.line
        );
        notes.add(device.source, other.line, Severity::Lost, message);
    }
    let interfaces: Vec<&Interface> = device
        .interfaces
        .iter()
        .filter(|interface| maps.iter().any(|map| map.name == interface.crypto_map))
        .collect();
    if interfaces.is_empty() {
        let message = format!(
            "crypto map `{}` is not applied to any interface; the member is omitted",
            map.name
        );
        notes.add(device.source, map.line, Severity::Lost, message);
        return None;
    }
    let plan = plans.iter().find(|plan| Some(plan.identity) == group.identity);
    let group_name = plan.map_or_else(
        || {
            let message = format!(
                "group `{}`: its policy is in the key servers' configurations; import these too",
                group.name
            );
            notes.add(device.source, group.line, Severity::Hint, message);
            name::sanitize_resource_name(&group.name).chars().take(49).collect::<String>()
        },
        |plan| plan.name.clone(),
    );
    let group_name = group_name.trim_end_matches('-');
    let base_name = device.hostname.clone().unwrap_or_else(|| format!("{group_name}-member"));
    let name = names.allocate(&base_name, 63);
    let router_plan = plan.filter(|plan| plan.split.is_some());
    let bypass = match router_plan {
        Some(plan) => {
            let local_flows =
                convert_acl_to_plaintext_flows(device, map.list.as_ref(), false, notes);
            build_bypass_list(plan, plans, Some(device), local_flows, notes)
        }
        None => build_plaintext_flow_list(device, map.list.as_ref(), false, notes),
    };
    let (failure_mode, fail_closed) =
        convert_fail_close(device, map, bypass.is_some(), router_plan.is_some(), notes);
    let spec =
        YamlNode::new_mapping().with_field("groupRef", YamlNode::mapping_with_name(group_name));
    let spec = add_interface_fields(spec, device, group, map, &interfaces, notes)
        .with_optional_field("bypass", bypass)
        .with_field("failureMode", failure_mode)
        .with_optional_field("failClosed", fail_closed)
        .with_optional_field(
            "keyServerOrder",
            plan.filter(|_| router_plan.is_none())
                .and_then(|plan| build_key_server_order(device, group, plan, notes)),
        )
        .with_optional_field("direction", group.passive.then_some("InboundOnly"));
    Some(super::group::build_resource("GroupMember", &name, spec))
}

/// Returns the line number and name of a member's configured registration interface.
pub(super) fn registration_interface(
    device: &Device,
    group: &GdoiGroupBlock,
    map: &CryptoMap,
) -> Option<(usize, String)> {
    let from_crypto_map = || Some((map.line, device.local_addresses.get(&map.name)?.clone()));
    group.registration_interface.clone().or_else(from_crypto_map)
}

fn add_interface_fields(
    spec: YamlNode,
    device: &Device,
    group: &GdoiGroupBlock,
    map: &CryptoMap,
    interfaces: &[&Interface],
    notes: &mut ImportNotes,
) -> YamlNode {
    let mut add =
        |line, severity, message: String| notes.add(device.source, line, severity, message);
    if let Some(excess) = interfaces.get(MAX_INTERFACES) {
        let message = format!("a member has at most {MAX_INTERFACES} protected interfaces");
        add(excess.line, Severity::Lost, message);
    }
    let interfaces = interfaces.get(..MAX_INTERFACES).unwrap_or(interfaces);
    let linux_name = |index: usize| format!("eth{index}");
    for (index, interface) in interfaces.iter().enumerate() {
        let name = &interface.name;
        let renamed = linux_name(index);
        let message = format!(
            "interface {name} is imported as {renamed}; replace that with the interface's name on the host"
        );
        add(interface.line, Severity::Hint, message);
        if let Some((line, vrf)) = &interface.vrf {
            let message = format!(
                "interface {name} is in VRF {vrf}: members use a single routing table; VRF-aware GET VPN is not supported"
            );
            add(*line, Severity::Lost, message);
        }
        if let Some(line) = interface.tunnel_protection {
            let message = format!(
                "interface {name} already has tunnel protection; GET VPN over DMVPN is not supported"
            );
            add(line, Severity::Lost, message);
        }
        if let Some((line, mtu)) = interface.mtu {
            let message = format!(
                "MTU {mtu} is not imported: members read the MTU from the interface and size packets accordingly"
            );
            add(line, Severity::Hint, message);
        }
    }
    let chosen = registration_interface(device, group, map);
    let position = chosen.as_ref().and_then(|(_, name)| {
        interfaces.iter().position(|interface| {
            canonical_interface_name(&interface.name) == canonical_interface_name(name)
        })
    });
    if let (Some((line, name)), None) = (&chosen, position) {
        let message = format!(
            "interface {name} is not protected: members register from the address of a protected interface"
        );
        add(*line, Severity::Changed, message);
    }
    let local = (interfaces.len() > 1).then(|| linux_name(position.unwrap_or(0)));
    spec.with_field("interfaces", YamlNode::string_list((0..interfaces.len()).map(linux_name)))
        .with_optional_field("localInterface", local)
}

/// Converts a member's ACL to the list of flows that are exempt from encryption.
fn convert_acl_to_plaintext_flows(
    device: &Device,
    list: Option<&(usize, String)>,
    fail_close: bool,
    notes: &mut ImportNotes,
) -> Vec<AclRule> {
    let Some((line, name)) = list else {
        return Vec::new();
    };
    let Some(list) = device.access_lists.get(name) else {
        let message = format!(
            "there is no access list `{name}` in this configuration; traffic that it exempts is encrypted after the import"
        );
        notes.add(device.source, *line, Severity::Lost, message);
        return Vec::new();
    };
    let rules = rule::expand_acl(device, list, AclRole::Member, notes);
    let mut flows = rules::extract_plaintext_flows(rules, fail_close, device.source, notes);
    if let Some(excess) = flows.get(MAX_BYPASS_FLOWS) {
        let message = format!(
            "a list can have at most {MAX_BYPASS_FLOWS} flows; flows from this line on are omitted"
        );
        notes.add(device.source, excess.line, Severity::Lost, message);
        flows.truncate(MAX_BYPASS_FLOWS);
    }
    flows
}

/// Builds the YAML list of the flows that a member's ACL leaves unencrypted.
fn build_plaintext_flow_list(
    device: &Device,
    list: Option<&(usize, String)>,
    fail_close: bool,
    notes: &mut ImportNotes,
) -> Option<YamlNode> {
    let flows = convert_acl_to_plaintext_flows(device, list, fail_close, notes);
    let (_, name) = list?;
    let name = if name.starts_with(|c: char| c.is_ascii_digit()) {
        format!("acl-{name}")
    } else {
        name.clone()
    };
    rules::build_flow_list(&name, &flows)
}

/// Returns the `failureMode` and `failClosed` fields, which apply while the member has no keys.
fn convert_fail_close(
    device: &Device,
    map: &CryptoMap,
    has_bypass: bool,
    with_routers: bool,
    notes: &mut ImportNotes,
) -> (&'static str, Option<YamlNode>) {
    match device.fail_close.get(&map.name) {
        Some(fail_close) if fail_close.active => {
            let allow = build_plaintext_flow_list(device, fail_close.list.as_ref(), true, notes);
            if allow.is_none() {
                let message = "while the member has no keys, only registration traffic is allowed unencrypted; make sure that the host remains reachable";
                notes.add(device.source, fail_close.line, Severity::Hint, message);
            }
            // Disable the `bypass` list while the member has no keys. This matches IOS, where a
            // router without keys applies only its fail-close ACL.
            let local = has_bypass.then_some("Exclude");
            let node = YamlNode::new_mapping()
                .with_optional_field("allowClear", allow)
                .with_optional_field("localBypass", local)
                .none_if_empty();
            ("FailClosed", node)
        }
        _ if with_routers => {
            let message = "no fail-close: it is enabled on the router, which would otherwise send plaintext while it switches key servers; a gateway that replaces the router drops everything but `bypass` while it has no keys";
            notes.add(device.source, map.line, Severity::Changed, message);
            ("FailClosed", None)
        }
        other => {
            let line = other.map_or(map.line, |fail_close| fail_close.line);
            let message = "no fail-close: traffic is sent unencrypted until the first registration, as on IOS; `failureMode: FailClosed` blocks it";
            notes.add(device.source, line, Severity::Hint, message);
            ("FailOpen", None)
        }
    }
}

/// Builds the `keyServerOrder` field from the member's list of key servers. Returns `None` if the
/// member uses the group's default order.
fn build_key_server_order(
    device: &Device,
    group: &GdoiGroupBlock,
    plan: &ImportedGroup<'_>,
    notes: &mut ImportNotes,
) -> Option<YamlNode> {
    let mut order: Vec<i64> = Vec::new();
    for (line, address) in &group.key_servers {
        let mut known = (0..).zip(&plan.addresses);
        match known.find_map(|(ordinal, it)| (*it == Some(*address)).then_some(ordinal)) {
            Some(ordinal) if !order.contains(&ordinal) => order.push(ordinal),
            Some(_) => {}
            None => {
                let message = format!("{address} is not a key server of group `{}`", plan.name);
                notes.add(device.source, *line, Severity::Lost, message);
            }
        }
    }
    let is_default_order = (0..).zip(&order).all(|(index, ordinal)| *ordinal == index);
    (!is_default_order).then(|| YamlNode::list(order.into_iter().map(YamlNode::Number)))
}
