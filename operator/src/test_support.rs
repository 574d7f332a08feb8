//! Helpers for the unit tests of this crate.

pub(crate) mod fake_api_server;
pub(crate) mod fixtures;
pub(crate) mod threat_model;
