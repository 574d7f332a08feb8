//! What two linked operators exchange. Each polls the other's endpoint for hosts, with mutual TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::link::Scope;
use crds::v1alpha1::{Cidr, LinkKeyServers, LinkMembers, LinkProgress};
use serde::{Deserialize, Serialize};

/// `POST` [`SiteRequest`]; returns [`SiteResponse`], or status 204 if the state has not changed
/// within [`POLL_TIMEOUT`].
pub const PATH: &str = "/v1/link";
/// A name in the certificate of every operator.
pub const SERVER_NAME: &str = "operator.getvpn";
/// The port of the endpoint in the operator's pods, which the chart fixes.
pub const POD_PORT: u16 = 10252;
pub const POLL_TIMEOUT: Duration = Duration::from_secs(3);

pub const MAX_PROBE_TARGETS: usize = 32;
/// 16,384 members with two addresses each.
const MAX_ADDRESSES: usize = 32_768;
const MAX_ENDPOINTS: usize = 32_768;
const MAX_OPERATORS: usize = 8;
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

/// What a site shares with one other site. It contains nothing about third sites, and no secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SiteState {
    /// The networks that the site declares for itself, and for the caller.
    pub networks: Vec<Cidr>,
    pub peer_networks: Vec<Cidr>,
    pub announces_flows: bool,
    pub progress: LinkProgress,
    /// The operator's current and next CA.
    pub ca_bundle: String,
    pub operators: Vec<IpAddr>,
    /// Absent until the site has found nothing wrong with the link.
    pub registrants: Option<LinkMembers>,
    pub key_servers: Option<LinkKeyServers>,
    /// The addresses of the members that encrypt, each with its workload as `NAMESPACE/NAME`.
    pub members: BTreeMap<IpAddr, String>,
    /// The networks behind the site's gateways.
    pub gateway_networks: Vec<ipnet::IpNet>,
    pub probe_targets: Vec<IpAddr>,
    /// The ready endpoints of each shared Service port.
    pub endpoints: BTreeMap<String, BTreeSet<SocketAddr>>,
}

impl SiteState {
    pub fn is_member(&self, address: IpAddr) -> bool {
        self.members.contains_key(&address)
            || self.gateway_networks.iter().any(|network| network.contains(&address))
    }

    /// Removes what the other site may not claim, and returns whether there was any. Its
    /// certificates remain to be checked.
    pub fn remove_foreign_items(&mut self, scope: &Scope) -> bool {
        let before = self.clone();
        self.progress.revision = self.progress.revision.clamp(0, MAX_REVISION);
        let max_step = Some(crds::feed::MigrationStep::Bidirectional);
        self.progress.step = self.progress.step.min(max_step);
        if self.ca_bundle.len() > MAX_PEM_LEN {
            self.ca_bundle.clear();
        }
        for (addresses, max) in
            [(&mut self.operators, MAX_OPERATORS), (&mut self.probe_targets, MAX_PROBE_TARGETS)]
        {
            addresses.retain(|address| scope.is_remote(*address));
            addresses.truncate(max);
        }
        let is_workload = |name: &str| name.split('/').all(|part| is_name(part, 253));
        let mut count = 0..MAX_ADDRESSES;
        self.members.retain(|address, name| {
            scope.is_remote(*address)
                && name.len() <= 290
                && is_workload(name)
                && count.next().is_some()
        });
        self.gateway_networks
            .retain(|network| scope.remote.iter().any(|remote| remote.contains(network)));
        self.gateway_networks.truncate(MAX_NAMES);
        let mut count = 0..MAX_ENDPOINTS;
        self.endpoints.retain(|_, endpoints| {
            endpoints.retain(|endpoint| scope.is_remote(endpoint.ip()) && count.next().is_some());
            !endpoints.is_empty()
        });
        self.registrants.take_if(|members| !is_valid(members));
        self.key_servers.take_if(|servers| {
            let is_remote =
                |text: &String| text.parse().is_ok_and(|address| scope.is_remote(address));
            !((1..=MAX_KEY_SERVERS).contains(&servers.addresses.len())
                && servers.addresses.iter().all(is_remote)
                && is_name(&servers.identity, 253)
                && is_name(&servers.origin, 64)
                && servers.ca_bundle.len() <= MAX_PEM_LEN)
        });
        *self != before
    }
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
fn is_name(text: &str, max_len: usize) -> bool {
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
    pub failure: Option<String>,
    /// Whether the other operator's pods can be reached at their own addresses, if that is known.
    pub is_routed: Option<bool>,
    /// Whether the other site has sent something that it may not.
    pub had_foreign_items: bool,
}
