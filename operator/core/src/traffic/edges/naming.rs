//! Gives names to the peer and the exception of a counted flow.

use std::collections::HashMap;
use std::net::IpAddr;

use crds::feed::{CountedFlow, FlowDirection, Treatment};
use crds::policy::{Action, GroupPolicy};
use crds::v1alpha1::{Edge, GroupMember, Keying, PeerKind, Preset};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Pod;

use crate::pods::presets::preset_of_flow;
use crate::resources::group_member::pods::{pod_ip_addresses, workload_name};
use crate::resources::rule_expansion::covers_ports;
use crate::traffic::drops::DropKind;
use crate::traffic::explain::rules_in_order;

/// Time for which an address keeps the name of an owner that is gone, because counts arrive late.
const RETENTION_SECONDS: i64 = 180;
/// Longer names are cut, because a pod can name any owner.
const MAX_NAME_CHARS: usize = 253;

pub fn preset_label(preset: Preset) -> String {
    format!(
        "preset {}",
        serde_json::json!(preset).as_str().unwrap_or_default()
    )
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

/// The owners of the cluster's addresses.
#[derive(Debug, Default)]
pub struct PeerDirectory {
    owners: HashMap<IpAddr, (PeerKind, String, i64)>,
    networks: Vec<(IpNet, String)>,
    pub updated_at: i64,
}

impl PeerDirectory {
    /// Starts an update, in which the caller inserts all current owners.
    pub fn begin_update(&mut self, now: i64) {
        self.owners.retain(|_, it| now - it.2 < RETENTION_SECONDS);
        self.networks.clear();
        self.updated_at = now;
    }

    pub fn insert(
        &mut self,
        kind: PeerKind,
        namespace: &str,
        name: &str,
        networks: impl IntoIterator<Item = impl Into<IpNet>>,
    ) {
        let name = if kind == PeerKind::Node {
            String::new()
        } else {
            format!("{namespace}/{name:.MAX_NAME_CHARS$}")
        };
        for network in networks.into_iter().map(Into::into) {
            match crds::host::single_address(&network) {
                Some(address) => {
                    _ = self
                        .owners
                        .insert(address, (kind, name.clone(), self.updated_at))
                }
                None => self.networks.push((network, name.clone())),
            }
        }
    }

    fn find(&self, address: IpAddr) -> (PeerKind, String) {
        let behind_gateway = || {
            self.networks
                .iter()
                .find(|it| it.0.contains(&address))
                .map(|it| (PeerKind::Host, it.1.clone()))
        };
        let owner = self.owners.get(&address).map(|it| (it.0, it.1.clone()));
        owner
            .or_else(behind_gateway)
            .unwrap_or_else(|| (PeerKind::Address, address.to_string()))
    }

    /// `members` are the GroupMembers of `pod`, which counted `flow`.
    pub fn build_edge(
        &self,
        pod: &Pod,
        members: &[&GroupMember],
        policy: Option<&GroupPolicy>,
        flow: &CountedFlow,
        bytes: u64,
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
                if exception
                    .as_ref()
                    .is_some_and(|it| *it == preset_label(Preset::KubeletProbes)) =>
            {
                (PeerKind::Node, String::new())
            }
            Some(address) => self.find(address),
        };
        Edge {
            workload: format!("{:.MAX_NAME_CHARS$}", workload_name(pod)),
            keying: if flow.pair_keys {
                Keying::Pairs
            } else {
                Keying::Group
            },
            direction: flow.direction,
            peer_kind,
            peer,
            protocol_number: flow.protocol.into(),
            port: flow.port.into(),
            treatment: flow.treatment,
            exception,
            // Only known labels are stored, so a member cannot put its own text into the status.
            drop_reason: flow.drop_reason.as_deref().map(|label| {
                DropKind::find(label)
                    .map_or("other", |kind| kind.label)
                    .to_owned()
            }),
            bytes: bytes.try_into().unwrap_or(i64::MAX),
        }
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
        let for_pods = member
            .spec
            .bypass_pods
            .iter()
            .find(|it| it.name == without_suffix(entry));
        listed.or(for_pods.map(|it| bypass_label("bypassPods", &it.name)))
    })
}

fn name_deny_rule(policy: &GroupPolicy, pod: &Pod, flow: &CountedFlow) -> Option<String> {
    let peer = flow.peer?;
    let own = pod_ip_addresses(pod)
        .into_iter()
        .find(|it| it.is_ipv4() == peer.is_ipv4())?;
    let (client, server) = if flow.direction == FlowDirection::Outbound {
        (own, peer)
    } else {
        (peer, own)
    };
    let (association, rule) = rules_in_order(policy).into_iter().find(|(_, rule)| {
        rule.action == Action::Deny
            && rule.matches_pods(client, server)
            && rule.protocol.is_none_or(|it| it == flow.protocol)
            && (rule.source_ports.is_empty() || !rule.destination_ports.is_empty())
            && covers_ports(&rule.destination_ports, &[(flow.port, flow.port)])
    })?;
    Some(deny_rule_label(association, &rule.name))
}
