//! Policies, keys and certificates for tests of GDOI.

pub mod group;
pub mod pki;
