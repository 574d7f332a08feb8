//! The admin API: JSON over HTTP/1.1 with mutual TLS.
//!
//! Handlers forward HTTP requests to the event loop. Clients need a certificate issued by a CA in
//! `admin.tls.clientTrustFile`. `admin.readers` and `admin.administrators` determine which clients
//! are read-only.

mod listener;
mod peers;
mod response;
mod routes;
mod signing_keys;
mod trail;

pub use listener::{AdminBindError, CONNECTION_LIMITS, bind_listener};
pub use routes::build_router;
