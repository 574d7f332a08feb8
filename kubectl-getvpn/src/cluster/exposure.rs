//! Maps the remote addresses of unencrypted flows to pod, Service and node names. Also generates
//! the `bypass` settings that exempt these flows from encryption.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crds::v1alpha1::{ExposedFlow, ExposureReason, FlowDirection, GroupMember};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use operator_core::objects::fingerprint;
use operator_core::objects::labels::{Labels, NAMESPACE_NAME_LABEL};
use operator_core::pods::node_context::node_source_addresses;
use operator_core::pods::services::cluster_ips_of_service;
use operator_core::resources::group_member::pods::{
    is_finished, owning_workload, pod_ip_addresses, uses_host_network,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::addresses::namespaced_name;
use super::hosts::has_address;

/// Label keys that identify a workload and do not change during a rollout.
const WORKLOAD_LABEL_KEYS: [&str; 8] = [
    "app.kubernetes.io/name",
    "app.kubernetes.io/instance",
    "app.kubernetes.io/component",
    "app",
    "component",
    "k8s-app",
    "name",
    "run",
];

/// Tolerance for comparing the time of a flow with the lifetime of a pod, in seconds.
const TIME_TOLERANCE_SECONDS: i64 = 90;

/// The remote end of a flow.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FlowPeer {
    name: String,
    /// The namespace and labels that select the peer's workload. `None` unless the peer is a pod
    /// with workload labels.
    selector: Option<(String, Labels)>,
    is_pod: bool,
}

/// An index from IP address to the pod, Service or node that owns it.
#[derive(Default)]
pub struct PeerIndex {
    /// The owners of each address, with the Unix times between which they may have had it.
    owners: BTreeMap<IpAddr, Vec<(FlowPeer, RangeInclusive<i64>)>>,
    /// The networks from which pods may get their addresses.
    pod_networks: BTreeSet<IpNet>,
    hosts: Vec<GroupMember>,
}

/// Aggregated flows between two workloads on one port.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct UnencryptedFlowRow {
    pub workload: String,
    pub peer: String,
    pub addresses: BTreeSet<IpAddr>,
    pub direction: FlowDirection,
    pub protocol_number: i32,
    pub port: i32,
    pub reason: ExposureReason,
    pub last_seen_time: Time,
    /// Whether the peer is or was a pod, whose address the next pod may get.
    pub is_pod: bool,
    #[serde(skip)]
    selector: Option<(String, Labels)>,
}

impl PeerIndex {
    pub fn new(pods: &[Pod], services: &[Service], nodes: &[Node]) -> Self {
        let mut owners = BTreeMap::<_, Vec<_>>::new();
        let mut add = |addresses: Vec<IpAddr>, peer: FlowPeer, time: RangeInclusive<i64>| {
            for address in addresses {
                owners.entry(address).or_default().push((peer.clone(), time.clone()));
            }
        };
        let nodes_and_services = nodes
            .iter()
            .map(|it| (node_source_addresses(it, &|_| false), format!("node {}", it.name_any())))
            .chain(services.iter().map(|it| {
                (cluster_ips_of_service(it), format!("Service {}", namespaced_name(it)))
            }));
        for (addresses, name) in nodes_and_services {
            add(addresses, FlowPeer { name, selector: None, is_pod: false }, i64::MIN..=i64::MAX);
        }
        let cidrs = nodes.iter().flat_map(|it| &it.spec).flat_map(|it| &it.pod_cidrs).flatten();
        let mut pod_networks: BTreeSet<IpNet> = cidrs.filter_map(|it| it.parse().ok()).collect();
        for pod in pods.iter().filter(|it| !uses_host_network(it)) {
            for address in pod_ip_addresses(pod) {
                // Many network plugins ignore the nodes' CIDRs, so assume a usual pool size.
                if !pod_networks.iter().any(|it| it.contains(&address)) {
                    let pool = IpNet::new(address, if address.is_ipv4() { 16 } else { 64 });
                    pod_networks.extend(pool.map(|it| it.trunc()));
                }
            }
            let namespace = pod.namespace().unwrap_or_default();
            let mut labels = pod.labels().clone();
            labels.retain(|key, _| WORKLOAD_LABEL_KEYS.contains(&key.as_str()));
            let name = owning_workload(pod)
                .map_or_else(|| namespaced_name(pod), |(_, name)| format!("{namespace}/{name}"));
            let selector = (!labels.is_empty()).then_some((namespace, labels));
            add(pod_ip_addresses(pod), FlowPeer { name, selector, is_pod: true }, lifetime(pod));
        }
        Self { owners, pod_networks, hosts: Vec::new() }
    }

