//! The admin API of a key server: JSON over HTTP/1.1 with mutual TLS.
//!
//! The routes are listed in [`path`]. Bodies are [`crate::policy::GroupPolicy`] and the types in
//! [`status`] and [`request`]. Every error response carries an [`error::ErrorBody`].

pub mod error;
pub mod path;
pub mod request;
pub mod status;
