//! Converts an IOS group and its key servers to a GetVpnGroup.

use std::net::IpAddr;

use super::timing::{self, TimingSettings};
use super::{ImportedGroup, access_control, registration};
use crate::import::cisco_ios::address;
use crate::import::cisco_ios::device::{Device, GdoiGroupBlock, GroupIdentity, ServerLocalBlock};
use crate::import::cisco_ios::note::{ImportNotes, Severity};
use crate::import::yaml::YamlNode;

/// Maximum number of key servers in a group.
pub(super) const MAX_KEY_SERVERS: usize = 8;

/// Builds a getvpn resource with the given kind, name and spec.
pub(super) fn build_resource(kind: &'static str, name: &str, spec: YamlNode) -> YamlNode {
    YamlNode::new_mapping()
        .with_field("apiVersion", format!("{}/{}", crds::GROUP, crds::VERSION))
        .with_field("kind", kind)
        .with_field("metadata", YamlNode::mapping_with_name(name))
        .with_field("spec", spec)
}

/// Returns the addresses of a group's key servers. The list starts with the first imported key
/// server, followed by its redundancy (COOP) peers.
pub(super) fn key_server_addresses(
    plan: &ImportedGroup<'_>,
    notes: &mut ImportNotes,
) -> Vec<Option<IpAddr>> {
    let (device, group, server) = plan.first_key_server();
    let mut addresses = vec![server.address];
    for peer in &server.peers {
        if !addresses.contains(&Some(*peer)) {
            addresses.push(Some(*peer));
        }
    }
    if addresses.len() > MAX_KEY_SERVERS {
        let message = format!(
            "group `{}` has {} key servers; the maximum is {MAX_KEY_SERVERS}",
            group.name,
            addresses.len()
        );
        notes.add(device.source, server.line, Severity::Lost, message);
        addresses.truncate(MAX_KEY_SERVERS);
    }
    addresses
}

pub(super) fn build_group(
    plan: &ImportedGroup<'_>,
    devices: &[Device],
    notes: &mut ImportNotes,
) -> YamlNode {
    let (device, _, server) = plan.first_key_server();
    let timing = timing::convert(device, server, notes);
    if let Some((line, label)) = &server.signing_key {
        let message = format!(
            "the RSA key `{label}` is not part of the configuration text; the key servers generate a new 3072-bit key (`kubectl getvpn rsa import {} --file FILE --label LABEL` imports an existing key)",
            plan.name
        );
        notes.add(device.source, *line, Severity::Hint, message);
    }
    let access = access_control::convert(plan, notes);
    let joins = |it: &GdoiGroupBlock| it.server.is_none() && it.identity == Some(plan.identity);
    let is_member = |device: &&Device| device.groups.iter().any(joins);
    let members: Vec<&Device> = devices.iter().filter(is_member).collect();
    let redundant = plan.addresses.len() > 1;
    let spec = build_base_group_spec(plan, notes)
        .with_field("keyServers", build_key_servers_field(plan, notes))
        .with_field("authentication", access.authentication)
        .with_optional_field("identity", access.identity)
        .with_optional_field("authorization", access.authorization)
        .with_optional_field(
            "registration",
            registration::build_registration_field(device, &members, redundant, notes),
        )
        .with_optional_field(
            "traffic",
            add_traffic_key_lifetimes(YamlNode::new_mapping(), &timing).none_if_empty(),
        )
        .with_field("rekey", build_rekey_field(device, server, &timing, notes));
    build_resource("GetVpnGroup", &plan.name, spec)
}

/// Converts an IOS group identity to a 31-bit `groupID`.
pub(super) fn identity_to_group_id(identity: GroupIdentity) -> u32 {
    let number = match identity {
        GroupIdentity::Number(number) => number,
        GroupIdentity::Address(address) => u32::from(address),
    };
    number & 0x7fff_ffff
}

/// Starts a GetVpnGroup `spec` with the fields `groupID`, `description` and `direction`.
pub(super) fn build_base_group_spec(plan: &ImportedGroup<'_>, notes: &mut ImportNotes) -> YamlNode {
    let (device, group, server) = plan.first_key_server();
    let original = match plan.identity {
        GroupIdentity::Number(number) => number.to_string(),
        GroupIdentity::Address(address) => address.to_string(),
    };
    let id = identity_to_group_id(plan.identity);
    if plan.identity != GroupIdentity::Number(id) {
        let message = format!(
            "identity {original} becomes group ID {id}, which members must use; group IDs are numbers up to 2147483647"
        );
        notes.add(device.source, group.line, Severity::Changed, message);
    }
    let text = match &device.hostname {
        Some(host) => format!("Imported from group {} of {host}", group.name),
        None => format!("Imported from group {}", group.name),
    };
    YamlNode::new_mapping()
        .with_field("groupID", i64::from(id))
        .with_field("description", text.chars().take(250).collect::<String>())
        .with_optional_field("direction", server.receive_only.then_some("ReceiveOnly"))
}

/// Adds the traffic key lifetimes to the YAML mapping for `spec.traffic`.
pub(super) fn add_traffic_key_lifetimes(node: YamlNode, timing: &TimingSettings) -> YamlNode {
    node.with_optional_field("lifetimeSeconds", timing.traffic_seconds)
        .with_optional_field("lifetimeKilobytes", timing.traffic_kilobytes)
}

