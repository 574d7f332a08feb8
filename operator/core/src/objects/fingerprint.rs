//! Content fingerprints that are stable across machines and operator versions.

use crds::pair_keys::Owner;
use serde::Serialize;

/// Returns the 64-bit FNV-1a hash (draft-eastlake-fnv) of the JSON encoding of `content`, as 16 hex
/// digits. The hash detects changes and is not cryptographic.
///
/// # Panics
/// Panics if `content` contains a map with non-string keys. No type in this project does.
pub fn hash_hex(content: &(impl Serialize + ?Sized)) -> String {
    format!("{:016x}", hash_u64(content))
}

/// Returns the 64-bit FNV-1a hash of the JSON encoding of `content`.
///
/// # Panics
/// Panics under the same condition as [`hash_hex`].
pub fn hash_u64(content: &(impl Serialize + ?Sized)) -> u64 {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;
    let json = serde_json::to_vec(content).expect("our types have only string keys");
    json.iter()
        .fold(FNV_OFFSET_BASIS, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME))
}

/// The API server chooses UIDs at random, so a tenant cannot cause a collision.
pub fn owner(uid: &str) -> Owner {
    Owner(hash_u64(uid))
}

#[cfg(test)]
mod tests {
    #[test]
    fn matches_fnv1a_definition() {
        // FNV-1a of the three bytes `"a"` computed by hand from its definition: offset basis, then
        // xor and multiply.
        let bytes = [0x22_u8, 0x61, 0x22];
        let expected = bytes.iter().fold(14_695_981_039_346_656_037_u64, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(1_099_511_628_211)
        });
        assert_eq!(super::hash_hex("a"), format!("{expected:016x}"));
    }
}
