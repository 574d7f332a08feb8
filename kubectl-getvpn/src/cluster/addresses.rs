//! Resolves IP addresses to pods, nodes and Service endpoints.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt;
use kube::api::ListParams;
use operator_core::pods::node_context::node_source_addresses;
use operator_core::pods::services::{
    ALL_NETWORKS, DnatCandidateService, PodLocation, find_services_for_dnat,
};
use operator_core::resources::group_member::pods::is_finished;
use serde_json::{Value, json};

use super::connection::Connection;
use super::error::ClusterError;
use super::hosts::list_nodes;

/// Returns `NAMESPACE/NAME`.
pub fn namespaced_name(object: &impl ResourceExt) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}

/// Returns the pod whose `status.podIP` is `address`. Searches only the current namespace if
/// listing pods cluster-wide is forbidden.
pub async fn find_pod_by_ip(
    connection: &Connection,
    address: IpAddr,
) -> Result<Option<Pod>, ClusterError> {
    let selector =
        ListParams::default().fields(&format!("status.podIP={address},spec.hostNetwork=false"));
    let pods = connection
        .list_in_accessible_namespaces::<Pod>(&selector, &format!("find the pod at {address}"))
        .await?;
    Ok(pods.into_iter().find(|pod| !is_finished(pod)))
}

/// Returns the name of the pod or node that owns `address`, if the user's permissions allow the
/// lookup.
async fn find_address_owner(connection: &Connection, address: IpAddr) -> Option<String> {
    if let Some(pod) = find_pod_by_ip(connection, address).await.ok()? {
        return Some(format!("pod {}", namespaced_name(&pod)));
    }
    let nodes = list_nodes(connection).await.ok()?;
    let node = nodes.iter().find(|it| node_source_addresses(it, &|_| false).contains(&address))?;
    Some(format!("node {}", node.name_any()))
}

/// Replaces each backtick-quoted pod IP in `message` with the pod's name. An address is left
/// unchanged if the lookup fails or is forbidden.
pub async fn replace_ips_with_pod_names(connection: &Connection, message: &str) -> String {
    let mut parts = Vec::new();
    for part in message.split('`') {
        let pod = match part.parse() {
            Ok(address) => find_pod_by_ip(connection, address).await.ok().flatten(),
            Err(_) => None,
        };
        parts.push(pod.map_or_else(|| part.to_owned(), |it| namespaced_name(&it)));
    }
    parts.join("`")
}

/// Adds the names of the senders of dropped packets to each member's status JSON.
///
/// Each `lastOffenders` entry holds a source address. This function sets the entry's `sourceName`
/// to the pod or node that owns the address.
pub async fn resolve_dropped_packet_sources(
    connection: &Connection,
    states: impl IntoIterator<Item = &mut Value>,
) {
    fn array_items_mut<'a>(
        object: &'a mut Value,
        field: &str,
    ) -> impl Iterator<Item = &'a mut Value> + use<'a> {
        object.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
    }
    let mut cache: BTreeMap<IpAddr, Option<String>> = BTreeMap::new();
    let groups = states.into_iter().flat_map(|it| array_items_mut(it, "groups"));
    for offender in groups.flat_map(|it| array_items_mut(it, "lastOffenders")) {
        let Some(address) = offender["source"].as_str().and_then(|it| it.parse().ok()) else {
            continue;
        };
        let name = match cache.remove(&address) {
            Some(name) => name,
            None => find_address_owner(connection, address).await,
        };
        offender["sourceName"] = json!(name);
        cache.insert(address, name);
    }
}

/// Returns the Services that have a cluster IP, with their endpoints.
pub async fn list_services(
    connection: &Connection,
) -> Result<Vec<DnatCandidateService>, ClusterError> {
    let namespaced = connection.with_current_namespace();
    let services: Vec<Service> = namespaced.list(None, "list Services").await?;
    let slices: Vec<EndpointSlice> = namespaced.list(None, "list EndpointSlices").await?;
    let services = Vec::from_iter(&services);
    let slices = Vec::from_iter(&slices);
    Ok(find_services_for_dnat(&services, &slices, &[], &[], &ALL_NETWORKS))
}

/// Returns the node that a pod runs on. The node determines which Service endpoints the pod uses.
pub fn pod_location(pod: &Pod) -> PodLocation {
    let node = pod.spec.as_ref().and_then(|it| it.node_name.clone());
    PodLocation { node: node.unwrap_or_default(), ..PodLocation::default() }
}