    pub fn with_hosts(self, hosts: Vec<GroupMember>) -> Self {
        Self { hosts, ..self }
    }

    /// Returns the owner that `address` had at `time`.
    fn find_owner(&self, address: IpAddr, time: &Time) -> FlowPeer {
        let owners = self.owners.get(&address).into_iter().flatten();
        let owners = owners.filter(|(_, lifetime)| lifetime.contains(&time.0.as_second()));
        let latest = owners.max_by_key(|(_, lifetime)| *lifetime.start());
        latest.map_or_else(
            || FlowPeer {
                name: self
                    .hosts
                    .iter()
                    .find(|it| has_address(it, address))
                    .map_or_else(|| address.to_string(), |it| format!("host {}", it.name_any())),
                selector: None,
                is_pod: self.pod_networks.iter().any(|it| it.contains(&address)),
            },
            |(peer, _)| peer.clone(),
        )
    }

    /// Aggregates flows into rows, merging peers that belong to the same workload.
    pub fn aggregate_flows(&self, flows: &[ExposedFlow]) -> Vec<UnencryptedFlowRow> {
        let mut rows = BTreeMap::new();
        for (flow, address) in flows.iter().filter_map(|it| Some((it, it.peer.parse().ok()?))) {
            let peer = self.find_owner(address, &flow.last_seen_time);
            let ExposedFlow { direction, protocol_number, port, reason, .. } = *flow;
            let key = (&flow.workload, reason, direction, peer.clone(), protocol_number, port);
            let row = rows.entry(key).or_insert_with(|| UnencryptedFlowRow {
                workload: flow.workload.clone(),
                peer: peer.name,
                addresses: BTreeSet::new(),
                direction,
                protocol_number,
                port,
                reason,
                last_seen_time: flow.last_seen_time.clone(),
                is_pod: peer.is_pod,
                selector: peer.selector,
            });
            row.addresses.insert(address);
            row.last_seen_time.0 = row.last_seen_time.0.max(flow.last_seen_time.0);
        }
        rows.into_values().collect()
    }
}

/// Returns the Unix times between which a pod may have sent packets.
fn lifetime(pod: &Pod) -> RangeInclusive<i64> {
    let start = pod.metadata.creation_timestamp.as_ref().map(|it| it.0.as_second());
    let containers = pod.status.iter().flat_map(|it| &it.container_statuses).flatten();
    let exits =
        containers.filter_map(|it| it.state.as_ref()?.terminated.as_ref()?.finished_at.as_ref());
    let end = if is_finished(pod) {
        exits.map(|it| it.0.as_second() + TIME_TOLERANCE_SECONDS).max().unwrap_or(i64::MIN)
    } else {
        i64::MAX
    };
    start.map_or(i64::MIN, |it| it - TIME_TOLERANCE_SECONDS)..=end
}

impl UnencryptedFlowRow {
    /// Returns whether the peer is a pod for which no exception can be proposed.
    pub fn is_unselectable_pod(&self) -> bool {
        self.is_pod && (self.selector.is_none() || self.protocol().is_none())
    }

    /// Returns whether these flows would be blocked by `outsiders: Deny`, the setting that rejects
    /// traffic from non-members.
    pub fn is_inbound_from_non_member(&self) -> bool {
        self.direction == FlowDirection::Inbound
            && matches!(self.reason, ExposureReason::Outsider | ExposureReason::Refused)
    }

    /// Returns "TCP" or "UDP". Returns `None` for other protocols, because the custom resources
    /// support ports only for these two.
    pub fn protocol(&self) -> Option<&'static str> {
        match self.protocol_number {
            6 => Some("TCP"),
            17 => Some("UDP"),
            _ => None,
        }
    }
}

