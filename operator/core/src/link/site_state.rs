//! What two linked operators exchange. Each polls the other's endpoint for hosts, with mutual TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::link::Scope;
use crds::v1alpha1::{Cidr, LinkFlow, LinkKeyServers, LinkMembers, LinkProgress};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// `POST` [`SiteRequest`]; returns [`SiteResponse`], or status 204 if the state has not changed
/// within [`POLL_TIMEOUT`].
pub const PATH: &str = "/v1/link";
/// A name in the certificate of every operator.
pub const SERVER_NAME: &str = "operator.getvpn";
/// The port of the endpoint in the operator's pods, which the chart fixes.
pub const POD_PORT: u16 = 10252;
/// The reason with which an operator refuses a caller whose CA it does not know.
pub const UNKNOWN_SITE: &str = "UnknownSite";
pub const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The caller must stop reading a longer response.
pub const MAX_RESPONSE_BYTES: usize = 8 << 20;
/// Number of JSON values in a response. A parsed value can be a hundred times the size of its text.
const MAX_VALUES: usize = 131_072;

pub const MAX_PROBE_TARGETS: usize = 32;
pub const MAX_INBOUND_FLOWS: usize = 512;
pub const MAX_NETWORKS: usize = 16;
/// 16,384 members with two addresses each.
const MAX_ADDRESSES: usize = 32_768;
const MAX_ENDPOINTS: usize = 32_768;
const MAX_SHARED_PORTS: usize = 4096;
const MAX_NODE_ADDRESSES: usize = 16_384;
const MAX_PUBLIC_PORTS: usize = 1024;
const MAX_PUBLIC_ADDRESSES: usize = 8;
const MAX_OPERATORS: usize = 8;
const MAX_REVISION_LEN: usize = 128;
// The limits of a `LinkStatus`. The API server would refuse the whole status of the group.
const MAX_KEY_SERVERS: usize = 16;
const MAX_NAMES: usize = 1000;
const MAX_PEM_LEN: usize = 8192;
const MAX_REVISION: i64 = (1 << 53) - 1;

#[derive(Debug, Serialize, Deserialize)]
pub struct SiteRequest {
    pub from: String,
    pub to: String,
    /// The `revision` of the caller's last response.
    pub revision: String,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct SiteResponse {
    pub revision: String,
    /// `None` if the site has no such link.
    pub state: Option<SiteState>,
}

impl SiteResponse {
    /// Refuses a response that is too large before it allocates anything.
    pub fn parse(body: &[u8]) -> Result<Self, String> {
        // One of these bytes precedes each element of a list and each entry of a map.
        let values = body.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count();
        if body.len() > MAX_RESPONSE_BYTES || values > MAX_VALUES {
            return Err(format!(
                "the response has more than {MAX_RESPONSE_BYTES} bytes or {MAX_VALUES} values"
            ));
        }
        // The parser's message would quote the other site's text.
        match serde_json::from_slice::<Self>(body) {
            Ok(response) if response.revision.len() <= MAX_REVISION_LEN => Ok(response),
            _ => Err("invalid response".to_owned()),
        }
    }
}

/// What a site shares with one other site. It contains nothing about third sites, and no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SiteState {
    /// The networks that the site declares for itself, and for the caller.
    pub networks: Vec<Cidr>,
    pub peer_networks: Vec<Cidr>,
    pub announces_flows: bool,
    pub progress: LinkProgress,
    /// The `reason` of the link's status. Empty before 0.5.0, like the fields after `endpoints`.
    pub reason: String,
    /// The operator's current and next CA.
    pub ca_bundle: String,
    pub operators: Vec<IpAddr>,
    /// Absent until the site has found nothing wrong with the link.
    pub registrants: Option<LinkMembers>,
    pub key_servers: Option<LinkKeyServers>,
    /// The addresses of the members that encrypt, each with its workload as `NAMESPACE/NAME`.
    pub members: BTreeMap<IpAddr, String>,
    /// The networks behind the site's gateways.
    pub gateway_networks: Vec<IpNet>,
    pub probe_targets: Vec<IpAddr>,
    /// The ready endpoints of each shared Service port.
    pub endpoints: BTreeMap<String, BTreeSet<SocketAddr>>,
    /// All shared Service ports, also those without endpoints.
    pub shared_ports: Option<BTreeSet<String>>,
    /// The fields from here on only appear in messages, or hold a rehearsal. No member gets them.
    pub missing_networks: Vec<IpNet>,
    pub inbound_flows: Vec<LinkFlow>,
    pub nodes: BTreeSet<IpAddr>,
    pub public_ports: Vec<PublicPort>,
}

/// A port at which a site's nodes or load balancers translate to its members.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PublicPort {
    /// `NAMESPACE/NAME` of the Service, or of the workload that has a host port.
    pub name: String,
    /// Empty for a port of the nodes.
    pub addresses: Vec<IpAddr>,
    pub protocol: u8,
    pub port: u16,
    pub target_port: u16,
    /// Whether the server sees the address from which a packet has reached the site.
    pub keeps_source: bool,
}

impl SiteState {
    pub fn is_member(&self, address: IpAddr) -> bool {
        self.members.contains_key(&address)
            || self.gateway_networks.iter().any(|network| network.contains(&address))
    }

