//! Finds the gateways and VMs that have joined, and what a new one needs to join.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use crds::host::SERVICE;
use crds::pod::ENROLMENT_CONFIG_MAP;
use crds::v1alpha1::GroupMember;
use k8s_openapi::api::core::v1::{ConfigMap, Node, Service, ServicePort};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use operator_core::pods::services::cluster_ips_of_service;
use operator_core::resources::host;

use super::connection::Connection;
use super::error::ClusterError;
use super::gateway_config::external_ips;

/// Number of nodes through whose node port a host tries to reach the operator.
const MAX_NODE_ADDRESSES: usize = 8;

/// Lists the hosts that the user may see.
pub async fn list_hosts(connection: &Connection) -> Result<Vec<GroupMember>, ClusterError> {
    match connection
        .list_in_accessible_namespaces::<GroupMember>(&ListParams::default(), "list GroupMembers")
        .await
    {
        Err(error) if error.is_forbidden() => Ok(Vec::new()),
        listed => Ok(listed?.into_iter().filter(|it| it.spec.host.is_some()).collect()),
    }
}

/// Finds a host in `namespace`. Without one, looks in the connection's namespace, and then takes
/// the only host that has this name.
pub async fn find_host(
    connection: &Connection,
    namespace: Option<&str>,
    name: &str,
) -> Result<Option<GroupMember>, ClusterError> {
    let named = list_hosts(connection).await?.into_iter().filter(|host| {
        host.name_any() == name
            && (namespace.is_none() || host.metadata.namespace.as_deref() == namespace)
    });
    let (mut here, mut elsewhere): (Vec<_>, Vec<_>) =
        named.partition(|it| it.metadata.namespace.as_ref() == Some(&connection.namespace));
    if here.is_empty() && elsewhere.len() > 1 {
        return Err(ClusterError::Usage(format!(
            "several namespaces have a host `{name}`; choose one with -n"
        )));
    }
    Ok(here.pop().or(elsewhere.pop()))
}

/// Returns whether members take `address` for the host's, or for one behind it.
pub fn has_address(member: &GroupMember, address: IpAddr) -> bool {
    host::is_on_roster(member) && host::networks(member).iter().any(|it| it.contains(&address))
}

pub async fn list_nodes(connection: &Connection) -> Result<Vec<Node>, ClusterError> {
    let nodes = Api::all(connection.client.clone()).list(&ListParams::default()).await;
    Ok(nodes.map_err(ClusterError::wrap_api_error("list nodes"))?.items)
}

/// The operator's endpoint for hosts.
pub struct ExternalEndpoint {
    service: Service,
    /// The entries of the enrolment ConfigMap.
    pub files: BTreeMap<String, String>,
}

impl ExternalEndpoint {
    /// `operator` is a connection to the operator's namespace.
    pub async fn read(operator: &Connection) -> Result<Self, ClusterError> {
        let failed = || ClusterError::wrap_api_error("find the operator's endpoint for hosts");
        let service = operator.namespaced_api().get_opt(SERVICE).await.map_err(failed())?;
        let service = service.ok_or_else(|| {
            ClusterError::Usage("the operator has no endpoint for hosts and other clusters; upgrade the chart with `--reset-then-reuse-values --set external.service.type=LoadBalancer`, or `NodePort`".to_owned())
        })?;
        let files = operator
            .namespaced_api::<ConfigMap>()
            .get(ENROLMENT_CONFIG_MAP)
            .await
            .map_err(failed())?;
        Ok(Self { service, files: files.data.unwrap_or_default() })
    }

    /// Returns the IP addresses, or else the host names of the load balancer, each with the port.
    pub async fn addresses_or_names(
        &self,
        connection: &Connection,
    ) -> Result<Vec<String>, ClusterError> {
        let balancer = self.service.status.iter().flat_map(|status| &status.load_balancer);
        let ingress = balancer.flat_map(|balancer| &balancer.ingress).flatten();
        let port = self.port().port;
        let names =
            ingress.filter_map(|ingress| Some(format!("{}:{port}", ingress.hostname.as_ref()?)));
        let names: Vec<_> = names.collect();
        if external_ips(&self.service).is_empty() && !names.is_empty() {
            return Ok(names);
        }
        Ok(self.addresses(connection).await?.iter().map(ToString::to_string).collect())
    }

    fn port(&self) -> ServicePort {
        let mut ports = self.service.spec.iter().flat_map(|spec| &spec.ports).flatten();
        ports.next().cloned().unwrap_or_default()
    }

    pub async fn addresses(
        &self,
        connection: &Connection,
    ) -> Result<Vec<SocketAddr>, ClusterError> {
        let spec = self.service.spec.clone().unwrap_or_default();
        let port = self.port();
        let external: Vec<_> =
            external_ips(&self.service).iter().filter_map(|it| it.parse().ok()).collect();
        let (addresses, port) = match (spec.type_.as_deref(), port.node_port) {
            (Some("NodePort"), Some(node_port)) if external.is_empty() => {
                let all = list_nodes(connection)
                    .await?
                    .into_iter()
                    .flat_map(|it| it.status?.addresses)
                    .flatten();
                let internal = all
                    .filter(|it| it.type_ == "InternalIP")
                    .filter_map(|it| it.address.parse().ok());
                (internal.take(MAX_NODE_ADDRESSES).collect(), node_port)
            }
            (Some("ClusterIP"), _) if external.is_empty() => {
                (cluster_ips_of_service(&self.service), port.port)
            }
            _ => (external, port.port),
        };
        match u16::try_from(port) {
            Ok(port) if !addresses.is_empty() => {
                Ok(addresses.into_iter().map(|it| SocketAddr::new(it, port)).collect())
            }
            _ => Err(ClusterError::Usage(format!(
                "Service {SERVICE} has no external IP address; wait for one, or name the load balancer's IP addresses with --operator"
            ))),
        }
    }
}
