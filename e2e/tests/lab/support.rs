//! Shared helpers for the lab and interoperability tests.

pub(crate) mod binaries;
pub(crate) mod endpoint;
pub(crate) mod eviction;
pub(crate) mod forward;
pub(crate) mod group;
pub(crate) mod host;
pub(crate) mod ike;
pub(crate) mod ip;
pub(crate) mod namespaces;
pub(crate) mod pipe;
pub(crate) mod pki;
pub(crate) mod prometheus;
pub(crate) mod router;
pub(crate) mod transfer;
pub(crate) mod tshark;
