//! AEAD backends for ESP. Benchmarks ring and aws-lc-rs at startup and uses the library that is
//! faster on this CPU.

use std::time::{Duration, Instant};

use gm_core::esp::aead::ICV_LEN;
use gm_core::esp::{AeadProvider, CipherFactory, KeyFingerprint, PacketAead};
use gm_core::esp::{Algorithm, KeyMaterial};

/// Number of rounds of the startup benchmark, which takes about half a millisecond.
const BENCHMARK_ROUNDS: usize = 32;
/// Number of packets that a backend seals and opens in one benchmark round.
const PACKETS_PER_BENCHMARK_ROUND: u64 = 8;
/// Length of a benchmark packet in bytes, about a full-size packet on Ethernet.
const BENCHMARK_PACKET_LEN: usize = 1400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backend {
    Ring,
    AwsLc,
}

impl Backend {
    /// Returns the library's name, for logging.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Ring => "ring",
            Self::AwsLc => "aws-lc-rs",
        }
    }

    /// Benchmarks AES-256-GCM on both crypto backends and returns the faster one.
    ///
    /// The backends take turns over several rounds. Only each backend's best time counts, because
    /// background load can only make a round slower.
    pub(super) fn select_fastest() -> Self {
        let Ok(material) = KeyMaterial::new(Algorithm::Aes256Gcm, &[0x5a; 36]) else {
            return Self::Ring;
        };
        let ring = Self::Ring.expand_key(&material);
        let aws_lc = Self::AwsLc.expand_key(&material);
        let mut ring_best = Duration::MAX;
        let mut aws_lc_best = Duration::MAX;
        for _ in 0..BENCHMARK_ROUNDS {
            ring_best = ring_best.min(benchmark_round(ring.as_ref()));
            aws_lc_best = aws_lc_best.min(benchmark_round(aws_lc.as_ref()));
        }
        if aws_lc_best < ring_best { Self::AwsLc } else { Self::Ring }
    }

    fn cipher_factory(self) -> CipherFactory {
        match self {
            Self::Ring => with_ring::key,
            Self::AwsLc => with_aws_lc::key,
        }
    }

    fn expand_key(self, key: &KeyMaterial) -> Box<dyn PacketAead> {
        self.cipher_factory()(key)
    }
}

/// Measures the time to seal and open [`PACKETS_PER_BENCHMARK_ROUND`] packets. Nonce reuse is
/// harmless here because the key is a throwaway.
fn benchmark_round(key: &dyn PacketAead) -> Duration {
    let mut packet = [0; BENCHMARK_PACKET_LEN + ICV_LEN];
    let start = Instant::now();
    for number in 0..PACKETS_PER_BENCHMARK_ROUND {
        let mut nonce = [0; 12];
        nonce[4..].copy_from_slice(&number.to_be_bytes());
        let (payload, icv) = packet.split_at_mut(BENCHMARK_PACKET_LEN);
        icv.copy_from_slice(&key.seal(&nonce, &[0; 8], payload));
        if key.open(&nonce, &[0; 8], &mut packet).is_err() {
            return Duration::MAX;
        }
    }
    start.elapsed()
}

/// The selected AEAD backend, plus a per-process HMAC key for key fingerprints.
pub struct CipherProvider {
    backend: Backend,
    fingerprint_key: ring::hmac::Key,
}

impl CipherProvider {
    /// Benchmarks the backends and creates a provider with the fastest.
    pub fn select_fastest() -> Self {
        let seed: [u8; 32] = runtime::entropy::bytes();
        Self {
            backend: Backend::select_fastest(),
            fingerprint_key: ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &seed),
        }
    }

    pub(super) fn backend(&self) -> Backend {
        self.backend
    }
}

impl AeadProvider for CipherProvider {
    fn new_cipher(&self, key: &KeyMaterial) -> Box<dyn PacketAead> {
        self.backend.expand_key(key)
    }

    fn pair_cipher_factory(&self) -> CipherFactory {
        self.backend.cipher_factory()
    }

    fn fingerprint(&self, key: &KeyMaterial) -> KeyFingerprint {
        let mut context = ring::hmac::Context::with_key(&self.fingerprint_key);
        context.update(&[key.algorithm() as u8]);
        context.update(key.key());
        context.update(&key.salt());
        let mut fingerprint = [0; 16];
        fingerprint.copy_from_slice(&context.sign().as_ref()[..16]);
        KeyFingerprint(fingerprint)
    }
}

