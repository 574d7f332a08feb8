//! AES key wrap with padding (RFC 5649), used for the keys in KD payloads
//! (RFC 9838 §4.4.2.1.2, §4.5.4).

use aws_lc_rs::key_wrap::{AES_128, AES_256, AesKek, KeyWrapPadded};
use zeroize::Zeroizing;

use crate::Secret;

/// Maximum length of a wrapped key in bytes. This is enough for a 256-byte plaintext key
/// (RFC 9838 §4.4.2.1.2).
pub const MAX_WRAPPED_KEY_LEN: usize = 264;
/// Minimum length of a wrapped key in bytes.
const MIN_WRAPPED_KEY_LEN: usize = 16;

/// A key could not be wrapped or unwrapped. This error deliberately hides the cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("failed to encrypt or decrypt a key with AES key wrap")]
pub struct WrapError;

/// Wraps `key` with a 16-byte (KW_5649_128) or 32-byte (KW_5649_256) `key_wrap_key`. The result is
/// deterministic.
///
/// # Errors
/// [`WrapError`] if the key wrap key has any other length, or `key` is empty or longer than 256
/// bytes.
pub fn wrap(key_wrap_key: &Secret, key: &[u8]) -> Result<Vec<u8>, WrapError> {
    if key.is_empty() || key.len() > MAX_WRAPPED_KEY_LEN - 8 {
        return Err(WrapError);
    }
    let mut output = [0; MAX_WRAPPED_KEY_LEN + 8];
    let wrapped = create_cipher(key_wrap_key)?.wrap_with_padding(key, &mut output);
    Ok(wrapped.map_err(|_| WrapError)?.to_vec())
}

/// Unwraps a key that was wrapped by [`wrap`].
///
/// # Errors
/// [`WrapError`] on any failure.
pub fn unwrap(key_wrap_key: &Secret, wrapped: &[u8]) -> Result<Secret, WrapError> {
    if !(MIN_WRAPPED_KEY_LEN..=MAX_WRAPPED_KEY_LEN).contains(&wrapped.len())
        || !wrapped.len().is_multiple_of(8)
    {
        return Err(WrapError);
    }
    let mut output = Zeroizing::new([0; MAX_WRAPPED_KEY_LEN + 8]);
    let key = create_cipher(key_wrap_key)?.unwrap_with_padding(wrapped, output.as_mut_slice());
    Ok(Secret::from_slice(key.map_err(|_| WrapError)?))
}

fn create_cipher(key_wrap_key: &Secret) -> Result<AesKek, WrapError> {
    let algorithm = match key_wrap_key.len() {
        16 => &AES_128,
        32 => &AES_256,
        _ => return Err(WrapError),
    };
    AesKek::new(algorithm, key_wrap_key.as_bytes()).map_err(|_| WrapError)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_hex(text: &str) -> Vec<u8> {
        hex::decode(text).expect("test vector")
    }

    /// Checks KW_5649_256 against the wrapped key at offset 331 of the test vector's registration
    /// response.
    #[test]
    fn wrapped_data_key_matches_test_vector() {
        let kwk = Secret::new(decode_hex(
            "e7f24f3d5f40cdf0fd58326e692238dbd2ef94a023dbaa8bed776b0cb7e51fbb",
        ));
        let key: Vec<u8> = (0x80..=0xa3).collect();
        let wrapped = decode_hex(
            "9739c06d3ed51eae71a067570bb051268a4694a0728e0c63ab7225659d2922127cc2b6c1a5d4ed014660d0bb627d81d1",
        );
        assert_eq!(wrap(&kwk, &key), Ok(wrapped.clone()));
        assert!(unwrap(&kwk, &wrapped).is_ok_and(|found| found.constant_time_eq(&key)));
    }

    #[test]
    fn rejects_any_modified_byte_with_same_error() {
        let kwk = Secret::new(vec![7; 32]);
        let wrapped = wrap(&kwk, &[1; 68]).expect("fits");
        for position in 0..wrapped.len() {
            let mut changed = wrapped.clone();
            changed[position] ^= 1;
            assert_eq!(unwrap(&kwk, &changed).err(), Some(WrapError), "byte {position}");
        }
    }

    #[test]
    fn rejects_invalid_lengths() {
        let kwk = Secret::new(vec![7; 32]);
        assert_eq!(wrap(&kwk, &[]), Err(WrapError));
        assert_eq!(wrap(&kwk, &[0; 257]), Err(WrapError));
        assert!(unwrap(&kwk, &[0; 15]).is_err());
        assert!(unwrap(&kwk, &[0; 272]).is_err());
        assert_eq!(wrap(&Secret::new(vec![7; 24]), &[0; 16]), Err(WrapError));
    }
}
