//! Blocks the Services whose pods drop the plaintext of other groups' members.
//!
//! Such a call cannot succeed. The caller's member blocks it, so that nothing leaves unencrypted
//! and the drop has a name where the user looks for it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::feed::{Frontend, PortMapping};
use ipnet::IpNet;

use super::ports::{PlaintextRefusal, StreamedService};
use crate::objects::fingerprint;

impl StreamedService {
    /// Records the networks whose plaintext every endpoint drops, given those of each endpoint.
    pub fn record_refused_sources(&mut self, of_endpoint: impl Fn(IpAddr) -> BTreeSet<IpNet>) {
        let mut sources = BTreeSet::new();
        for is_ipv4 in [true, false] {
            let endpoints = self.endpoints.iter().filter(|address| address.is_ipv4() == is_ipv4);
            let all = endpoints.map(|address| of_endpoint(*address));
            sources.extend(all.reduce(|common, next| &common & &next).unwrap_or_default());
        }
        if sources.is_empty() {
            return;
        }
        let is_refused = |address: &IpAddr| {
            self.cluster_addresses.contains(address)
                && sources.iter().any(|source| source.addr().is_ipv4() == address.is_ipv4())
        };
        let frontends = self.ports.values().flat_map(|port| &port.frontends);
        let frontends =
            frontends.filter(|frontend| frontend.address.as_ref().is_some_and(is_refused));
        let port = PortMapping {
            frontends: frontends
                .map(|it| Frontend::new(it.protocol, it.address, Frontend::ALL_PORTS))
                .collect(),
            ..PortMapping::default()
        };
        let key = fingerprint::hash_hex(&("refused", &self.cluster_addresses));
        self.refusal = Some(PlaintextRefusal { sources, key, port });
    }

    /// Returns the port that blocks the Service, if its pods drop the plaintext of all `callers`.
    pub(crate) fn block_for(&self, callers: &BTreeSet<IpAddr>) -> Option<(&str, &PortMapping)> {
        let refusal = self.refusal.as_ref().filter(|_| !callers.is_empty())?;
        let is_refused = |caller: &IpAddr| {
            let sources = refusal.sources.iter();
            let mut sources =
                sources.filter(|source| source.addr().is_ipv4() == caller.is_ipv4()).peekable();
            sources.peek().is_none() || sources.any(|source| source.contains(caller))
        };
        callers.iter().all(is_refused).then_some((&refusal.key, &refusal.port))
    }
}
