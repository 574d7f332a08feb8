//! The `connectivity-test` command, which probes members and Services and prints the results.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::process::ExitCode;

use crds::policy::GroupPolicy;
use crds::services::{Endpoint, ServiceProtocol};
use crds::v1alpha1::GroupMember;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt;
use operator_core::objects::labels;
use operator_core::objects::list_utils::counted;
use operator_core::pods::services::build_pod_dnat_table;
use operator_core::resources::group_member::pods::all_containers;
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::host;
use operator_core::traffic::explain::Flow;
use serde_json::json;

use super::ClusterSession;
use super::diagnostics::to_json_values;
use crate::cluster::connectivity::{
    MemberUnderTest, ProbeReport, all_probes_passed, compute_counter_delta,
    count_plaintext_packets, send_probe,
};
use crate::cluster::error::ClusterError;
use crate::cluster::hosts::list_hosts;
use crate::cluster::table::{Column, render, render_structured};
use crate::cluster::{addresses, member, protected_flows, resources};
use crate::command::{CommandError, exit_code_for_checks};

/// Maximum number of Service ports probed from each namespace.
const MAX_PROBED_SERVICE_PORTS: usize = 32;

/// Container names of service mesh sidecars.
const MESH_PROXIES: [&str; 4] =
    ["istio-proxy", "linkerd-proxy", "kuma-sidecar", "consul-dataplane"];

const PROBE_COLUMNS: &[Column] = &[
    Column::new("FROM", "/from"),
    Column::new("TO", "/to"),
    Column::new("BY", "/by"),
    Column::new("ANSWERED", "/answered"),
    Column::new("IN-CLEAR", "/inClear"),
    Column::new("ERROR", "/error"),
];
const COUNTER_COLUMNS: &[Column] = &[
    Column::new("POD", "/pod"),
    Column::new("ENCRYPTED", "/encrypted"),
    Column::new("DECRYPTED", "/decrypted"),
    Column::new("CLEAR-DROPPED", "/clearDropped"),
    Column::new("DROPPED", "/dropped"),
];

impl ClusterSession {
    pub(super) async fn run_connectivity_test(
        &self,
        group: &str,
        max_members: u16,
    ) -> Result<ExitCode, CommandError> {
        let connection = &self.connection;
        let object = resources::get_group(connection, group).await?;
        let policy = protected_flows::load_policy(connection, group).await?;
        let pods = resources::list_member_pods(connection, &object).await?;
        let has_mesh = pods
            .iter()
            .flat_map(|(pod, _)| all_containers(pod))
            .any(|it| MESH_PROXIES.contains(&it.name.as_str()));
        let mut all: Vec<MemberUnderTest> = pods
            .into_iter()
            // Skip pods whose member process is not running. Checking for a pod IP is not enough,
            // because completed Job pods keep their IP.
            .filter(|(pod, _)| member::has_running_member(pod))
            .filter_map(|(pod, member)| {
                let address = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
                Some(MemberUnderTest {
                    pod: member::namespace_relative_name(connection, &pod),
                    namespace: pod.namespace()?,
                    location: addresses::pod_location(&pod),
                    address,
                    bypass: member.spec.bypass,
                    direction: member.spec.direction,
                })
            })
            .collect();
        let members = select_members_round_robin(&all, max_members.into());
        let mut hosts = list_hosts(connection).await?;
        hosts.retain(|it| {
            host::is_on_roster(it) && GroupKey::from_member(it) == GroupKey::from_group(&object)
        });
        let hosts: Vec<_> = hosts
            .into_iter()
            .filter_map(|it| to_probe_target(it, members.first()?.address))
            .collect();
        all.extend_from_slice(&hosts);
        if members.len() + hosts.len() < 2 {
            return Err(CommandError::usage_error(format!(
                "group {group} has {} with a running member in namespace {}; the test needs at least two",
                counted(members.len(), "pod", "pods"),
                connection.namespace
            )));
        }
        let mut pairs = Vec::new();
        for from in &members {
            for peer in members.iter().filter(|peer| peer.pod != from.pod) {
                pairs.push((from, peer, protected_flows::find_encrypted_flow(&policy, from, peer)));
            }
        }
        for (from, host) in members.iter().flat_map(|from| hosts.iter().map(move |it| (from, it))) {
            match protected_flows::find_encrypted_flow(&policy, from, host) {
                Some(flow) if flow.protocol == ServiceProtocol::Udp.number() => {
                    runtime::print_error!(
                        "note: {} is not tested from {}, because a host answers no UDP probe",
                        host.pod,
                        from.pod
                    )
                }
                flow => pairs.push((from, host, flow)),
            }
        }
        if pairs.iter().all(|(_, _, flow)| flow.is_none()) {
            let names: Vec<&str> = members.iter().map(|it| it.pod.as_str()).collect();
            return Err(CommandError::usage_error(format!(
                "group {group} encrypts no traffic between the pods {}, so there is nothing to test; `kubectl getvpn encrypt-status POD` shows the rules",
                names.join(", ")
            )));
        }
        let mut before = BTreeMap::new();
        for MemberUnderTest { pod, .. } in &members {
            before.insert(pod.clone(), member::fetch_status_report(connection, pod).await?);
        }
        let mut probes = Vec::new();
        for (from, peer, flow) in pairs {
            let probe = send_probe(connection, &from.pod, &peer.pod, flow).await;
            // Each of these takes seconds, and the table comes last.
            if probe.answered == Some(false) {
                runtime::print_error!("note: {} gets no response from {}", from.pod, peer.pod);
            }
            probes.push(probe);
        }
        if has_mesh {
            runtime::print_error!(
                "note: Services are not tested, because a service mesh would answer the probes"
            );
        }
        let clients = if has_mesh { &[] } else { &members[..] };
        let services = match self.probe_services(&policy, clients, &all).await {
            Err(error) if error.is_forbidden() => {
                runtime::print_error!("note: Services are not tested: {error}");
                Vec::new()
            }
            result => result?,
        };
        let mut deltas = Vec::new();
        for (pod, before) in &before {
            let after = member::fetch_status_report(connection, pod).await?;
            deltas.push(compute_counter_delta(pod, before, &after));
        }
        let success = all_probes_passed(&probes) && all_probes_passed(&services);
        if self.output.is_structured() {
            let all = json!({"passed": success, "probes": probes, "services": services, "members": deltas});
            try_print!("{}", render_structured(self.output, &all));
        } else {
            probes.extend(services);
            try_println!("{}", render(self.output, &to_json_values(&probes), PROBE_COLUMNS));
            let table = render(self.output, &to_json_values(&deltas), COUNTER_COLUMNS);
            try_println!("All traffic of these members during the test\n{table}");
            let count = |expected| probes.iter().filter(|it| it.answered == expected).count();
            let answered = count(Some(true));
            let unanswered = count(Some(false));
            try_println!(
                "{answered} of {} probes got an encrypted response; unencrypted probe packets: {}",
                answered + unanswered,
                count_plaintext_packets(&probes)
            );
            if unanswered > 0 {
                runtime::print_error!(
                    "note: members need UDP port 4500 between their addresses. Once an application has tried a blocked path for a minute, `kubectl getvpn diagnose` names its nodes"
                );
            }
        }
        Ok(exit_code_for_checks(success))
    }