    /// Shortens the lists to the lengths that a site accepts.
    pub fn truncate(&mut self) {
        // One more than a site can declare, so that a longer list matches no declaration.
        for networks in [&mut self.networks, &mut self.peer_networks] {
            truncate(networks, MAX_NETWORKS + 1);
        }
        truncate(&mut self.operators, MAX_OPERATORS);
        truncate(&mut self.probe_targets, MAX_PROBE_TARGETS);
        truncate(&mut self.gateway_networks, MAX_NAMES);
        truncate(&mut self.missing_networks, MAX_NETWORKS);
        truncate(&mut self.inbound_flows, MAX_INBOUND_FLOWS);
        truncate(&mut self.public_ports, MAX_PUBLIC_PORTS);
        for port in &mut self.public_ports {
            truncate(&mut port.addresses, MAX_PUBLIC_ADDRESSES);
        }
        let mut room = 0..MAX_ADDRESSES;
        self.members.retain(|_, _| room.next().is_some());
        let mut room = 0..MAX_NODE_ADDRESSES;
        self.nodes.retain(|_| room.next().is_some());
        let mut room = 0..MAX_ENDPOINTS;
        let mut port_room = 0..MAX_SHARED_PORTS;
        self.endpoints.retain(|_, endpoints| {
            endpoints.retain(|_| room.next().is_some());
            !endpoints.is_empty() && port_room.next().is_some()
        });
        let mut room = 0..MAX_SHARED_PORTS;
        if let Some(ports) = &mut self.shared_ports {
            ports.retain(|_| room.next().is_some());
        }
    }

    /// Removes what the other site may not claim, and returns whether there was any. Its
    /// certificates remain to be checked.
    pub fn remove_foreign_items(&mut self, scope: &Scope) -> bool {
        let mut has_foreign = false;
        let mut keep = |is_valid: bool| {
            has_foreign |= !is_valid;
            is_valid
        };
        let progress = &mut self.progress;
        progress.revision = progress.revision.clamp(0, MAX_REVISION);
        progress.step = progress.step.min(Some(crds::feed::MigrationStep::Bidirectional));
        if !keep(self.ca_bundle.len() <= MAX_PEM_LEN) {
            self.ca_bundle = String::new();
        }
        if !is_name(&self.reason, 64) {
            self.reason = String::new();
        }
        for addresses in [&mut self.operators, &mut self.probe_targets] {
            addresses.retain(|address| keep(scope.is_remote(*address)));
        }
        self.members.retain(|address, name| keep(scope.is_remote(*address) && is_object(name)));
        self.gateway_networks.retain(|network| keep(super::covers(&scope.remote, network)));
        self.endpoints.retain(|port, endpoints| {
            endpoints.retain(|endpoint| keep(scope.is_remote(endpoint.ip())));
            keep(is_shared_port(port))
        });
        if let Some(ports) = &mut self.shared_ports {
            ports.retain(|port| keep(is_shared_port(port)));
        }
        self.public_ports.retain(|port| keep(is_object(&port.name)));
        let is_remote = |text: &String| text.parse().is_ok_and(|address| scope.is_remote(address));
        self.inbound_flows.retain(|flow| keep(is_remote(&flow.server) && flow.client.len() <= 45));
        self.registrants.take_if(|members| !keep(is_valid(members)));
        self.key_servers.take_if(|servers| {
            !keep(
                (1..=MAX_KEY_SERVERS).contains(&servers.addresses.len())
                    && servers.addresses.iter().all(is_remote)
                    && is_name(&servers.identity, 253)
                    && is_name(&servers.origin, 64)
                    && servers.ca_bundle.len() <= MAX_PEM_LEN,
            )
        });
        self.truncate();
        has_foreign
    }
}

fn truncate<T>(items: &mut Vec<T>, max_len: usize) {
    items.truncate(max_len);
    items.shrink_to_fit();
}

/// Returns whether `text` is like `NAMESPACE/NAME`.
fn is_object(text: &str) -> bool {
    text.len() <= 290 && text.split('/').all(|part| is_name(part, 253))
}

/// Returns whether `text` is like `NAMESPACE/NAME:PORT/PROTOCOL`.
fn is_shared_port(text: &str) -> bool {
    text.len() <= 140 && text.split(':').all(is_object)
}

fn is_valid(members: &LinkMembers) -> bool {
    let are_names = |names: &[String], max_len| {
        names.len() <= MAX_NAMES && names.iter().all(|name| is_name(name, max_len))
    };
    members.ca_bundle.len() <= MAX_PEM_LEN
        && are_names(members.namespaces.as_deref().unwrap_or_default(), 63)
        && are_names(&members.evicted, 320)
}

/// Returns whether `text` consists of DNS labels.
pub(super) fn is_name(text: &str, max_len: usize) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    text.len() <= max_len
        && text.split('.').all(|label| !label.is_empty() && label.bytes().all(is_valid))
}

/// The result of polling the other site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contact {
    /// The last state. `None` before the first, and if the other site has no such link.
    pub state: Option<Arc<SiteState>>,
    /// The link's `caBundle` at the time of the last response.
    pub declared_ca_bundle: String,
    /// Why there has been no response for some time.
    pub failure: Option<Failure>,
    /// Whether the other operator's pods can be reached at their own addresses, if that is known.
    pub is_routed: Option<bool>,
    /// Whether the other site has sent something that it may not.
    pub had_foreign_items: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The operator at this address has a CA that the link does not name.
    UnknownPeer(SocketAddr),
    /// The other site's link does not name this operator's CA.
    UnknownToPeer,
    Other(String),
}
