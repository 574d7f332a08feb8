//! Encoding, signing and encryption of GSA_REKEY messages (RFC 9838 §2.4.1).
//!
//! An IV must never be reused for a different plaintext. A rekey's IV consists of its Message ID
//! and fragment number, so it is the same each time the rekey is built. The plaintext can differ,
//! because RSA-PSS signatures (unlike Ed25519) are randomized. Each rekey must therefore be built
//! only once. The key servers replicate the built message, and all retransmit the same bytes.
//!
//! The exception is the rekey that resets a group after all key servers have restarted. It is
//! rebuilt after every such restart, always with [`RESET_MESSAGE_ID`]. To avoid IV reuse, its IV is
//! a hash of the plaintext.

use super::RESET_MESSAGE_ID;
use crate::Secret;
use crate::crypto::digest::sha256;
use crate::crypto::signature::Signer;
use crate::exchange::encrypted::encode_authenticated_bytes;
use crate::exchange::key_download;
use crate::exchange::protect;
use crate::keys::group::RekeySaKeys;
use crate::keys::wrap::WrapError;
use crate::wire::payload::PayloadChain;
use crate::wire::writer::check_size_limit;
use crate::wire::{
    Authentication, Delete, ExchangeType, Flags, GroupSecurityAssociation, Header, KeyDownload,
    MemberKeyBag, Notify, Payload, PayloadType, RekeySpi, Spi, WrappedKey, WriteError,
};

/// Maximum message size in bytes: the largest UDP payload over IPv4, minus the non-ESP marker.
const MAX_DATAGRAM_LEN: usize = 65_535 - 20 - 8 - 4;

/// The contents of a GSA_REKEY message.
pub struct RekeyMessage<'a> {
    /// The SPI of the Rekey SA that carries the message.
    pub spi: RekeySpi,
    /// The Message ID, which starts at zero for each Rekey SA and increments by one.
    pub message_id: u32,
    /// The new policy, or `None` if the message only deletes SAs.
    pub gsa: Option<&'a GroupSecurityAssociation>,
    /// The keys for the SAs in `gsa`, plus any new LKH keys.
    pub keys: KeyUpdate<'a>,
    /// SAs to delete.
    pub deletes: &'a [Delete],
    /// The Notify payloads to include.
    pub notifies: &'a [Notify],
}

