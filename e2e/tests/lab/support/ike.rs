//! A pre-shared key store for an IKE responder with a single peer.

use gikev2::Secret;
use gikev2::exchange::authentication::PreSharedKeys;
use gikev2::wire::Identification;

struct OneKey {
    peer: Identification,
    key: Secret,
}

/// Returns a key store that contains only `key`, for the peer with the FQDN `peer`.
pub(crate) fn one_key(peer: &str, key: &[u8]) -> Box<dyn PreSharedKeys> {
    Box::new(OneKey {
        peer: Identification::fqdn(peer),
        key: Secret::from_slice(key),
    })
}

impl PreSharedKeys for OneKey {
    fn key(&self, identity: &Identification) -> Option<&Secret> {
        (identity == &self.peer).then_some(&self.key)
    }
}
