//! Issues, renews and publishes certificates, using the CAs of [`crate::ca`].

pub mod ca_bundle;
pub mod certificate_requests;
pub mod secrets;
pub mod serving_certificates;