fn build_key_servers_field(plan: &ImportedGroup<'_>, notes: &mut ImportNotes) -> YamlNode {
    let (device, _, first) = plan.first_key_server();
    let mut priorities = Vec::new();
    for (server_device, _, server) in &plan.servers {
        let ordinal = plan
            .addresses
            .iter()
            .position(|address| address.is_some() && *address == server.address)
            .or_else(|| server.address.is_none().then_some(0));
        let (Some(ordinal), Some((line, priority))) = (ordinal, server.priority) else {
            continue;
        };
        if !(1..=255).contains(&priority) {
            let message = format!("priority {priority} is out of range; it must be 1 to 255");
            notes.add(server_device.source, line, Severity::Lost, message);
            continue;
        }
        if priorities.iter().all(|(other, _)| *other != ordinal) {
            priorities.push((ordinal, priority));
        }
    }
    if priorities.iter().any(|(_, priority)| *priority > 100) {
        let distinct = operator_core::objects::list_utils::sorted_unique(
            priorities.iter().map(|(_, priority)| *priority),
        );
        for (_, priority) in &mut priorities {
            // Renumber the key server priorities by rank: the highest becomes 100, the next 99, and
            // so on.
            *priority =
                distinct.iter().filter(|other| **other > *priority).fold(100, |rank, _| rank - 1);
        }
        let message = "priorities above 100 are not supported; all priorities were renumbered in the same order";
        notes.add(device.source, first.line, Severity::Changed, message);
    }
    let unknown = plan.addresses.len().saturating_sub(priorities.len());
    if unknown > 0 && !priorities.is_empty() {
        let message = format!(
            "priorities of {unknown} more key servers are in their own configurations; import those together with this one, or set `keyServers.priorities`"
        );
        notes.add(device.source, first.line, Severity::Hint, message);
    }
    let priorities = priorities.into_iter().map(|(ordinal, priority)| {
        YamlNode::new_mapping()
            .with_field("ordinal", i64::try_from(ordinal).unwrap_or(0))
            .with_field("priority", priority)
    });
    let detection = device.ike.keepalive.map(|keepalive| {
        let seconds = keepalive.seconds.clamp(10, 3_600);
        if seconds != keepalive.seconds {
            let message =
                format!("the keepalive interval of {} s becomes {seconds} s", keepalive.seconds);
            notes.add(device.source, keepalive.line, Severity::Changed, message);
        }
        let mode = if keepalive.periodic { "Periodic" } else { "OnDemand" };
        let retry = keepalive.retry.map(|retry| retry.clamp(2, 60));
        YamlNode::new_mapping()
            .with_field("mode", mode)
            .with_field("periodSeconds", seconds)
            .with_optional_field("retryPeriodSeconds", retry)
    });
    YamlNode::new_mapping()
        .with_field("replicas", i64::try_from(plan.addresses.len()).unwrap_or(1))
        .with_optional_field("priorities", YamlNode::list(priorities).none_if_empty())
        .with_optional_field("deadPeerDetection", detection)
}

pub(super) fn build_rekey_field(
    device: &Device,
    server: &ServerLocalBlock,
    timing: &TimingSettings,
    notes: &mut ImportNotes,
) -> YamlNode {
    let multicast = build_multicast_field(device, server, notes);
    let retransmit = timing.retransmit.map(|(attempts, period)| {
        YamlNode::new_mapping().with_field("attempts", attempts).with_field("periodSeconds", period)
    });
    let transport = multicast.as_ref().map_or("Unicast", |_| "Multicast");
    YamlNode::new_mapping()
        .with_field("transport", transport)
        .with_optional_field("multicast", multicast)
        .with_optional_field("kekLifetimeSeconds", timing.kek_seconds)
        .with_optional_field("leadTimeSeconds", timing.lead_seconds)
        .with_optional_field("retransmit", retransmit)
}

/// Builds the `rekey.multicast` field, or returns `None` for unicast rekeys. IOS uses multicast
/// unless `rekey transport unicast` is set.
fn build_multicast_field(
    device: &Device,
    server: &ServerLocalBlock,
    notes: &mut ImportNotes,
) -> Option<YamlNode> {
    let mut changed = |line, message: &str| {
        notes.add(device.source, line, Severity::Changed, message);
        None
    };
    let (line, name) = match (&server.rekey_address, server.unicast) {
        (Some(address), false) => address,
        (None, true) => return None,
        (None, false) => {
            let message =
                "rekeys are multicast, but there is no `rekey address`; unicast is used instead";
            return changed(server.line, message);
        }
        (Some((line, _)), true) => {
            let message = "rekeys use unicast, so the multicast address is ignored";
            return changed(*line, message);
        }
    };
    let entry = device
        .access_lists
        .get(name)
        .and_then(|list| list.entries.iter().find(|entry| entry.permit));
    let address = entry
        .and_then(|entry| entry.destination.nets.first())
        .filter(|net| net.prefix_len() == net.max_prefix_len())
        .map(ipnet::IpNet::addr)
        .filter(|address| address::is_routable_multicast(*address));
    let (Some(entry), Some(address)) = (entry, address) else {
        let message = format!(
            "the access list `{name}` contains no routable multicast address; rekeys use unicast instead"
        );
        return changed(*line, &message);
    };
    let port = entry.destination.ports.first().map(|(port, _)| *port);
    Some(
        YamlNode::new_mapping()
            .with_field("address", address.to_string())
            .with_optional_field("port", port.filter(|port| *port > 0).map(i64::from)),
    )
}
