//! Maps the remote addresses of unencrypted flows to pod, Service and node names.

pub mod exceptions;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use crds::v1alpha1::{ExposedFlow, ExposureReason, FlowDirection, GroupMember};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use operator_core::objects::labels::{Labels, contains_all};
use operator_core::pods::node_context::node_source_addresses;
use operator_core::pods::services::{
    cluster_ips_of_service, external_ips_of_service, load_balancer_ips, resolve_port,
};
use operator_core::resources::group_member::pods::{
    all_containers, is_finished, owning_workload, pod_ip_addresses, uses_host_network,
};
use serde::Serialize;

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
    /// By cluster IP and port.
    backends: BTreeMap<(IpAddr, i32), Backend>,
}

/// The pods behind a port of a Service.
struct Backend {
    selector: (String, Labels),
    port: i32,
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
    /// The server's port after a Service has translated it.
    #[serde(skip)]
    target_port: i32,
    /// Whether nothing in the cluster has the peer's address.
    #[serde(skip)]
    is_unowned: bool,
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
                let mut addresses = cluster_ips_of_service(it);
                addresses.extend(load_balancer_ips(it));
                addresses.extend(external_ips_of_service(it));
                (addresses, format!("Service {}", namespaced_name(it)))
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
        let backends = services.iter().flat_map(|service| list_backends(service, pods)).collect();
        Self { owners, pod_networks, hosts: Vec::new(), backends }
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
            let backend = self.backends.get(&(address, port));
            let backend = backend.filter(|_| direction == FlowDirection::Outbound);
            // A Service's other addresses need another kind of exception than its cluster IPs.
            let server = (peer.clone(), backend.is_some());
            let key = (&flow.workload, reason, direction, server, protocol_number, port);
            let row = rows.entry(key).or_insert_with(|| UnencryptedFlowRow {
                is_unowned: !peer.is_pod && peer.name == flow.peer,
                target_port: backend.map_or(port, |backend| backend.port),
                workload: flow.workload.clone(),
                peer: peer.name,
                addresses: BTreeSet::new(),
                direction,
                protocol_number,
                port,
                reason,
                last_seen_time: flow.last_seen_time.clone(),
                is_pod: peer.is_pod,
                selector: backend.map(|backend| backend.selector.clone()).or(peer.selector),
            });
            row.addresses.insert(address);
            row.last_seen_time.0 = row.last_seen_time.0.max(flow.last_seen_time.0);
        }
        rows.into_values().collect()
    }
}

/// Leaves out the ports of a Service without a selector, and those whose name no pod has.
fn list_backends(service: &Service, pods: &[Pod]) -> Vec<((IpAddr, i32), Backend)> {
    let Some(spec) = &service.spec else {
        return Vec::new();
    };
    let Some(labels) = spec.selector.as_ref().filter(|labels| !labels.is_empty()) else {
        return Vec::new();
    };
    let own = pods.iter().filter(|pod| pod.metadata.namespace == service.metadata.namespace);
    let containers = own.filter(|pod| contains_all(pod.labels(), labels)).flat_map(all_containers);
    let named: Vec<_> =
        containers.flat_map(|container| &container.ports).flatten().cloned().collect();
    let mut backends = Vec::new();
    for port in spec.ports.iter().flatten() {
        let target = match &port.target_port {
            Some(target) => resolve_port(target, &named).map(i32::from),
            None => Some(port.port),
        };
        for (address, target) in cluster_ips_of_service(service)
            .into_iter()
            .filter_map(|address| Some((address, target?)))
        {
            let selector = (service.namespace().unwrap_or_default(), labels.clone());
            backends.push(((address, port.port), Backend { selector, port: target }));
        }
    }
    backends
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

    /// Returns whether `outgoingPlaintext: Deny` would drop these flows.
    pub fn is_outgoing_plaintext(&self) -> bool {
        self.direction == FlowDirection::Outbound && self.reason != ExposureReason::Exception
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