    /// Probes each Service whose endpoints are all group members. In each namespace, one pod from
    /// `clients` probes each Service port.
    async fn probe_services(
        &self,
        policy: &GroupPolicy,
        clients: &[MemberUnderTest],
        members: &[MemberUnderTest],
    ) -> Result<Vec<ProbeReport>, ClusterError> {
        let mut namespaces = Vec::new();
        let mut services = Vec::new();
        for namespace in clients.iter().map(|it| &it.namespace).collect::<BTreeSet<_>>() {
            let namespaced = self.connection.with_namespace(namespace);
            let user_policies = format!("!{}", labels::GROUP_LABEL);
            let policies: Vec<NetworkPolicy> =
                namespaced.list(Some(&user_policies), "list NetworkPolicies").await?;
            if policies.is_empty() {
                services.extend(addresses::list_services(&namespaced).await?);
                namespaces.push(namespace);
            } else {
                runtime::print_error!(
                    "note: namespace {namespace} has NetworkPolicies, which may block probes; its Services are not tested"
                );
            }
        }
        let mut probes = Vec::new();
        for namespace in namespaces {
            let mut targets = BTreeMap::new();
            for from in clients.iter().filter(|it| it.namespace == *namespace) {
                // Check whether traffic to a Service endpoint is encrypted. Exclude the client pod
                // itself, because traffic within a pod is not encrypted.
                let is_protected = |endpoint: &Endpoint| {
                    let to = members
                        .iter()
                        .find(|it| it.address == endpoint.address && it.pod != from.pod);
                    to.is_some_and(|to| {
                        protected_flows::is_tcp_connection_encrypted(
                            policy,
                            from,
                            to,
                            endpoint.port,
                        )
                    })
                };
                let is_reachable = |address: &IpAddr| address.is_ipv4() == from.address.is_ipv4();
                for service in build_pod_dnat_table(&services, &from.location, &[]).services {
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
            if targets.len() > MAX_PROBED_SERVICE_PORTS {
                runtime::print_error!(
                    "note: {MAX_PROBED_SERVICE_PORTS} of {} Service ports are tested from {namespace}",
                    targets.len()
                );
            }
            for ((name, port), (from, destination)) in
                targets.into_iter().take(MAX_PROBED_SERVICE_PORTS)
            {
                let flow = Flow {
                    source: from.address,
                    destination,
                    protocol: ServiceProtocol::Tcp.number(),
                    ports: Some((crds::pod::PROBE_PORT, port)),
                };
                probes.push(
                    send_probe(&self.connection, &from.pod, &format!("Service {name}"), Some(flow))
                        .await,
                );
            }
        }
        Ok(probes)
    }
}

fn to_probe_target(member: GroupMember, from: IpAddr) -> Option<MemberUnderTest> {
    Some(MemberUnderTest {
        pod: format!("host {}", member.name_any()),
        namespace: member.namespace()?,
        location: Default::default(),
        address: host::addresses(&member).into_iter().find(|it| it.is_ipv4() == from.is_ipv4())?,
        bypass: member.spec.bypass,
        direction: member.spec.direction,
    })
}

/// Selects up to `count` members, round-robin across namespaces.
fn select_members_round_robin(all: &[MemberUnderTest], count: usize) -> Vec<MemberUnderTest> {
    let namespaces = all.chunk_by(|a, b| a.namespace == b.namespace);
    let mut ranked: Vec<_> = namespaces.flat_map(|it| it.iter().enumerate()).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    let mut chosen: Vec<_> = ranked.into_iter().take(count).map(|(_, it)| it.clone()).collect();
    chosen.sort_by(|a, b| a.pod.cmp(&b.pod));
    chosen
}
