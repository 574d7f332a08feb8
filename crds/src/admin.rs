//! The admin API of a key server: JSON over HTTP/1.1 with mutual TLS.
//!
//! The routes are listed in [`path`]. Bodies are [`crate::policy::GroupPolicy`] and the types in
//! [`status`] and [`request`]. Every error response carries an [`error::ErrorBody`].

#[cfg(feature = "client")]
pub mod client;

pub use crds_base::admin::{error, path, request, status};
