//! What an end of IKE takes from its owner: random octets, and the key of its only peer.

use gikev2::Secret;
use gikev2::exchange::authentication::PreSharedKeys;
use gikev2::wire::Identification;

struct OneKey {
    peer: Identification,
    key: Secret,
}

/// The pre-shared key of the peer with this host name, and of nobody else.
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
