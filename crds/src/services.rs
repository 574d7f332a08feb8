//! The `services` field of a member's configuration: Services that the member DNATs itself.
//!
//! Normally the node DNATs a Service address after the packet leaves the pod. This cannot work for
//! encrypted packets, and skipping encryption would send plaintext to the backend. The member
//! therefore applies DNAT before encryption. It does so for a Service in its own namespace if the
//! Service might have member endpoints or matches a rule.
//!
//! The operator has already applied `internalTrafficPolicy`, `trafficDistribution` and readiness
//! for this pod. When a packet matches one of [`Service::addresses`] and a listed port, the member
//! selects an endpoint of the same address family:
//!
//! 1. It picks a [`EndpointState::Ready`] endpoint uniformly at random.
//! 2. If there is none, it picks a [`EndpointState::Terminating`] endpoint.
//! 3. If there is none, it rejects the connection. It never falls back to the node, which might
//!    already know a new endpoint.
//!
//! An established connection keeps its endpoint while that endpoint is listed in any state.
//! Datagram flows to a removed endpoint must be reassigned.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// All Services that a member DNATs. Lists are sorted and deduplicated to make serialization
/// deterministic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Services {
    /// IP addresses of the pod's node. The member also DNATs NodePort traffic to these addresses
    /// (see [`ServicePort::node_port`]).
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
        assert_eq!(
            serde_json::to_value(&services).expect("Services should serialize"),
            document
        );
        let parsed: Services =
            serde_json::from_value(document).expect("Services should deserialize");
        assert_eq!(parsed, services);
    }
}
