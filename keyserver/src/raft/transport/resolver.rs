//! Resolves a peer's host name for every connection attempt, with at most one DNS lookup in flight.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::task::JoinHandle;

use super::peer_addresses::PeerSourceAddresses;

/// How long to wait for DNS before using the IP address that the peer last connected from, if there
/// is one.
const DNS_FALLBACK_TIMEOUT: Duration = Duration::from_millis(300);

/// DNS resolver for one `host:port`.
///
/// At most one lookup runs at a time, and later connection attempts reuse it. Each lookup blocks a
/// thread, so this limit keeps threads from piling up when the DNS server is unresponsive.
pub(crate) struct Resolver {
    address: String,
    peer_addresses: PeerSourceAddresses,
    /// Whether the previous attempt tried the peer's last seen IP address before the DNS results.
    /// Either may be stale, so the order alternates between attempts.
    observed_first: bool,
    pending_lookup: Option<JoinHandle<io::Result<Vec<SocketAddr>>>>,
}

impl Resolver {
    /// Creates a resolver for a peer's `host:port`. If DNS fails, the resolver falls back to the
    /// peer's last seen source IP address.
    pub(super) fn new(address: &str, peer_addresses: PeerSourceAddresses) -> Self {
        Self {
            address: address.to_owned(),
            peer_addresses,
            observed_first: false,
            pending_lookup: None,
        }
    }

    /// Returns the addresses to try: the DNS results and the peer's last seen source address.
    ///
    /// Fails if there are none. The error includes the host name. Cancel-safe.
    pub(crate) async fn resolve_with_fallback(&mut self) -> io::Result<Vec<SocketAddr>> {
        let Some(observed) = self.peer_addresses.fallback_address(&self.address) else {
            return self.resolve().await;
        };
        match tokio::time::timeout(DNS_FALLBACK_TIMEOUT, self.resolve()).await {
            Ok(Ok(mut addresses)) => {
                // Add the peer's last seen IP address if DNS did not return it. Either this address
                // or DNS is stale, so alternate which one is tried first.
                if !addresses.contains(&observed) {
                    self.observed_first = !self.observed_first;
                    let index = if self.observed_first { 0 } else { addresses.len() };
                    addresses.insert(index, observed);
                }
                Ok(addresses)
            }
            Ok(Err(_)) | Err(_) => Ok(vec![observed]),
        }
    }

    /// Resolves the host name through DNS.
    ///
    /// Fails if the name does not exist yet or the lookup fails. The error includes the host name.
    /// Cancel-safe.
    async fn resolve(&mut self) -> io::Result<Vec<SocketAddr>> {
        // Skip the DNS lookup if the host is an IP address.
        if let Ok(address) = self.address.parse() {
            return Ok(vec![address]);
        }
        let address = self.address.clone();
        let task = self.pending_lookup.get_or_insert_with(|| {
            tokio::task::spawn_blocking(move || {
                address.to_socket_addrs().map(|found| found.collect())
            })
        });
        let result = task.await;
        self.pending_lookup = None;
        let cause = match result {
            Ok(Ok(addresses)) if !addresses.is_empty() => return Ok(addresses),
            Ok(Ok(_)) => "no addresses found".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        let message = format!("cannot resolve {}: {cause}", self.address);
        Err(io::Error::new(io::ErrorKind::NotFound, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_lookup_names_host_and_is_retried() {
        let mut resolver =
            Resolver::new("ks-0.does-not-exist.invalid:9443", PeerSourceAddresses::default());
        for _ in 0..2 {
            let error = resolver.resolve_with_fallback().await.expect_err("no such name");
            assert!(error.to_string().contains("ks-0.does-not-exist.invalid:9443"), "{error}");
        }
    }

    #[tokio::test]
    async fn unresolvable_name_falls_back_to_observed_address() {
        let endpoint = "ks-1.does-not-exist.invalid:9443";
        let peer_addresses = PeerSourceAddresses::default();
        let mut resolver = Resolver::new(endpoint, peer_addresses.clone());
        resolver.resolve_with_fallback().await.expect_err("no such name");
        peer_addresses.record_source_address(endpoint, [127, 0, 0, 7].into());
        let addresses = resolver.resolve_with_fallback().await.expect("an address");
        assert_eq!(addresses, ["127.0.0.7:9443".parse().expect("address")]);
    }

    #[tokio::test(start_paused = true)]
    async fn alternates_between_dns_and_observed_address() {
        let peer_addresses = PeerSourceAddresses::default();
        peer_addresses.record_source_address("localhost:9443", [10, 0, 0, 7].into());
        let mut resolver = Resolver::new("localhost:9443", peer_addresses);
        let observed = "10.0.0.7:9443".parse().expect("address");
        let mut positions = Vec::new();
        for _ in 0..2 {
            let addresses = resolver.resolve_with_fallback().await.expect("addresses");
            positions.push(addresses.iter().position(|address| *address == observed));
            assert!(addresses.len() > 1);
        }
        assert!(positions[0] == Some(0) && positions[1] > Some(0), "{positions:?}");
    }

    #[tokio::test]
    async fn ip_literal_needs_no_lookup() {
        let mut resolver = Resolver::new("[::1]:9443", PeerSourceAddresses::default());
        let addresses = resolver.resolve_with_fallback().await.expect("an address");
        assert_eq!(addresses, ["[::1]:9443".parse().expect("address")]);
    }
}
