//! Support for end-to-end tests with real processes, network namespaces and third-party tools.
//!
//! Tests start the `kubectl-getvpn` lab as a user would, send traffic through it and inject faults.
//! They verify the results with independent tools: a packet capture in the core network, tshark,
//! scapy, strongSwan and OpenSSL.

pub mod alerts;
pub mod cluster;
pub mod compatibility;
pub mod gdoi_peer;
pub mod manual;
pub mod program;
pub mod rig;
pub mod strongswan;
pub mod wire;

pub use testbed::{traffic, wait};
