//! Binary encoding of commands, outcomes and snapshots: a version byte followed by postcard data.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::CodecError;

/// Encodes `value`, prefixed with the version byte `format`.
pub(crate) fn encode<T: Serialize>(format: u8, value: &T) -> Result<Vec<u8>, CodecError> {
    postcard::to_extend(value, vec![format]).map_err(CodecError::Encode)
}

/// Encodes `value` like [`encode`] and appends an optional extension. Without an extension, the
/// output stays readable by earlier releases.
pub(crate) fn encode_with_extension<T: Serialize, A: Serialize>(
    format: u8,
    value: &T,
    extension: Option<&A>,
) -> Result<Vec<u8>, CodecError> {
    let bytes = encode(format, value)?;
    match extension {
        Some(extension) => postcard::to_extend(extension, bytes).map_err(CodecError::Encode),
        None => Ok(bytes),
    }
}

/// Decodes a value written by [`encode`]. Fails on a different version or trailing bytes.
pub(crate) fn decode<T: DeserializeOwned>(format: u8, bytes: &[u8]) -> Result<T, CodecError> {
    let (value, rest) = decode_with_remainder(format, bytes)?;
    ensure_no_trailing_bytes(rest)?;
    Ok(value)
}

/// Checks the format version and decodes the first value. Also returns the remaining bytes. Pass
/// those to [`decode_extension`] or [`ensure_no_trailing_bytes`].
pub(crate) fn decode_with_remainder<T: DeserializeOwned>(
    format: u8,
    bytes: &[u8],
) -> Result<(T, &[u8]), CodecError> {
    let (&found, rest) = bytes.split_first().ok_or(CodecError::Empty)?;
    if found != format {
        return Err(CodecError::Version { expected: format, found });
    }
    postcard::take_from_bytes(rest).map_err(CodecError::Decode)
}

/// Decodes the extension written by [`encode_with_extension`], if present.
pub(crate) fn decode_extension<A: DeserializeOwned>(rest: &[u8]) -> Result<Option<A>, CodecError> {
    if rest.is_empty() {
        return Ok(None);
    }
    let (extension, rest) = postcard::take_from_bytes(rest).map_err(CodecError::Decode)?;
    ensure_no_trailing_bytes(rest)?;
    Ok(Some(extension))
}

/// Fails if bytes remain after a decoded value.
pub(crate) fn ensure_no_trailing_bytes(rest: &[u8]) -> Result<(), CodecError> {
    match rest.len() {
        0 => Ok(()),
        length => Err(CodecError::Trailing(length)),
    }
}
