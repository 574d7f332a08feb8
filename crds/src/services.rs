//! The `services` field of a member's configuration, which lists the Services that the member
//! DNATs.
//!
//! Normally the node DNATs a Service address after the packet leaves the pod. The node cannot DNAT
//! an encrypted packet, and skipping encryption would send plaintext to the backend. The member
//! therefore applies DNAT before encryption. The list covers Services in the pod's namespace that
//! match a traffic rule or might have member endpoints.
//!
//! The operator has already filtered the endpoints by `internalTrafficPolicy`,
//! `trafficDistribution` and readiness. When a packet matches one of [`Service::addresses`] and a
//! listed port, the member selects an endpoint of the same address family:
//!
//! 1. It picks a [`EndpointState::Ready`] endpoint uniformly at random.
//! 2. Failing that, it picks a [`EndpointState::Terminating`] endpoint.
//! 3. Failing that, it rejects the connection. It never leaves DNAT to the node, because the node
//!    might forward the plaintext to a new endpoint.
//!
//! An established connection keeps its endpoint as long as the endpoint is listed. When an endpoint
//! is removed, its datagram flows must be reassigned.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// All Services that a member DNATs. Lists are sorted and deduplicated to make serialization
/// deterministic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Services {
    /// IP addresses of the pod's node. The member also DNATs packets whose destination is a
    /// NodePort on one of these addresses (see [`ServicePort::node_port`]).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub node_addresses: Vec<IpAddr>,
    /// The Services, sorted by name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<Service>,
}

impl Services {
    /// Returns whether the list of Services is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.services.is_empty()
    }
}

/// A Kubernetes Service that a member DNATs before encryption.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Service {
    /// `NAMESPACE/NAME` of the Service, for logs and display.
    pub name: String,
    /// Addresses to translate: the cluster IPs of each family, external IPs and load balancer IPs.
    pub addresses: Vec<IpAddr>,
    /// Session affinity timeout (`sessionAffinity: ClientIP`), in seconds. Measured from the client
    /// pod's last connection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity_seconds: Option<u32>,
    /// The Service's ports, sorted by protocol and number.
    pub ports: Vec<ServicePort>,
}

/// One port of a Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ServicePort {
    /// Transport protocol.
    pub protocol: ServiceProtocol,
    /// The Service port number. Applies to every address in [`Service::addresses`].
    pub port: u16,
    /// The NodePort number, if any. Applies to every address in [`Services::node_addresses`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_port: Option<u16>,
    /// Backend endpoints, sorted by address and port. If the list is empty, connections are
    /// rejected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<Endpoint>,
}

/// Transport protocol of a Service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ServiceProtocol {
    /// Transmission Control Protocol.
    #[serde(rename = "TCP")]
    Tcp,
    /// User Datagram Protocol.
    #[serde(rename = "UDP")]
    Udp,
    /// Stream Control Transmission Protocol.
    #[serde(rename = "SCTP")]
    Sctp,
}

impl ServiceProtocol {
    /// Returns the IP protocol number.
    #[must_use]
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

/// A backend endpoint of a Service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Endpoint {
    /// Address from the EndpointSlice, usually a pod IP.
    pub address: IpAddr,
    /// Target port on the endpoint.
    pub port: u16,
    /// Whether the endpoint is ready or terminating.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub state: EndpointState,
}

constructors! {
    Service(name: impl Into<String>, addresses: Vec<IpAddr>, ports: Vec<ServicePort>) {
        affinity_seconds,
    }
    ServicePort(protocol: ServiceProtocol, port: u16) { node_port, endpoints }
    Endpoint(address: IpAddr, port: u16) { state }
}

/// Readiness of a Service endpoint.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub enum EndpointState {
    /// The endpoint accepts new connections.
    #[default]
    Ready,
    /// The endpoint is shutting down. It serves established connections, and receives new
    /// connections only if no endpoint is ready.
    Terminating,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serializes_in_documented_format() {
        let services = Services {
            node_addresses: vec![IpAddr::from([192, 0, 2, 1])],
            services: vec![Service {
                name: "shop/web".to_owned(),
                addresses: vec![IpAddr::from([10, 96, 0, 7])],
                affinity_seconds: Some(10_800),
                ports: vec![ServicePort {
                    protocol: ServiceProtocol::Tcp,
                    port: 80,
                    node_port: Some(30_080),
                    endpoints: vec![
                        Endpoint {
                            address: IpAddr::from([10, 244, 0, 3]),
                            port: 8080,
                            state: EndpointState::Ready,
                        },
                        Endpoint {
                            address: IpAddr::from([10, 244, 0, 4]),
                            port: 8080,
                            state: EndpointState::Terminating,
                        },
                    ],
                }],
            }],
        };
        let document = serde_json::json!({
            "nodeAddresses": ["192.0.2.1"],
            "services": [{
                "name": "shop/web",
                "addresses": ["10.96.0.7"],
                "affinitySeconds": 10800,
                "ports": [{
                    "protocol": "TCP",
                    "port": 80,
                    "nodePort": 30080,
                    "endpoints": [
                        { "address": "10.244.0.3", "port": 8080 },
                        { "address": "10.244.0.4", "port": 8080, "state": "Terminating" },
                    ],
                }],
            }],
        });
        assert_eq!(serde_json::to_value(&services).expect("Services should serialize"), document);
        let parsed: Services =
            serde_json::from_value(document).expect("Services should deserialize");
        assert_eq!(parsed, services);
    }
}
