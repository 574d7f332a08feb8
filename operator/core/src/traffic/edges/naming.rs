//! Gives names to the peer and the exception of a counted flow.

use crds::feed::{CountedFlow, FlowDirection, Treatment};
use crds::policy::{Action, GroupPolicy};
use crds::v1alpha1::{Edge, GroupMember, Keying, PeerKind, Preset};
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

use crate::pods::presets::preset_of_flow;
use crate::resources::rule_expansion::covers_ports;
use crate::traffic::drops::DropKind;
use crate::traffic::explain::rules_in_order;
use crate::workload::{Identity, Kind, Workload};

/// Longer names are cut, because a pod can name any owner.
const MAX_NAME_CHARS: usize = 253;

/// What has an address.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Owner<'a> {
    Workload(&'a Workload),
    Service(&'a Service),
    Node,
}

pub fn preset_label(preset: Preset) -> String {
    format!("preset {}", serde_json::json!(preset).as_str().unwrap_or_default())
}

pub fn is_preset_label(label: &str) -> bool {
    label.starts_with("preset ")
}

/// `list` is `bypass` or `bypassPods`.
pub fn bypass_label(list: &str, name: &str) -> String {
    format!("{list} {name}")
}

pub fn deny_rule_label(association: &str, rule: &str) -> String {
    format!("Deny rule {association}/{}", without_suffix(rule))
}

/// The operator appends a dot and more to the names of the entries that it derives.
fn without_suffix(name: &str) -> &str {
    name.split_once('.').map_or(name, |it| it.0)
}

/// `members` are the GroupMembers of `pod`, which counted `flow`. `owner` has the peer's address.
pub fn build_edge(
    pod: &Identity,
    members: &[&GroupMember],
    policy: Option<&GroupPolicy>,
    (flow, bytes): (&CountedFlow, u64),
    owner: Option<Owner<'_>>,
) -> Edge {
    let exception = match (flow.treatment, &flow.bypass) {
        (Treatment::Exception, Some(name)) => name_bypass(members, name),
        (Treatment::Exception, None) => policy.and_then(|it| name_deny_rule(it, pod, flow)),
        _ => None,
    };
    let (peer_kind, peer) = match flow.peer {
        None => (PeerKind::Overflow, String::new()),
        // Probes can come from an address that the Node does not list.
        Some(_)
            if exception.as_ref().is_some_and(|it| *it == preset_label(Preset::KubeletProbes)) =>
        {
            (PeerKind::Node, String::new())
        }
        Some(address) => match owner {
            Some(Owner::Node) => (PeerKind::Node, String::new()),
            Some(Owner::Service(service)) => {
                let namespace = service.namespace().unwrap_or_default();
                let name = service.name_any();
                (PeerKind::Service, format!("{namespace}/{name}"))
            }
            Some(Owner::Workload(peer)) => (
                match peer.kind {
                    Kind::Host => PeerKind::Host,
                    _ => PeerKind::Workload,
                },
                name_workload(peer),
            ),
            None => (PeerKind::Address, address.to_string()),
        },
    };
    Edge {
        workload: format!("{:.MAX_NAME_CHARS$}", pod.owner),
        keying: if flow.pair_keys { Keying::Pairs } else { Keying::Group },
        direction: flow.direction,
        peer_kind,
        peer,
        protocol_number: flow.protocol.into(),
        port: flow.port.into(),
        treatment: flow.treatment,
        exception,
        // Only known labels are stored, so a member cannot put its own text into the status.
        drop_reason: flow
            .drop_reason
            .as_deref()
            .map(|label| DropKind::find(label).map_or("other", |kind| kind.label).to_owned()),
        relation: None,
        bytes: bytes.try_into().unwrap_or(i64::MAX),
    }
}

/// The result comes from the resources, so a member cannot invent an exception.
fn name_bypass(members: &[&GroupMember], entry: &str) -> Option<String> {
    if let Some(preset) = preset_of_flow(entry) {
        return Some(preset_label(preset));
    }
    members.iter().find_map(|member| {
        let listed = member
            .spec
            .bypass
            .iter()
            .find(|it| it.name == entry)
            .map(|it| bypass_label("bypass", &it.name));
        let for_pods = member.spec.bypass_pods.iter().find(|it| it.name == without_suffix(entry));
        listed.or(for_pods.map(|it| bypass_label("bypassPods", &it.name)))
    })
}

fn name_deny_rule(policy: &GroupPolicy, pod: &Identity, flow: &CountedFlow) -> Option<String> {
    let peer = flow.peer?;
    let own = pod.addresses.iter().copied().find(|it| it.is_ipv4() == peer.is_ipv4())?;
    let (client, server) =
        if flow.direction == FlowDirection::Outbound { (own, peer) } else { (peer, own) };
    let (association, rule) = rules_in_order(policy).into_iter().find(|(_, rule)| {
        rule.action == Action::Deny
            && rule.matches_pods(client, server)
            && rule.protocol.is_none_or(|it| it == flow.protocol)
            && (rule.source_ports.is_empty() || !rule.destination_ports.is_empty())
            && covers_ports(&rule.destination_ports, &[(flow.port, flow.port)])
    })?;
    Some(deny_rule_label(association, &rule.name))
}

/// Returns the name under which an edge has the traffic with `peer`.
pub fn name_workload(peer: &Identity) -> String {
    format!("{}/{:.MAX_NAME_CHARS$}", peer.namespace, peer.owner)
}
