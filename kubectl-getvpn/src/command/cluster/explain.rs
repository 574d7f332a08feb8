//! The `explain` command for a live cluster. It shows how packets between pods and Services are
//! handled.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::process::ExitCode;

use crds::v1alpha1::{GetVpnGroup, GroupMember};
use k8s_openapi::api::core::v1::{Namespace, Pod, Service};
use kube::{Api, ResourceExt};
use operator_core::pods::bypass_pods::Labels;
use operator_core::pods::services::sites::SITES_ANNOTATION;
use operator_core::pods::services::{PodLocation, build_pod_dnat_table, cluster_ips_of_service};
use operator_core::resources::group_member::pods::{group_members_for_pod, pod_ip_addresses};
use operator_core::resources::group_sharing::GroupKey;
use operator_core::resources::pod_selection::SelectorIndex;
use serde::Serialize;

use super::ClusterSession;
use crate::cli::PacketArgs;
use crate::cluster::addresses::{find_pod_by_ip, list_services, namespaced_name, pod_location};
use crate::cluster::connection::Connection;
use crate::cluster::error::ClusterError;
use crate::cluster::object_reference::Target;
use crate::cluster::table::render_structured;
use crate::cluster::{hosts, object_reference, protected_flows, resources};
use crate::command::CommandError;
use crate::explain::{
    PacketEndpoint, PacketQuery, SelectablePod, explain_packet_between, explain_packet_over_link,
};

/// Default source port for a connection to a Service: the start of Linux's ephemeral port range.
const DEFAULT_SOURCE_PORT: u16 = 32_768;

#[derive(Serialize)]
struct PacketExplanation {
    from: String,
    to: String,
    /// The Service name and port, if the packet is addressed to a Service.
    service: Option<String>,
    result: String,
}