/// Generates a module that implements `PacketAead` with the given crate. This works for `ring` and
/// `aws-lc-rs`, which share one API.
macro_rules! backend {
    ($module:ident, $library:ident) => {
        mod $module {
            use gm_core::esp::aead::ICV_LEN;
            use gm_core::esp::{Algorithm, KeyMaterial};
            use gm_core::esp::{AuthenticationFailed, PacketAead};
            use $library::aead;

            struct Key(aead::LessSafeKey);

            pub(super) fn key(key: &KeyMaterial) -> Box<dyn PacketAead> {
                let algorithm = match key.algorithm() {
                    Algorithm::Aes128Gcm => &aead::AES_128_GCM,
                    Algorithm::Aes256Gcm => &aead::AES_256_GCM,
                    Algorithm::Aes256GcmPairs => unreachable!("only derived keys encrypt"),
                    Algorithm::ChaCha20Poly1305 => &aead::CHACHA20_POLY1305,
                };
                let key = aead::UnboundKey::new(algorithm, key.key())
                    .expect("key material has the length of its algorithm");
                Box::new(Key(aead::LessSafeKey::new(key)))
            }

            impl PacketAead for Key {
                fn seal(
                    &self,
                    nonce: &[u8; 12],
                    aad: &[u8; 8],
                    payload: &mut [u8],
                ) -> [u8; ICV_LEN] {
                    let nonce = aead::Nonce::assume_unique_for_key(*nonce);
                    let tag = self
                        .0
                        .seal_in_place_separate_tag(nonce, aead::Aad::from(*aad), payload)
                        .expect("a packet is far shorter than the cipher's limit");
                    let mut icv = [0; ICV_LEN];
                    icv.copy_from_slice(tag.as_ref());
                    icv
                }

                fn open(
                    &self,
                    nonce: &[u8; 12],
                    aad: &[u8; 8],
                    payload_and_icv: &mut [u8],
                ) -> Result<(), AuthenticationFailed> {
                    let nonce = aead::Nonce::assume_unique_for_key(*nonce);
                    self.0
                        .open_in_place(nonce, aead::Aad::from(*aad), payload_and_icv)
                        .map(drop)
                        .map_err(|_| AuthenticationFailed)
                }
            }
        }
    };
}

backend!(with_ring, ring);
backend!(with_aws_lc, aws_lc_rs);

#[cfg(test)]
mod tests {
    use aes_gcm::aead::{AeadInOut, KeyInit};

    use gm_core::esp::AuthenticationFailed;

    use super::*;

    /// RustCrypto's AES-GCM shares no code with either library.
    #[test]
    fn both_backends_match_rustcrypto() {
        let material: Vec<u8> = (0..36).collect();
        let key = KeyMaterial::new(Algorithm::Aes256Gcm, &material).expect("36 bytes");
        let nonce = [7; 12];
        let aad = [9; 8];
        let mut expected = vec![0x5a; 333];
        let cipher = aes_gcm::Aes256Gcm::new_from_slice(key.key()).expect("32 bytes");
        let tag = cipher
            .encrypt_inout_detached(&nonce.into(), &aad, expected.as_mut_slice().into())
            .expect("short");
        for backend in [Backend::Ring, Backend::AwsLc] {
            let aead = backend.expand_key(&key);
            let mut payload = vec![0x5a; 333];
            let icv = aead.seal(&nonce, &aad, &mut payload);
            assert_eq!(payload, expected, "{}", backend.name());
            assert_eq!(icv.as_slice(), tag.as_slice(), "{}", backend.name());
            payload.extend_from_slice(&icv);
            assert_eq!(aead.open(&nonce, &aad, &mut payload.clone()), Ok(()));
            payload[0] ^= 1;
            assert_eq!(aead.open(&nonce, &aad, &mut payload), Err(AuthenticationFailed));
        }
    }

    /// Test vector from RFC 7634 appendix A.
    #[test]
    fn chacha20_poly1305_matches_rfc_7634_vector() {
        let material: Vec<u8> = (0x80..=0x9f).chain(0xa0..=0xa3).collect();
        let key = KeyMaterial::new(Algorithm::ChaCha20Poly1305, &material).expect("36 bytes");
        let mut nonce = [0; 12];
        nonce[..4].copy_from_slice(&key.salt());
        nonce[4..].copy_from_slice(&[0x10, 0x11, 0x12, 0x13, 0x14, 0x15, 0x16, 0x17]);
        let aad = [1, 2, 3, 4, 0, 0, 0, 5];
        let plain = hex::decode(
            "45000054a6f200004001e778c6336405c000020508005b7a3a080000553bec10\
             0007362708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f20212223\
             2425262728292a2b2c2d2e2f303132333435363701020204",
        )
        .expect("hex");
        for backend in [Backend::Ring, Backend::AwsLc] {
            let mut payload = plain.clone();
            let icv = backend.expand_key(&key).seal(&nonce, &aad, &mut payload);
            assert_eq!(
                hex::encode(payload),
                "24039428b97f417e3c13753a4f05087b67c352e6a7fab1b982d466ef407ae5c6\
                 14ee8099d52844eb61aa95dfab4c02f72aa71e7c4c4f64c9befe2facc638e8f3\
                 cbec163fac469b502773f6fb94e664da9165b82829f641e0"
            );
            assert_eq!(hex::encode(icv), "76aaa8266b7fb0f7b11b369907e1ad43");
        }
    }

    #[test]
    fn fingerprints_are_equal_only_for_equal_keys() {
        let provider = CipherProvider::select_fastest();
        let key = |byte: u8| KeyMaterial::new(Algorithm::Aes128Gcm, &[byte; 20]).expect("20 bytes");
        assert_eq!(provider.fingerprint(&key(1)), provider.fingerprint(&key(1)));
        assert_ne!(provider.fingerprint(&key(1)), provider.fingerprint(&key(2)));
    }
}
