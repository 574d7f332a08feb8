//! `connectivity-test`: selects the pairs of members and the Services to probe, and prints the
//! results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::process::ExitCode;

use crds::policy::GroupPolicy;
use crds::services::{Endpoint, ServiceProtocol};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use operator_core::explain::Flow;
use operator_core::labels;
use operator_core::services::for_place;
use serde_json::json;

use super::Session;
use super::check::values;
use crate::cluster::connectivity::{Participant, Probe, difference, in_clear, passed, probe};
use crate::cluster::error::ClusterError;
use crate::cluster::table::{Column, render, whole};
use crate::cluster::{addresses, member, protected_flows, resources};
use crate::command::{Failure, verdict};

/// Maximum number of Service ports probed from each namespace.
const MAX_SERVICE_PORTS: usize = 32;

const PROBES: &[Column] = &[
    Column::new("FROM", "/from"),
    Column::new("TO", "/to"),
    Column::new("BY", "/by"),
    Column::new("ANSWERED", "/answered"),
    Column::new("IN-CLEAR", "/inClear"),
    Column::new("ERROR", "/error"),
];
const DIFFERENCES: &[Column] = &[
    Column::new("POD", "/pod"),
    Column::new("ENCRYPTED", "/encrypted"),
    Column::new("DECRYPTED", "/decrypted"),
    Column::new("CLEAR-DROPPED", "/clearDropped"),
    Column::new("DROPPED", "/dropped"),
];

impl Session {
    pub(super) async fn connectivity(&self, group: &str, most: u16) -> Result<ExitCode, Failure> {
        let to = &self.connection;
        let object = resources::group(to, group).await?;
        let policy = protected_flows::policy_of(to, group).await?;
        let all: Vec<Participant> = resources::member_pods(to, &object)
            .await?
            .into_iter()
            // Skip pods without a running member. A completed Job pod still reports an IP address.
            .filter(|(pod, _)| member::runs(pod))
            .filter_map(|(pod, member)| {
                let address = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
                Some(Participant {
                    pod: member::name(to, &pod),
                    namespace: pod.namespace()?,
                    place: addresses::place(&pod),
                    address,
                    bypass: member.spec.bypass,
                    direction: member.spec.direction,
                })
            })
            .collect();
        let members = spread(&all, most.into());
        if members.len() < 2 {
            return Err(Failure::usage(format!(
                "group {group} has {} pods with a running sidecar in namespace {}; the test needs at least two",
                members.len(),
                to.namespace
            )));
        }
        let mut pairs = Vec::new();
        for from in &members {
            for other in members.iter().filter(|other| other.pod != from.pod) {
                pairs.push((from, other, protected_flows::flow(&policy, from, other)));
            }
        }
        if pairs.iter().all(|(_, _, flow)| flow.is_none()) {
            let names: Vec<&str> = members.iter().map(|it| it.pod.as_str()).collect();
            return Err(Failure::usage(format!(
                "group {group} protects nothing between any two of {}, so there is nothing to test; `kubectl getvpn encrypt-status POD` shows the rules",
                names.join(", ")
            )));
        }
        let mut before = BTreeMap::new();
        for Participant { pod, .. } in &members {
            before.insert(pod.clone(), member::state(to, pod).await?);
        }
        let mut probes = Vec::new();
        for (from, other, flow) in pairs {
            probes.push(probe(to, &from.pod, &other.pod, flow).await);
        }
        let services = match self.probe_services(&policy, &members, &all).await {
            Err(error) if error.is_forbidden() => {
                runtime::complain!("note: Services are not tested: {error}");
                Vec::new()
            }
            result => result?,
        };
        let mut differences = Vec::new();
        for (pod, before) in &before {
            let after = member::state(to, pod).await?;
            differences.push(difference(pod, before, &after));
        }
        let whole_test = passed(&probes) && passed(&services);
        if self.output.is_whole() {
            let all = json!({"passed": whole_test, "probes": probes, "services": services, "members": differences});
            say_text!("{}", whole(self.output, &all));
        } else {
            probes.extend(services);
            say!("{}", render(self.output, &values(&probes), PROBES));
            let table = render(self.output, &values(&differences), DIFFERENCES);
            say!("All traffic of these members during the test\n{table}");
            let count = |answer| probes.iter().filter(|it| it.answered == answer).count();
            let (answered, silent) = (count(Some(true)), count(Some(false)));
            say!(
                "{answered} of {} probes got an encrypted response; unencrypted probe packets: {}",
                answered + silent,
                in_clear(&probes)
            );
        }
        Ok(verdict(whole_test))
    }

