//! Resolves a peer's name again for each attempt to connect, one look-up at a time.

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use tokio::task::JoinHandle;

use super::sightings::Sightings;

/// How long a name server may take when another way to the address is known.
const PATIENCE: Duration = Duration::from_millis(300);

/// Looks one `host:port` up.
///
/// A look-up that outlives the attempt it was for goes on and serves the next attempt: a name
/// server that does not answer never piles up threads.
pub(crate) struct Resolver {
    address: String,
    sightings: Sightings,
    /// Which address was tried first last time, where the two differ.
    seen_first: bool,
    under_way: Option<JoinHandle<io::Result<Vec<SocketAddr>>>>,
}

impl Resolver {
    /// A resolver of `address`. While name servers know no address, it is the one in `sightings`.
    pub(super) fn new(address: &str, sightings: Sightings) -> Self {
        Self {
            address: address.to_owned(),
            sightings,
            seen_first: false,
            under_way: None,
        }
    }

    /// Where the peer is now: at the addresses of the name, or where it was last heard from. Cancel-safe.
    /// Fails when neither is known; the message names the name.
    pub(crate) async fn addresses(&mut self) -> io::Result<Vec<SocketAddr>> {
        let Some(seen) = self.sightings.address(&self.address) else {
            return self.look_up().await;
        };
        match tokio::time::timeout(PATIENCE, self.look_up()).await {
            Ok(Ok(mut addresses)) => {
                // Name servers keep the address of before for a while, too; or the peer has not spoken since it moved.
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

    /// The addresses the name has now. Cancel-safe.
    /// Fails when the name is not known (yet) or cannot be looked up; the message names it.
    async fn look_up(&mut self) -> io::Result<Vec<SocketAddr>> {
        // An address is its own answer.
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
            Ok(Ok(_)) => "it has no address".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };
        let why = format!("the name in {} cannot be looked up: {what}", self.address);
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
