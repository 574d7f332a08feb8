//! A pre-shared key store for an IKE responder with a single peer.

use gikev2::Secret;
use gikev2::exchange::authentication::PreSharedKeys;
use gikev2::wire::Identification;

/// Returns a key store that contains only `key`, for the peer with the FQDN `peer`.
pub(crate) fn single_pre_shared_key(peer: &str, key: &[u8]) -> Box<dyn PreSharedKeys> {
    Box::new(test_support::SinglePsk {
        identity: Identification::from_fqdn(peer),
        key: Secret::from_slice(key),
    })
}
