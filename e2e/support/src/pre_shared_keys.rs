//! The pre-shared keys of a G-IKEv2 responder.

use gikev2::Secret;
use gikev2::exchange::authentication::PreSharedKeys;
use gikev2::wire::Identification;

/// Knows one member.
pub struct SinglePsk {
    pub identity: Identification,
    pub key: Secret,
}

impl PreSharedKeys for SinglePsk {
    fn key(&self, identity: &Identification) -> Option<&Secret> {
        (identity == &self.identity).then_some(&self.key)
    }
}
