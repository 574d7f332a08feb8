//! AEAD encryption and decryption of the Encrypted (SK) and Encrypted Fragment (SKF) payloads
//! (RFC 7296 §3.14, RFC 5282, RFC 7383 §2.5).

use zeroize::Zeroizing;

use crate::crypto::aead::{AeadKey, OpenError};
use crate::wire::encrypted::{ENCRYPTED_PAYLOAD_OVERHEAD, EncryptedPayload, ICV_LENGTH, IV_LENGTH};
use crate::wire::fragment::{EncryptedFragment, FRAGMENT_NUMBERS_LENGTH, FragmentNumber};
use crate::wire::header::HEADER_LENGTH;
use crate::wire::payload::{PAYLOAD_HEADER_LENGTH, PayloadChain};
use crate::wire::writer::length_to_u16;
use crate::wire::{Header, PayloadType, WriteError};

impl EncryptedPayload<'_> {
    /// Verifies and decrypts the inner payload chain.
    ///
    /// # Errors
    /// [`OpenError`], in which case the message must be dropped silently.
    pub fn open(&self, key: &AeadKey) -> Result<PayloadChain, OpenError> {
        Ok(PayloadChain {
            first: self.first_inner,
            bytes: decrypt_and_unpad(key, self.associated_data, self.body)?,
        })
    }
}

impl EncryptedFragment<'_> {
    /// Verifies and decrypts this fragment of the inner payload chain.
    ///
    /// # Errors
    /// [`OpenError`], in which case the fragment must be dropped silently.
    pub fn open(&self, key: &AeadKey) -> Result<Zeroizing<Vec<u8>>, OpenError> {
        decrypt_and_unpad(key, self.associated_data, self.body)
    }
}

/// Verifies and decrypts `body` (IV, ciphertext and ICV) and removes the padding.
pub(crate) fn decrypt_and_unpad(
    key: &AeadKey,
    associated_data: &[u8],
    body: &[u8],
) -> Result<Zeroizing<Vec<u8>>, OpenError> {
    let (iv, sealed) = body.split_first_chunk::<IV_LENGTH>().ok_or(OpenError)?;
    let mut bytes = key.open(*iv, associated_data, sealed)?;
    let pad_length = usize::from(*bytes.last().ok_or(OpenError)?);
    let chain_length = bytes.len().checked_sub(pad_length.saturating_add(1)).ok_or(OpenError)?;
    bytes.truncate(chain_length);
    Ok(bytes)
}

/// Builds an encrypted IKE message. Encrypts `chain` into an SK payload and sets the header's Next
/// Payload field.
///
/// An IV must never be reused with the same key (RFC 5282 §3).
///
/// # Errors
/// [`WriteError::TooLong`] if the chain does not fit in one SK payload.
pub fn seal(
    header: &Header,
    key: &AeadKey,
    iv: [u8; IV_LENGTH],
    chain: &PayloadChain,
) -> Result<Vec<u8>, WriteError> {
    let length = chain.bytes.len().saturating_add(ENCRYPTED_PAYLOAD_OVERHEAD);
    let mut message = encode_headers(header, PayloadType::ENCRYPTED, [chain.first.0, 0], length)?;
    pad_and_encrypt(&mut message, key, iv, &chain.bytes)?;
    Ok(message)
}

/// Encrypts one chunk of a payload chain into an IKE fragment. Sets the IKE header's Next Payload
/// field.
///
/// `first_inner` is the type of the chain's first payload. This type is sent only in fragment 1.
///
/// # Errors
/// [`WriteError`] if the chunk is too long or the fragment number is out of range.
pub fn seal_fragment(
    header: &Header,
    key: &AeadKey,
    iv: [u8; IV_LENGTH],
    first_inner: PayloadType,
    position: FragmentNumber,
    chunk: &[u8],
) -> Result<Vec<u8>, WriteError> {
    if position.number == 0 || position.number > position.total {
        return Err(WriteError::Invalid {
            field: "fragment number",
            expected: "1 to total fragments",
        });
    }
    let first_inner = if position.number == 1 { first_inner } else { PayloadType::NONE };
    let length = chunk.len().saturating_add(ENCRYPTED_PAYLOAD_OVERHEAD + FRAGMENT_NUMBERS_LENGTH);
    let head = [first_inner.0, 0];
    let mut message = encode_headers(header, PayloadType::ENCRYPTED_FRAGMENT, head, length)?;
    message.extend_from_slice(&position.number.to_be_bytes());
    message.extend_from_slice(&position.total.to_be_bytes());
    pad_and_encrypt(&mut message, key, iv, chunk)?;
    Ok(message)
}

/// Encodes the IKE header followed by the SK or SKF payload header.
///
/// `length` is the payload length in bytes. `head` holds the payload header's first two bytes: Next
/// Payload, then the critical and reserved bits.
fn encode_headers(
    header: &Header,
    next_payload: PayloadType,
    head: [u8; 2],
    length: usize,
) -> Result<Vec<u8>, WriteError> {
    let field = match next_payload {
        PayloadType::ENCRYPTED => "SK payload",
        _ => "SKF payload",
    };
    let header = Header { next_payload, ..*header };
    let header = header.to_bytes(length.saturating_add(HEADER_LENGTH))?;
    let length = length_to_u16(field, length)?.to_be_bytes();
    Ok([&header[..], &head, &length].concat())
}

/// Encrypts `plaintext` followed by a Pad Length of zero. Appends the IV, ciphertext and ICV to
/// `message`. The bytes already in `message` are the associated data.
pub(crate) fn pad_and_encrypt(
    message: &mut Vec<u8>,
    key: &AeadKey,
    iv: [u8; IV_LENGTH],
    plaintext: &[u8],
) -> Result<(), WriteError> {
    let mut padded =
        Zeroizing::new(Vec::with_capacity(plaintext.len().saturating_add(1 + ICV_LENGTH)));
    padded.extend_from_slice(plaintext);
    padded.push(0);
    key.seal(iv, message, &mut padded).map_err(|_| WriteError::Invalid {
        field: "plaintext of an encrypted payload",
        expected: "shorter than the cipher's limit",
    })?;
    message.extend_from_slice(&iv);
    message.extend_from_slice(&padded);
    Ok(())
}

/// Returns the bytes to sign for a GSA_REKEY (RFC 9838 §2.4.1.1), or to MAC for an IKE_INTERMEDIATE
/// message (RFC 9242 §3.3.2).
///
/// These bytes are the message as it would look without encryption: the IKE header, the Encrypted
/// (SK) payload header and the plaintext payloads. The RFCs call this `A | P`. The lengths in both
/// headers exclude the IV, padding and ICV.
///
/// `flags` holds the SK header's critical and reserved bits, as sent on the wire.
///
/// # Errors
/// [`WriteError::TooLong`] if the chain does not fit in one SK payload.
pub fn encode_authenticated_bytes(
    header: &Header,
    flags: u8,
    chain: &PayloadChain,
) -> Result<Zeroizing<Vec<u8>>, WriteError> {
    let length = chain.bytes.len().saturating_add(PAYLOAD_HEADER_LENGTH);
    let head = [chain.first.0, flags];
    let headers = encode_headers(header, PayloadType::ENCRYPTED, head, length)?;
    Ok(Zeroizing::new([&headers[..], &chain.bytes].concat()))
}
