//! Constant-time Diffie-Hellman in the 2048-bit MODP group (RFC 3526 §3).

use std::sync::LazyLock;

use crypto_bigint::modular::{FixedMontyForm, FixedMontyParams};
use crypto_bigint::{Odd, U256, U2048, Uint};
use gikev2::{Entropy, Secret};
use zeroize::{Zeroize, Zeroizing};

/// Length of the prime in bytes. Public values and the shared secret are left-padded with zeros to
/// this length.
pub(super) const MODULUS_LEN: usize = 256;

const PRIME: Odd<U2048> = Odd::<U2048>::from_be_hex(concat!(
    "FFFFFFFFFFFFFFFFC90FDAA22168C234C4C6628B80DC1CD129024E088A67CC74",
    "020BBEA63B139B22514A08798E3404DDEF9519B3CD3A431B302B0A6DF25F1437",
    "4FE1356D6D51C245E485B576625E7EC6F44C42E9A637ED6B0BFF5CB6F406B7ED",
    "EE386BFB5A899FA5AE9F24117C4B1FE649286651ECE45B3DC2007CB8A163BF05",
    "98DA48361C55D39A69163FA8FD24CF5F83655D23DCA3AD961C62F356208552BB",
    "9ED529077096966D670C354E4ABC9804F1746C08CA18217C32905E462E36CE3B",
    "E39E772C180E86039B2783A2EC07A28FB5C55DF06F4C52C9DE2BCBF695581718",
    "3995497CEA956AE515D2261898FA051015728E5A8AACAA68FFFFFFFFFFFFFFFF",
));

const GENERATOR: U2048 = U2048::from_u8(2);

static MONTGOMERY_PARAMS: LazyLock<FixedMontyParams<{ U2048::LIMBS }>> =
    LazyLock::new(|| FixedMontyParams::new_vartime(PRIME));

/// A 256-bit Diffie-Hellman private exponent. The size is within the 220 to 320 bits that RFC 3526
/// §8 recommends, which is twice the group's estimated strength.
pub(super) struct PrivateExponent(Zeroizing<U256>);

impl PrivateExponent {
    pub(super) fn new(entropy: &mut dyn Entropy) -> Self {
        let mut bytes = Zeroizing::new([0; 32]);
        entropy.fill(bytes.as_mut());
        // Set the top bit so that the exponent x is never small. For a small x, the public value
        // 2^x would reveal x directly.
        bytes[0] |= 0x80;
        Self(Zeroizing::new(U256::from_be_slice(bytes.as_ref())))
    }

    pub(super) fn public_value(&self) -> Vec<u8> {
        mod_pow(&GENERATOR, &self.0).as_bytes().to_vec()
    }

    /// Computes the shared secret.
    ///
    /// Returns `None` if the peer's public value is outside `2..=p-2`, where p is the modulus. Such
    /// a value makes the secret predictable. No separate small-subgroup check is needed, because p
    /// is a safe prime.
    pub(super) fn compute_shared_secret(&self, peer: &[u8; MODULUS_LEN]) -> Option<Secret> {
        let peer = U2048::from_be_slice(peer);
        let max_value = PRIME.as_ref().wrapping_sub(&GENERATOR);
        let valid = peer >= GENERATOR && peer <= max_value;
        valid.then(|| mod_pow(&peer, &self.0))
    }
}

/// Computes `base` to the power of `exponent` modulo the prime.
fn mod_pow<const LIMBS: usize>(base: &U2048, exponent: &Uint<LIMBS>) -> Secret {
    let power = Zeroizing::new(FixedMontyForm::new(base, &MONTGOMERY_PARAMS).pow(exponent));
    let power = Zeroizing::new(power.retrieve());
    let mut bytes = power.to_be_bytes();
    let secret = Secret::from_slice(bytes.as_ref());
    bytes.zeroize();
    secret
}

/// Performs modular exponentiation with a 2048-bit exponent, the size that the test vectors use.
/// `base` defaults to the group's generator.
#[cfg(test)]
pub(crate) fn mod_pow_2048_bit_exponent(base: Option<&[u8]>, exponent: &[u8]) -> Secret {
    let base = base.map_or(GENERATOR, U2048::from_be_slice);
    mod_pow(&base, &U2048::from_be_slice(exponent))
}

#[cfg(test)]
mod tests {
    use test_support::constant_entropy;

    use super::*;

    #[test]
    fn rejects_degenerate_public_values() {
        let private = PrivateExponent::new(&mut constant_entropy(0));
        let value = |number: &U2048| -> [u8; MODULUS_LEN] {
            number.to_be_bytes().as_ref().try_into().expect("256 bytes")
        };
        let prime = *PRIME.as_ref();
        for (rejected, allowed) in [
            (U2048::ZERO, GENERATOR),
            (U2048::ONE, prime.wrapping_sub(&GENERATOR)),
            (prime.wrapping_sub(&U2048::ONE), U2048::from_u8(3)),
            (prime, U2048::from_u8(4)),
            (U2048::MAX, U2048::from_u8(5)),
        ] {
            assert!(private.compute_shared_secret(&value(&rejected)).is_none());
            assert!(private.compute_shared_secret(&value(&allowed)).is_some());
        }
    }
}