    /// Probes each Service whose endpoints are all in `members`, using one of the `clients` per
    /// namespace.
    async fn probe_services(
        &self,
        policy: &GroupPolicy,
        clients: &[Participant],
        all: &[Participant],
    ) -> Result<Vec<Probe>, ClusterError> {
        let (mut namespaces, mut services) = (Vec::new(), Vec::new());
        for namespace in BTreeSet::from_iter(clients.iter().map(|it| &it.namespace)) {
            let there = self.connection.within(namespace);
            let of_users = format!("!{}", labels::GROUP);
            let policies: Vec<NetworkPolicy> =
                there.list(Some(&of_users), "list NetworkPolicies").await?;
            if policies.is_empty() {
                services.extend(addresses::services(&there).await?);
                namespaces.push(namespace);
            } else {
                runtime::complain!(
                    "note: namespace {namespace} has NetworkPolicies, which may block probes; its Services are not tested"
                );
            }
        }
        let mut probes = Vec::new();
        for namespace in namespaces {
            let mut targets = BTreeMap::new();
            for from in clients.iter().filter(|it| it.namespace == *namespace) {
                // A connection to the client itself would not be encrypted.
                let is_protected = |endpoint: &Endpoint| {
                    let to = all
                        .iter()
                        .find(|it| it.address == endpoint.address && it.pod != from.pod);
                    to.is_some_and(|to| {
                        protected_flows::encrypts_tcp(policy, from, to, endpoint.port)
                    })
                };
                let is_reachable = |address: &IpAddr| address.is_ipv4() == from.address.is_ipv4();
                for service in for_place(&services, &from.place, &[]).services {
                    for mut port in service.ports {
                        port.endpoints.retain(|it| is_reachable(&it.address));
                        if port.protocol == ServiceProtocol::Tcp
                            && !port.endpoints.is_empty()
                            && port.endpoints.iter().all(is_protected)
                            && let Some(address) =
                                service.addresses.iter().copied().find(is_reachable)
                        {
                            targets.insert((service.name.clone(), port.port), (from, address));
                        }
                    }
                }
            }
            if targets.len() > MAX_SERVICE_PORTS {
                runtime::complain!(
                    "note: {MAX_SERVICE_PORTS} of {} Service ports are tested from {namespace}",
                    targets.len()
                );
            }
            for ((name, port), (from, destination)) in targets.into_iter().take(MAX_SERVICE_PORTS) {
                let flow = Flow {
                    source: from.address,
                    destination,
                    protocol: ServiceProtocol::Tcp.number(),
                    ports: Some((protected_flows::FREE, port)),
                };
                probes.push(
                    probe(
                        &self.connection,
                        &from.pod,
                        &format!("Service {name}"),
                        Some(flow),
                    )
                    .await,
                );
            }
        }
        Ok(probes)
    }
}

/// Selects up to `count` members, round-robin across namespaces.
fn spread(all: &[Participant], count: usize) -> Vec<Participant> {
    let namespaces = all.chunk_by(|a, b| a.namespace == b.namespace);
    let mut ranked: Vec<_> = namespaces.flat_map(|it| it.iter().enumerate()).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut chosen: Vec<_> = ranked
        .into_iter()
        .take(count)
        .map(|(_, it)| it.clone())
        .collect();
    chosen.sort_by(|a, b| a.pod.cmp(&b.pod));
    chosen
}
