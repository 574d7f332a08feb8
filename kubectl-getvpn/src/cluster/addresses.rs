//! Resolves IP addresses to pods, nodes and Service endpoints.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::group_member::pods::has_ended;
use operator_core::node_context::node_sources;
use operator_core::services::{ALL_NETWORKS, Candidate, Place, candidates};
use serde_json::{Value, json};

use super::connection::Connection;
use super::error::ClusterError;

/// Returns `NAMESPACE/NAME`.
pub fn full_name(object: &impl ResourceExt) -> String {
    format!(
        "{}/{}",
        object.namespace().unwrap_or_default(),
        object.name_any()
    )
}

/// Returns the pod with this primary address. Searches only the connection's namespace if the user
/// may not list pods cluster-wide.
pub async fn pod_at(connection: &Connection, address: IpAddr) -> Result<Option<Pod>, ClusterError> {
    let selector =
        ListParams::default().fields(&format!("status.podIP={address},spec.hostNetwork=false"));
    let pods = connection
        .list_visible::<Pod>(&selector, &format!("find the pod at {address}"))
        .await?;
    Ok(pods.into_iter().find(|pod| !has_ended(pod)))
}

/// Returns the name of the pod or node that owns `address`, if the user's permissions allow the
/// lookup.
async fn owner(connection: &Connection, address: IpAddr) -> Option<String> {
    if let Some(pod) = pod_at(connection, address).await.ok()? {
        return Some(format!("pod {}", full_name(&pod)));
    }
    let nodes = Api::<Node>::all(connection.client.clone());
    let nodes = nodes.list(&ListParams::default()).await.ok()?;
    let node = nodes
        .iter()
        .find(|it| node_sources(it, &|_| false).contains(&address))?;
    Some(format!("node {}", node.name_any()))
}

/// Replaces each backtick-quoted address in `message` with its pod name, if the user's permissions
/// allow the lookup.
pub async fn with_names(connection: &Connection, message: &str) -> String {
    let mut parts = Vec::new();
    for part in message.split('`') {
        let pod = match part.parse() {
            Ok(address) => pod_at(connection, address).await.ok().flatten(),
            Err(_) => None,
        };
        parts.push(pod.map_or_else(|| part.to_owned(), |it| full_name(&it)));
    }
    parts.join("`")
}

/// Adds `sourceName` to each `lastOffenders` entry (a sender of dropped packets) in the given
/// member states.
pub async fn name_offenders(connection: &Connection, states: impl IntoIterator<Item = &mut Value>) {
    fn list<'a>(
        object: &'a mut Value,
        field: &str,
    ) -> impl Iterator<Item = &'a mut Value> + use<'a> {
        object
            .get_mut(field)
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
    }
    let mut known: BTreeMap<IpAddr, Option<String>> = BTreeMap::new();
    let groups = states.into_iter().flat_map(|it| list(it, "groups"));
    for offender in groups.flat_map(|it| list(it, "lastOffenders")) {
        let Some(address) = offender["source"].as_str().and_then(|it| it.parse().ok()) else {
            continue;
        };
        let name = match known.remove(&address) {
            Some(name) => name,
            None => owner(connection, address).await,
        };
        offender["sourceName"] = json!(name);
        known.insert(address, name);
    }
}

/// Returns the Services that have a cluster IP, with their endpoints.
pub async fn services(connection: &Connection) -> Result<Vec<Candidate>, ClusterError> {
    let here = connection.here();
    let services: Vec<Service> = here.list(None, "list Services").await?;
    let slices: Vec<EndpointSlice> = here.list(None, "list EndpointSlices").await?;
    let (services, slices) = (Vec::from_iter(&services), Vec::from_iter(&slices));
    Ok(candidates(&services, &slices, &[], &[], &ALL_NETWORKS))
}

/// Returns the location (node) of a pod, which determines the Service endpoints that the pod uses.
pub fn place(pod: &Pod) -> Place {
    let node = pod.spec.as_ref().and_then(|it| it.node_name.clone());
    Place {
        node: node.unwrap_or_default(),
        ..Place::default()
    }
}
