//! The `getvpn-bench` benchmark, which compares the data path with other VPNs on the same machine.
//!
//! Two network namespaces are joined by a veth pair. In each round, every *data path* is set up
//! between them, measured under every *load* and torn down. This interleaving makes drift in
//! machine speed affect all data paths equally. Both endpoints and the load generator share this
//! machine's CPUs, so the results are a comparison and do not show any product's limits.
//!
//! No product is restricted or specially tuned. Every data path runs with the options from its own
//! documentation and an AEAD with 256-bit keys.

mod cgroups;
mod child;
mod daemons;
mod datagrams;
pub mod install;
mod kernel;
mod libipsec;
mod link;
pub mod machine;
pub mod measure;
mod nebula;
mod openvpn;
pub mod plot;
pub mod pod_load;
pub mod pods;
mod product;
mod proxies;
mod quiet;
pub mod report;
pub mod requests;
mod round_trip;
pub mod rounds;
mod search;
mod statistics;
mod stream;
pub mod table;
mod tunnel;
mod wireguard;

pub use self::install::ThirdPartyVpn;
pub use self::tunnel::{DataPath, PodPath};

use std::net::Ipv4Addr;

/// One of the two benchmark endpoints.
#[derive(Debug)]
struct Endpoint {
    /// The letter that identifies this endpoint in file and device names.
    letter: &'static str,
    namespace: &'static str,
    /// The endpoint's address on the veth pair.
    outer: Ipv4Addr,
    /// The endpoint's tunnel address, for data paths that assign overlay addresses.
    inner: Ipv4Addr,
}

/// The endpoint that generates the load.
const CLIENT: Endpoint = Endpoint {
    letter: "a",
    namespace: "getvpn-bench-a",
    outer: Ipv4Addr::new(10, 201, 0, 1),
    inner: Ipv4Addr::new(10, 209, 0, 1),
};
/// The endpoint that receives the load.
const SERVER: Endpoint = Endpoint {
    letter: "b",
    namespace: "getvpn-bench-b",
    outer: Ipv4Addr::new(10, 201, 0, 2),
    inner: Ipv4Addr::new(10, 209, 0, 2),
};
/// Each endpoint paired with its peer.
const ENDPOINT_PAIRS: [(&Endpoint, &Endpoint); 2] = [(&CLIENT, &SERVER), (&SERVER, &CLIENT)];
/// A subnet whose addresses are all local to the server endpoint, simulating the destinations in a
/// large group. Data paths that assign overlay addresses cannot reach it.
const FAN_OUT_SUBNET: &str = "10.201.4.0/22";
/// The number of destination addresses used from `FAN_OUT_SUBNET`.
const FAN_OUT_DESTINATIONS: u32 = 1000;
/// The name of the veth device at each endpoint.
const VETH_NAME: &str = "wire";
const HTTP_PORT: u16 = 8080;
const REDIS_PORT: u16 = 6379;
