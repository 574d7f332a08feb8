//! From which addresses other key servers spoke to this one.
//!
//! Whoever asks for a name before there is one gets a "no" that name servers keep for seconds, some for half a minute. The
//! key server of that name speaks up as soon as it runs, and is then found where it spoke from. Its certificate must be for
//! the name whatever the address.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};

use runtime::lock;

/// Most names remembered; a group has at most eight key servers.
const MOST: usize = 16;

/// Where key servers were last heard from, by `host:port` of their consensus endpoints. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sightings(Arc<Mutex<BTreeMap<String, IpAddr>>>);

impl Sightings {
    /// The key server whose endpoint is `endpoint` spoke from `source`.
    pub(crate) fn note(&self, endpoint: &str, source: IpAddr) {
        let mut seen = lock(&self.0);
        if seen.len() >= MOST && !seen.contains_key(endpoint) {
            seen.pop_first();
        }
        seen.insert(endpoint.to_owned(), source.to_canonical());
    }

    /// Where that endpoint should be.
    pub(crate) fn address(&self, endpoint: &str) -> Option<SocketAddr> {
        let port = endpoint.rsplit_once(':')?.1.parse().ok()?;
        let seen = lock(&self.0);
        seen.get(endpoint)
            .map(|source| SocketAddr::new(*source, port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_where_its_key_server_last_spoke_from() {
        let sightings = Sightings::default();
        let endpoint = "ks-1.ks.getvpn.svc:9443";
        assert_eq!(sightings.address(endpoint), None);
        for source in ["10.0.0.7", "::ffff:10.0.0.8"] {
            sightings.note(endpoint, source.parse().expect("an address"));
        }
        let known = sightings.address(endpoint);
        assert_eq!(known, Some("10.0.0.8:9443".parse().expect("an address")));
        for other in 0..2 * MOST {
            sightings.note(&format!("ks-{other}:9443"), IpAddr::from([10, 0, 1, 1]));
        }
        assert_eq!(sightings.0.lock().expect("no panic").len(), MOST);
    }
}
