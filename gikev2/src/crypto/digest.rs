//! Plain SHA-256 and SHA-1 hashing, for uses other than signatures and PRFs.

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

/// Returns the SHA-256 hash of the concatenated `parts`.
pub fn sha256(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    parts.iter().for_each(|part| context.update(part));
    let mut bytes = [0; 32];
    bytes.copy_from_slice(context.finish().as_ref());
    bytes
}

/// Returns the SHA-1 hash of the concatenated `parts`.
///
/// SHA-1 is used only for NAT detection (RFC 7296 §2.23) and for CA hashes in CERTREQ
/// (RFC 7296 §3.7). Neither use affects security.
pub fn sha1(parts: &[&[u8]]) -> [u8; 20] {
    let mut context = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
    parts.iter().for_each(|part| context.update(part));
    let mut bytes = [0; 20];
    bytes.copy_from_slice(context.finish().as_ref());
    bytes
}
