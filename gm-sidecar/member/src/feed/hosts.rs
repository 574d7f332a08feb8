//! The gateways and VMs on the roster, and what a member does differently if it is one.

use std::net::IpAddr;

use crds::feed::MigrationStep;
use crds::host::single_address;
use gm_core::feed::Peer;

use super::{Feed, State};

/// Number of members that a host probes even without traffic.
const PROBE_SAMPLE_LEN: usize = 32;

impl Feed {
    pub(crate) fn certificate_seconds(&self) -> i32 {
        self.lock_state().rules.hosts.own.certificate_seconds
    }

    pub(crate) async fn wait_until_encrypting(&self) {
        self.wait_until(|it| {
            it.settings.is_some() && it.own_step(it.replicas.values()) > MigrationStep::InboundOnly
        })
        .await;
    }
}

impl State {
    pub(super) fn derive_hosts(&mut self) {
        let rules = &mut self.rules.hosts;
        let groups = self
            .roster_groups
            .iter()
            .filter_map(|id| self.replicas.get(id)?.group_state());
        let others = groups
            .flat_map(|it| &it.hosts)
            .filter(|(network, _)| !rules.own.addresses.contains(network));
        self.hosts = others.map(|(network, host)| (*network, *host)).collect();
        let networks = self
            .hosts
            .iter()
            .filter(|(network, _)| single_address(network).is_none());
        let with_step = networks.map(|(network, host)| match self.elements.peers.get(host) {
            Some(Peer::Member(step)) => (*network, *step),
            _ => (*network, MigrationStep::Bidirectional),
        });
        rules.networks = with_step.collect();
        rules.is_stale = rules.is_host() && self.stale_since.is_some();
    }

    /// Returns the host that has `address`, or has it in a network behind it.
    pub(super) fn host_for(&self, address: IpAddr) -> Option<IpAddr> {
        self.hosts
            .iter()
            .find_map(|(network, host)| network.contains(&address).then_some(*host))
    }

    /// Returns the address that stands for `address` on the roster.
    pub(super) fn member_for(&self, address: IpAddr) -> IpAddr {
        match self.elements.peers.get(&address) {
            Some(Peer::Member(_)) => address,
            _ => self.host_for(address).unwrap_or(address),
        }
    }

    /// Returns pods from all over the roster if this is a host. Between a host and a node, a missing
    /// route or masquerading is too common to wait for traffic.
    pub(super) fn sample_pods(&self) -> Vec<IpAddr> {
        let own = &self.rules.hosts.own.addresses;
        if own.is_empty() {
            return Vec::new();
        }
        let pods = Vec::from_iter(self.elements.peers.iter().map(|it| it.0).filter(|address| {
            own.iter()
                .any(|it| it.addr().is_ipv4() == address.is_ipv4())
                && own.iter().all(|it| !it.contains(address))
                && self.host_for(*address).is_none()
        }));
        let stride = pods.len() / PROBE_SAMPLE_LEN + 1;
        pods.into_iter().step_by(stride).collect()
    }
}