impl ClusterSession {
    pub(super) async fn explain(&self, packet: &PacketArgs) -> Result<ExitCode, CommandError> {
        let to = &self.connection;
        let (source, pod) = resolve_address_and_pod(to, &packet.source).await?;
        let mut namespaces = NamespaceLabels::default();
        let sender = load_packet_endpoint(to, source, pod.as_ref(), &mut namespaces).await?;
        let mut targets = Vec::new();
        if let Some(service) = resolve_service(to, &packet.destination).await? {
            let namespaced = to.with_namespace(&service.namespace().unwrap_or_default());
            if service.annotations().contains_key(SITES_ANNOTATION) {
                runtime::print_error!(
                    "note: the Service is shared, so members can also reach its endpoints in linked clusters, under the link's group key"
                );
            }
            let place = pod.as_ref().map(pod_location).unwrap_or_default();
            for (name, query) in simulate_service_dnat(
                &namespaced,
                &service,
                &place,
                packet.to_query(source, source),
            )
            .await?
            {
                targets.push((
                    Some(name),
                    query,
                    find_pod_by_ip(&namespaced, query.destination).await?,
                ));
            }
        } else {
            let (destination, pod) = resolve_address_and_pod(to, &packet.destination).await?;
            targets.push((None, packet.to_query(source, destination), pod));
        }
        let mut explanations = Vec::new();
        let mut listed_groups = None;
        for (service, query, pod) in targets {
            query.validate()?;
            let receiver =
                load_packet_endpoint(to, query.destination, pod.as_ref(), &mut namespaces).await?;
            let result = if query.destination == source {
                "the packet does not leave the pod".to_owned()
            } else {
                let ends = [&sender, &receiver];
                let groups = list_groups_for_links(to, ends, &mut listed_groups).await?;
                explain_packet_over_link(&sender, &receiver, &query, &groups)
                    .unwrap_or_else(|| explain_packet_between(&sender, &receiver, &query))
            };
            explanations.push(PacketExplanation {
                from: sender.name.clone(),
                to: receiver.name,
                service,
                result,
            });
        }
        if self.output.is_structured() {
            try_print!("{}", render_structured(self.output, &explanations));
            return Ok(ExitCode::SUCCESS);
        }
        for PacketExplanation { from, to, service, result } in explanations {
            let through = service.map(|it| format!(" through Service {it}"));
            try_println!("{from} to {to}{}: {result}", through.unwrap_or_default());
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Returns the groups whose links may lead to the end that this cluster does not know. `listed`
/// keeps the cluster's groups for the next call.
async fn list_groups_for_links(
    connection: &Connection,
    ends: [&PacketEndpoint; 2],
    listed: &mut Option<Vec<GetVpnGroup>>,
) -> Result<Vec<GetVpnGroup>, ClusterError> {
    if ends.iter().all(|end| !end.is_unknown) {
        return Ok(Vec::new());
    }
    if listed.is_none() {
        *listed = match resources::list_groups(&connection.with_all_namespaces(), None).await {
            Err(error) if error.is_forbidden() => Some(Vec::new()),
            groups => Some(groups?),
        };
    }
    let listed = listed.get_or_insert_default();
    let mut groups = Vec::new();
    for (member, _) in ends.iter().flat_map(|end| &end.groups) {
        let key = GroupKey::from_member(member);
        if !listed.iter().any(|group| GroupKey::from_group(group) == key) {
            let namespaced = connection.with_namespace(key.namespace);
            listed.push(resources::get_group(&namespaced, key.name).await?);
        }
        groups.extend(listed.iter().find(|group| GroupKey::from_group(group) == key).cloned());
    }
    groups.extend_from_slice(listed);
    Ok(groups)
}

/// Resolves an argument that is an IP address or a pod reference. Returns the IP address, and the
/// pod that owns the address if there is one.
async fn resolve_address_and_pod(
    connection: &Connection,
    text: &str,
) -> Result<(IpAddr, Option<Pod>), ClusterError> {
    if let Ok(address) = text.parse() {
        return Ok((address, find_pod_by_ip(connection, address).await?));
    }
    let (namespaced, name) = match object_reference::resolve_target(connection, text).await? {
        Target::Pod(namespaced, name) => (namespaced, name),
        Target::Host(host) => {
            return match operator_core::resources::host::addresses(&host).first() {
                Some(address) => Ok((*address, None)),
                None => Err(ClusterError::Usage(format!("the operator has not accepted `{text}`"))),
            };
        }
    };
    let pod =
        object_reference::get_object(&namespaced, "pod", &name, "it was just deleted").await?;
    match pod_ip_addresses(&pod).first() {
        Some(address) => Ok((*address, Some(pod))),
        None => Err(ClusterError::Usage(format!(
            "pod `{name}` has no address yet; wait until it is running"
        ))),
    }
}

/// Looks up a Service by `service/NAME` or by cluster IP. Returns `None` for a headless Service.
/// The caller then picks one of that Service's pods.
async fn resolve_service(
    connection: &Connection,
    text: &str,
) -> Result<Option<Service>, ClusterError> {
    if let Ok(address) = text.parse() {
        let all: Vec<Service> = connection
            .with_all_namespaces()
            .list(None, "look up an address among all Services")
            .await?;
        return Ok(all.into_iter().find(|it| cluster_ips_of_service(it).contains(&address)));
    }
    let text = object_reference::normalize(text);
    let (namespaced, text) = object_reference::follow_namespace(connection, &text);
    let Some(name) = object_reference::parse_service(text) else {
        return Ok(None);
    };
    let found = object_reference::get_object(
        &namespaced,
        "Service",
        name,
        "`kubectl get services -A` lists all Services",
    )
    .await?;
    Ok(Some(found).filter(|it| !cluster_ips_of_service(it).is_empty()))
}

/// Simulates DNAT for a packet that is sent to a Service. Returns one translated packet per
/// matching endpoint, paired with the Service's `NAME:PORT`.
async fn simulate_service_dnat(
    connection: &Connection,
    service: &Service,
    location: &PodLocation,
    original: PacketQuery,
) -> Result<Vec<(String, PacketQuery)>, ClusterError> {
    let (name, (source_port, destination_port)) =
        (namespaced_name(service), original.ports.unzip());
    let all = build_pod_dnat_table(&list_services(connection).await?, location, &[]).services;
    let mut found = Vec::new();
    for port in all.iter().filter(|it| it.name == name).flat_map(|it| &it.ports) {
        let protocol = port.protocol.number();
        if original.protocol.is_some_and(|it| it != protocol)
            || destination_port.is_some_and(|it| it != port.port)
        {
            continue;
        }
        for endpoint in
            port.endpoints.iter().filter(|it| it.address.is_ipv4() == original.source.is_ipv4())
        {
            let query = PacketQuery {
                destination: endpoint.address,
                protocol: Some(protocol),
                ports: Some((source_port.unwrap_or(DEFAULT_SOURCE_PORT), endpoint.port)),
                ..original
            };
            found.push((format!("{name}:{}", port.port), query));
        }
    }
    if found.is_empty() {
        return Err(ClusterError::Usage(format!(
            "Service {name} has no ready endpoint for this packet; `kubectl describe service` shows its ports and endpoints"
        )));
    }
    Ok(found)
}

async fn load_packet_endpoint(
    connection: &Connection,
    address: IpAddr,
    pod: Option<&Pod>,
    namespaces: &mut NamespaceLabels,
) -> Result<PacketEndpoint, ClusterError> {
    let (name, members) = match pod {
        Some(pod) => {
            let namespaced = connection.with_namespace(&pod.namespace().unwrap_or_default());
            let members: Vec<GroupMember> = namespaced.list(None, "list GroupMembers").await?;
            let selecting = group_members_for_pod(pod, &SelectorIndex::new(&members));
            (namespaced_name(pod), selecting.into_iter().cloned().collect())
        }
        None => match hosts::list_hosts(connection)
            .await?
            .into_iter()
            .find(|it| hosts::has_address(it, address))
        {
            Some(host) => (format!("{address} of host {}", host.name_any()), vec![host]),
            None => (address.to_string(), Vec::new()),
        },
    };
    let is_unknown = pod.is_none() && members.is_empty();
    let mut groups = Vec::new();
    for member in members {
        let group = GroupKey::from_member(&member);
        let policy =
            protected_flows::load_policy(&connection.with_namespace(group.namespace), group.name)
                .await?;
        groups.push((member, policy));
    }
    let pod = match pod {
        Some(pod) => namespaces.describe_pod(connection, pod).await,
        None => None,
    };
    Ok(PacketEndpoint { name, groups, is_unknown, pod })
}

/// Reads each Namespace once, however many endpoints a Service has.
#[derive(Default)]
struct NamespaceLabels(BTreeMap<String, Option<Labels>>);

impl NamespaceLabels {
    /// Returns `None` if the Namespace cannot be read. The explanation then states a condition.
    async fn describe_pod(&mut self, connection: &Connection, pod: &Pod) -> Option<SelectablePod> {
        let namespace = pod.namespace()?;
        if !self.0.contains_key(&namespace) {
            let api = Api::<Namespace>::all(connection.client.clone());
            let found = api.get_metadata(&namespace).await.ok();
            self.0.insert(namespace.clone(), found.map(|found| found.labels().clone()));
        }
        let namespace_labels = self.0[&namespace].clone()?;
        Some(SelectablePod { namespace, namespace_labels, labels: pod.labels().clone() })
    }
}
