//! Cryptographic primitives for IKEv1 and GDOI.
//!
//! This module isolates the legacy algorithms that routers require: SHA-1 (in HMAC and signatures),
//! AES-CBC, MODP-2048 and RSA PKCS #1 v1.5. G-IKEv2 does not use them. No weaker algorithm is
//! offered or accepted.

mod cbc;
mod hash;
mod key_exchange;
mod modp;
mod signature;

pub(crate) use cbc::last_ciphertext_block;
pub use cbc::{AesKeyLength, BLOCK_LEN, CbcKey, Iv};
pub use hash::HashAlgorithm;
pub use key_exchange::{KeyExchange, KeyExchangeGroup};
#[cfg(test)]
pub(crate) use modp::mod_pow_2048_bit_exponent;
pub use signature::{DigestEncoding, SignatureError, SignatureFormat, SigningKey, VerifyingKey};