/// Builds the `bypassPods` and `bypass` entries that would allow the given inbound flows without
/// encryption. No entry names a pod's address.
pub fn build_bypass_entries(rows: &[UnencryptedFlowRow]) -> BTreeMap<&'static str, Vec<Value>> {
    let mut entries = BTreeMap::<String, (&str, Value, BTreeSet<i32>)>::new();
    for row in rows.iter().filter(|it| !it.is_unselectable_pod()) {
        let (list, peer_entries) = match &row.selector {
            Some((namespace, labels)) if row.protocol().is_some() => {
                let namespace = json!({ "matchLabels": { NAMESPACE_NAME_LABEL: namespace } });
                (
                    "bypassPods",
                    vec![
                        json!({ "namespaceSelector": namespace, "podSelector": { "matchLabels": labels } }),
                    ],
                )
            }
            _ => (
                "bypass",
                row.addresses
                    .iter()
                    .map(|it| json!({ "destination": IpNet::from(*it).to_string() }))
                    .collect(),
            ),
        };
        for mut entry in peer_entries {
            match row.protocol() {
                Some(name) => entry["protocol"] = json!(name),
                None => entry["protocolNumber"] = json!(row.protocol_number),
            }
            let words: Vec<&str> = row
                .peer
                .split(|it: char| !it.is_ascii_alphanumeric())
                .filter(|it| !it.is_empty())
                .collect();
            let name = format!(
                "from-{:.50}-{:.6}",
                words.join("-").to_lowercase(),
                fingerprint::hash_hex(&entry)
            );
            let (_, _, ports) = entries.entry(name).or_insert((list, entry, BTreeSet::new()));
            ports.extend(row.protocol().map(|_| row.port));
        }
    }
    let mut lists = BTreeMap::<_, Vec<Value>>::new();
    for (name, (list, mut entry, ports)) in entries {
        entry["name"] = json!(name);
        if !ports.is_empty() {
            entry["sourcePorts"] = ports.iter().map(ToString::to_string).collect();
        }
        lists.entry(list).or_default().push(entry);
    }
    lists
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_pods_share_one_bypass_entry_and_other_peers_use_addresses() {
        let pod = |address: &str| {
            let owner = json!({ "kind": "ReplicaSet", "name": "nginx-5d", "controller": true });
            let labels = json!({ "app": "nginx", "pod-template-hash": "5d" });
            let metadata = json!({ "namespace": "edge", "name": address, "labels": labels, "ownerReferences": [owner] });
            serde_json::from_value(json!({ "metadata": metadata, "status": { "podIP": address } }))
                .expect("a pod")
        };
        let flows = [
            ("10.1.0.1", 6, 80),
            ("10.1.0.2", 6, 80),
            ("10.1.0.2", 6, 443),
            ("2001:db8::", 58, 0),
            // A pod that is gone, and a protocol that `bypassPods` cannot name.
            ("10.1.7.7", 6, 80),
            ("10.1.0.1", 1, 0),
        ];
        let flows = flows.map(|(peer, protocol_number, port)| ExposedFlow {
            workload: "web".to_owned(),
            peer: peer.to_owned(),
            direction: FlowDirection::Inbound,
            protocol_number,
            port,
            reason: ExposureReason::Outsider,
            last_seen_time: Time(Default::default()),
        });
        let rows =
            PeerIndex::new(&["10.1.0.1", "10.1.0.2"].map(pod), &[], &[]).aggregate_flows(&flows);
        let peers: Vec<_> = rows.iter().map(|it| (it.peer.as_str(), it.addresses.len())).collect();
        assert_eq!(
            peers,
            [
                ("10.1.7.7", 1),
                ("2001:db8::", 1),
                ("edge/nginx", 1),
                ("edge/nginx", 2),
                ("edge/nginx", 1)
            ]
        );
        let lists = build_bypass_entries(&rows);
        let ([pods], [other]) = (&lists["bypassPods"][..], &lists["bypass"][..]) else {
            panic!("{lists:?}")
        };
        assert_eq!(pods["podSelector"], json!({ "matchLabels": { "app": "nginx" } }));
        assert_eq!(pods["sourcePorts"], json!(["80", "443"]));
        assert_eq!(
            *other,
            json!({ "name": other["name"], "destination": "2001:db8::/128", "protocolNumber": 58 })
        );
    }
}
