//! Resolves a peer's host name for every connection attempt, with at most one DNS lookup in flight.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::task::JoinHandle;

use super::peer_addresses::Sightings;

/// Timeout for a DNS lookup when the peer's last observed address is available as a fallback.
const PATIENCE: Duration = Duration::from_millis(300);

/// DNS resolver for one `host:port`.
///
/// A lookup that outlives its connection attempt is reused by the next attempt, so an unresponsive
/// DNS server cannot cause blocked threads to pile up.
pub(crate) struct Resolver {
    address: String,
    sightings: Sightings,
    /// Whether the observed address was tried before the DNS results last time. The order
    /// alternates while they disagree.
    seen_first: bool,
    under_way: Option<JoinHandle<io::Result<Vec<SocketAddr>>>>,
}

impl Resolver {
    /// Creates a resolver for `address` that falls back to `peer_addresses` when the DNS lookup
    /// fails.
    pub(super) fn new(address: &str, sightings: Sightings) -> Self {
        Self {
            address: address.to_owned(),
            sightings,
            seen_first: false,
            under_way: None,
        }
    }

    /// Returns the peer's addresses from DNS and its last observed source address. Fails with an
    /// error that includes the host name if neither is available. Cancel-safe.
    pub(crate) async fn addresses(&mut self) -> io::Result<Vec<SocketAddr>> {
        let Some(seen) = self.sightings.address(&self.address) else {
            return self.look_up().await;
        };
        match tokio::time::timeout(PATIENCE, self.look_up()).await {
            Ok(Ok(mut addresses)) => {
                // Either the DNS cache or the observed address is stale, so alternate which is
                // tried first.
                if !addresses.contains(&seen) {
                    self.seen_first = !self.seen_first;
                    let place = if self.seen_first { 0 } else { addresses.len() };
                    addresses.insert(place, seen);
                }
                Ok(addresses)
            }
            Ok(Err(_)) | Err(_) => Ok(vec![seen]),
        }
    }

    /// Resolves the host name through DNS. Fails with an error that includes the name if it does
    /// not exist yet or the lookup fails. Cancel-safe.
    async fn look_up(&mut self) -> io::Result<Vec<SocketAddr>> {
        // An IP address literal needs no lookup.
        if let Ok(address) = self.address.parse() {
            return Ok(vec![address]);
        }
        let address = self.address.clone();
        let task = self.under_way.get_or_insert_with(|| {
            tokio::task::spawn_blocking(move || {
                address.to_socket_addrs().map(|found| found.collect())
            })
        });
        let result = task.await;
        self.under_way = None;
        let what = match result {
            Ok(Ok(addresses)) if !addresses.is_empty() => return Ok(addresses),
            Ok(Ok(_)) => "no addresses found".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        let why = format!("cannot resolve {}: {what}", self.address);
        Err(io::Error::new(io::ErrorKind::NotFound, why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_that_does_not_exist_is_named_and_asked_for_again() {
        let mut resolver = Resolver::new("ks-0.does-not-exist.invalid:9443", Sightings::default());
        for _ in 0..2 {
            let error = resolver.addresses().await.expect_err("no such name");
            assert!(
                error
                    .to_string()
                    .contains("ks-0.does-not-exist.invalid:9443"),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn a_name_that_is_not_known_yet_is_where_its_key_server_spoke_from() {
        let endpoint = "ks-1.does-not-exist.invalid:9443";
        let sightings = Sightings::default();
        let mut resolver = Resolver::new(endpoint, sightings.clone());
        resolver.addresses().await.expect_err("no such name");
        sightings.note(endpoint, [127, 0, 0, 7].into());
        let addresses = resolver.addresses().await.expect("an address");
        assert_eq!(addresses, ["127.0.0.7:9443".parse().expect("address")]);
    }

    #[tokio::test]
    async fn where_names_and_peers_differ_each_is_tried_first_in_turn() {
        let sightings = Sightings::default();
        sightings.note("localhost:9443", [10, 0, 0, 7].into());
        let mut resolver = Resolver::new("localhost:9443", sightings);
        let seen = "10.0.0.7:9443".parse().expect("address");
        let mut places = Vec::new();
        for _ in 0..2 {
            let addresses = resolver.addresses().await.expect("addresses");
            places.push(addresses.iter().position(|address| *address == seen));
            assert!(addresses.len() > 1);
        }
        assert!(places[0] == Some(0) && places[1] > Some(0), "{places:?}");
    }

    #[tokio::test]
    async fn an_address_needs_no_name_server() {
        let mut resolver = Resolver::new("[::1]:9443", Sightings::default());
        let addresses = resolver.addresses().await.expect("an address");
        assert_eq!(addresses, ["[::1]:9443".parse().expect("address")]);
    }
}
