//! Tracks the source IP addresses of peers, as a fallback for DNS.
//!
//! A new key server's name can fail to resolve for up to 30 s because of negative DNS caching. The
//! new server connects to its peers on startup, so they can use its source address in the meantime.
//! Its certificate is still verified against its host name.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use runtime::lock;

/// Maximum number of tracked peers. A cluster has at most eight key servers.
const MAX_TRACKED_PEERS: usize = 16;

/// The last observed source IP address of each peer, keyed by its Raft `host:port`. Clones share
/// the map.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerSourceAddresses(Arc<Mutex<BTreeMap<String, IpAddr>>>);

impl PeerSourceAddresses {
    /// Records the source IP address of a peer's connection. `endpoint` is the peer's advertised
    /// `host:port`.
    pub(crate) fn record_source_address(&self, endpoint: &str, source: IpAddr) {
        let mut seen = lock(&self.0);
        if seen.len() >= MAX_TRACKED_PEERS && !seen.contains_key(endpoint) {
            seen.pop_first();
        }
        seen.insert(endpoint.to_owned(), source.to_canonical());
    }

    /// Returns the fallback address for a peer's advertised `host:port`. The host is replaced by
    /// the peer's last seen source IP address.
    pub(crate) fn fallback_address(&self, endpoint: &str) -> Option<SocketAddr> {
        let port = endpoint.rsplit_once(':')?.1.parse().ok()?;
        let seen = lock(&self.0);
        seen.get(endpoint).map(|source| SocketAddr::new(*source, port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_last_observed_address() {
        let addresses = PeerSourceAddresses::default();
        let endpoint = "ks-1.ks.getvpn.svc:9443";
        assert_eq!(addresses.fallback_address(endpoint), None);
        for source in ["10.0.0.7", "::ffff:10.0.0.8"] {
            addresses.record_source_address(endpoint, source.parse().expect("an address"));
        }
        let known = addresses.fallback_address(endpoint);
        assert_eq!(known, Some("10.0.0.8:9443".parse().expect("an address")));
        for other in 0..2 * MAX_TRACKED_PEERS {
            addresses
                .record_source_address(&format!("ks-{other}:9443"), IpAddr::from([10, 0, 1, 1]));
        }
        assert_eq!(addresses.0.lock().expect("no panic").len(), MAX_TRACKED_PEERS);
    }
}
