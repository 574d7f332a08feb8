//! The gateways and VMs on the roster, and what a member does differently if it is one.

use std::net::IpAddr;

use crds::feed::MigrationStep;
use crds::host::single_address;
use ipnet::IpNet;

use super::MemberFeed;
use crate::replica::Peer;

/// Number of members that a host probes even without traffic.
const PROBE_SAMPLE_LEN: usize = 32;

impl MemberFeed {
    /// Returns nothing in a pod.
    pub(super) fn own_networks(&self) -> &[IpNet] {
        let host = self.settings.as_ref().and_then(|settings| settings.host.as_ref());
        host.map_or(&[], |host| &host.addresses)
    }

    pub(super) fn derive_hosts(&mut self) {
        let groups = self.roster_groups.iter().filter_map(|id| self.group_state(*id));
        let others = groups
            .flat_map(|state| &state.hosts)
            .filter(|(network, _)| !self.own_networks().contains(network));
        self.hosts = others.map(|(network, host)| (*network, *host)).collect();

        let networks = self.hosts.iter().filter(|(network, _)| single_address(network).is_none());
        let with_step = networks.map(|(network, host)| match self.peers.get(host) {
            Some(Peer::Member(step)) => (*network, *step),
            _ => (*network, MigrationStep::Bidirectional),
        });
        self.desired.host_networks = with_step.chain(self.linked_networks()).collect();
        self.desired.is_stale_host = !self.own_networks().is_empty() && self.stale_since.is_some();
    }

    /// Returns the host that has `address`, or has it in a network behind it.
    pub(super) fn host_for(&self, address: IpAddr) -> Option<IpAddr> {
        self.hosts.iter().find_map(|(network, host)| network.contains(&address).then_some(*host))
    }

    /// Returns the address that stands for `address` on the roster.
    pub(super) fn member_for(&self, address: IpAddr) -> IpAddr {
        match self.peers.get(&address) {
            Some(Peer::Member(_)) => address,
            _ => self.host_for(address).unwrap_or(address),
        }
    }

    /// Returns pods from all over the roster if this is a host. Between a host and a node, a missing
    /// route or masquerading is too common to wait for traffic.
    pub(super) fn sample_pods(&self) -> Vec<IpAddr> {
        let own = self.own_networks();
        if own.is_empty() {
            return Vec::new();
        }
        let pods: Vec<_> = self
            .peers
            .iter()
            .map(|it| it.0)
            .filter(|address| {
                own.iter().any(|it| it.addr().is_ipv4() == address.is_ipv4())
                    && own.iter().all(|it| !it.contains(address))
                    && self.host_for(*address).is_none()
            })
            .collect();
        let stride = pods.len() / PROBE_SAMPLE_LEN + 1;
        pods.into_iter().step_by(stride).collect()
    }
}
