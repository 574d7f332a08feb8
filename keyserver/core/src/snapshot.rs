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
pub(crate) fn encode_with<T: Serialize, A: Serialize>(
    format: u8,
    value: &T,
    addition: Option<&A>,
) -> Result<Vec<u8>, CodecError> {
    let octets = encode(format, value)?;
    match addition {
        Some(addition) => postcard::to_extend(addition, octets).map_err(CodecError::Encode),
        None => Ok(octets),
    }
}

/// Decodes a value written by [`encode`]. Fails on a different version or trailing bytes.
pub(crate) fn decode<T: DeserializeOwned>(format: u8, octets: &[u8]) -> Result<T, CodecError> {
    let (value, rest) = decode_first(format, octets)?;
    end(rest)?;
    Ok(value)
}

/// Checks the version and decodes the leading value. Also returns the remaining bytes, to pass to
/// [`decode_extension`] or [`ensure_consumed`].
pub(crate) fn decode_first<T: DeserializeOwned>(
    format: u8,
    octets: &[u8],
) -> Result<(T, &[u8]), CodecError> {
    let (&found, rest) = octets.split_first().ok_or(CodecError::Empty)?;
    if found != format {
        return Err(CodecError::Version {
            expected: format,
            found,
        });
    }
    postcard::take_from_bytes(rest).map_err(CodecError::Decode)
}

/// Decodes the extension written by [`encode_with_extension`], if present.
pub(crate) fn addition<A: DeserializeOwned>(rest: &[u8]) -> Result<Option<A>, CodecError> {
    if rest.is_empty() {
        return Ok(None);
    }
    let (addition, rest) = postcard::take_from_bytes(rest).map_err(CodecError::Decode)?;
    end(rest)?;
    Ok(Some(addition))
}

/// Fails if bytes remain after a decoded value.
pub(crate) fn end(rest: &[u8]) -> Result<(), CodecError> {
    match rest.len() {
        0 => Ok(()),
        length => Err(CodecError::Trailing(length)),
    }
}