/// Keys in a GSA_REKEY message.
#[derive(Default)]
pub struct KeyUpdate<'a> {
    /// The plaintext keying material of each data SA. The message builder encrypts it with the
    /// current Rekey SA's key-wrapping key (GSK_w).
    pub data: Vec<(Spi, &'a Secret)>,
    /// The key of a new Rekey SA.
    pub rekey: Option<(RekeySpi, NewRekeySaKey<'a>)>,
    /// New LKH keys, already encrypted.
    pub wrap_keys: Vec<WrappedKey>,
    /// A new public key (DER SubjectPublicKeyInfo) for verifying subsequent rekeys, if the signing
    /// key changes.
    pub auth_key: Option<&'a [u8]>,
}

/// The key of a new Rekey SA. It is either plaintext or already encrypted with LKH keys.
pub enum NewRekeySaKey<'a> {
    /// Plaintext keying material for all current members. The message builder encrypts it with the
    /// current Rekey SA's key-wrapping key (GSK_w).
    Plain(&'a Secret),
    /// The keying material, encrypted separately for each non-empty subtree of the logical key
    /// hierarchy (LKH). Used to keep the new key from a member that is being removed.
    Wrapped(Vec<WrappedKey>),
}

/// An error building a GSA_REKEY message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BuildError {
    /// A payload cannot be encoded, or the message needs too many fragments.
    #[error("failed to encode the GSA_REKEY message")]
    Write(#[from] WriteError),
    /// Signing failed, or the signature has an unexpected length.
    #[error("failed to sign the GSA_REKEY message")]
    Sign,
    /// A key could not be wrapped.
    #[error("failed to wrap a key for the GSA_REKEY message")]
    Wrap(#[from] WrapError),
}

/// Signs and encrypts a rekey. Returns the datagrams without the non-ESP marker.
///
/// If `fragment_size` is set, a longer message is split into fragments of at most that many bytes
/// (RFC 7383). Set it only if every member has negotiated fragmentation.
///
/// # Errors
///
/// [`BuildError`], which contains no secrets.
pub fn build(
    message: &RekeyMessage<'_>,
    keys: &RekeySaKeys,
    signer: &dyn Signer,
    fragment_size: Option<usize>,
) -> Result<Vec<Vec<u8>>, BuildError> {
    let header = Header {
        initiator_spi: message.spi.initiator_half(),
        responder_spi: message.spi.responder_half(),
        next_payload: PayloadType::ENCRYPTED,
        exchange: ExchangeType::GSA_REKEY,
        flags: Flags::INITIATOR,
        message_id: message.message_id,
    };
    let mut chain = PayloadChain::write(&build_payloads(message, keys, signer)?)?;
    sign_rekey(&header, &mut chain, signer)?;
    let first_iv = match message.message_id {
        RESET_MESSAGE_ID => derive_synthetic_iv(&chain.bytes),
        message_id => u64::from(message_id) << 32,
    };
    let iv = |fragment: u16| (first_iv ^ u64::from(fragment)).to_be_bytes();
    let datagrams = protect::seal(&header, keys.encryption_key(), iv, &chain, fragment_size)?;
    let max_len = datagrams.iter().map(Vec::len).max().unwrap_or(0);
    check_size_limit("datagram without fragments", MAX_DATAGRAM_LEN, max_len)?;
    Ok(datagrams)
}

/// Derives an IV by hashing `plaintext`, and sets the IV's top two bits.
///
/// These bits prevent a collision with ordinary rekey IVs, which start with the 32-bit Message ID.
/// An ordinary Message ID never has both bits set, because the Rekey SA is replaced at ID 2^31.
fn derive_synthetic_iv(plaintext: &[u8]) -> u64 {
    let digest = sha256(&[plaintext]);
    u64::from_be_bytes(std::array::from_fn(|index| digest[index])) | 0b11 << 62
}

/// Builds the GSA, KD, Delete and Notify payloads, and an AUTH payload with a zeroed signature.
fn build_payloads(
    message: &RekeyMessage<'_>,
    keys: &RekeySaKeys,
    signer: &dyn Signer,
) -> Result<Vec<Payload>, BuildError> {
    let mut payloads = Vec::new();
    if let Some(gsa) = message.gsa {
        payloads.push(Payload::GroupSecurityAssociation(gsa.clone()));
        payloads.push(Payload::KeyDownload(build_kd_payload(&message.keys, keys)?));
    }
    payloads.extend(message.deletes.iter().cloned().map(Payload::Delete));
    payloads.extend(message.notifies.iter().cloned().map(Payload::Notify));
    payloads.push(Payload::Authentication(Authentication::Signature {
        algorithm_identifier: signer.algorithm().algorithm_identifier().to_vec(),
        signature: vec![0; signer.signature_length()],
    }));
    Ok(payloads)
}

fn build_kd_payload(update: &KeyUpdate<'_>, keys: &RekeySaKeys) -> Result<KeyDownload, WrapError> {
    let default_key = keys.key_wrap_key();
    let rekey = match &update.rekey {
        None => None,
        Some((spi, NewRekeySaKey::Plain(key))) => {
            Some((*spi, vec![key_download::wrap_with_default_key(default_key, 0, key)?]))
        }
        Some((spi, NewRekeySaKey::Wrapped(keys))) => Some((*spi, keys.clone())),
    };
    let member = MemberKeyBag {
        wrap_keys: update.wrap_keys.clone(),
        auth_key: update.auth_key.map(<[u8]>::to_vec),
        ..MemberKeyBag::default()
    };
    key_download::build_key_download(default_key, rekey, update.data.iter().copied(), member)
}

/// Signs the headers and plaintext payloads, and writes the signature into the AUTH payload
/// (RFC 9838 §2.4.1.1). The signature field is zero during signing.
fn sign_rekey(
    header: &Header,
    chain: &mut PayloadChain,
    signer: &dyn Signer,
) -> Result<(), BuildError> {
    let range = chain.signature_range().ok().flatten().ok_or(BuildError::Sign)?;
    let bytes = encode_authenticated_bytes(header, 0, chain)?;
    let signature = signer.sign(&bytes).map_err(|_| BuildError::Sign)?;
    let field = chain
        .bytes
        .get_mut(range)
        .filter(|field| field.len() == signature.len())
        .ok_or(BuildError::Sign)?;
    field.copy_from_slice(&signature);
    Ok(())
}
