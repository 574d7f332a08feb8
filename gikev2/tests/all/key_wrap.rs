//! Tests of key wrapping against a reference implementation of RFC 5649 built on raw AES.
//!
//! The RFC's test vectors use a 192-bit key, so they validate the reference implementation. The
//! library is then compared with the reference for the key sizes that it supports.

use aws_lc_rs::cipher::{
    AES_128, AES_192, AES_256, DecryptingKey, DecryptionContext, EncryptingKey, UnboundCipherKey,
};
use gikev2::Secret;
use gikev2::keys::wrap::{MAX_WRAPPED_KEY_LEN, unwrap, wrap};
use proptest::prelude::*;

/// Encrypts one block with raw AES.
fn encrypt_block(key: &[u8], block: [u8; 16]) -> [u8; 16] {
    let algorithm = match key.len() {
        16 => &AES_128,
        24 => &AES_192,
        _ => &AES_256,
    };
    let key = UnboundCipherKey::new(algorithm, key).expect("a key");
    let mut block = block;
    let key = EncryptingKey::ecb(key).expect("a key");
    key.encrypt(&mut block).expect("one block");
    block
}

fn decrypt_block(key: &[u8], mut block: [u8; 16]) -> [u8; 16] {
    let key = UnboundCipherKey::new(&AES_256, key).expect("a key");
    let key = DecryptingKey::ecb(key).expect("a key");
    key.decrypt(&mut block, DecryptionContext::None).expect("one block");
    block
}

/// Implements RFC 5649 §4.1 on top of RFC 3394 §2.2.1, with a caller-supplied alternative initial
/// value.
fn wrap_with_initial_value(key: &[u8], initial: [u8; 8], padded: &[u8]) -> Vec<u8> {
    let mut block = [0; 16];
    if padded.len() == 8 {
        block[..8].copy_from_slice(&initial);
        block[8..].copy_from_slice(padded);
        return encrypt_block(key, block).to_vec();
    }
    let mut a = initial;
    let mut r: Vec<[u8; 8]> =
        padded.chunks_exact(8).map(|chunk| chunk.try_into().expect("8 bytes")).collect();
    let mut t: u64 = 0;
    for _ in 0..6 {
        for register in &mut r {
            t += 1;
            block[..8].copy_from_slice(&a);
            block[8..].copy_from_slice(register);
            block = encrypt_block(key, block);
            a.copy_from_slice(&block[..8]);
            a = (u64::from_be_bytes(a) ^ t).to_be_bytes();
            register.copy_from_slice(&block[8..]);
        }
    }
    std::iter::once(a).chain(r).flatten().collect()
}

fn initial_value(length: usize) -> [u8; 8] {
    let length = u32::try_from(length).expect("short").to_be_bytes();
    let mut initial = [0xa6, 0x59, 0x59, 0xa6, 0, 0, 0, 0];
    initial[4..].copy_from_slice(&length);
    initial
}

fn zero_pad(plain: &[u8]) -> Vec<u8> {
    let mut padded = plain.to_vec();
    padded.resize(plain.len().next_multiple_of(8), 0);
    padded
}

fn reference_wrap(key: &[u8], plain: &[u8]) -> Vec<u8> {
    wrap_with_initial_value(key, initial_value(plain.len()), &zero_pad(plain))
}

fn decode_hex(text: &str) -> Vec<u8> {
    hex::decode(text).expect("hexadecimal")
}

#[test]
fn reference_matches_rfc_5649_section_6_vectors() {
    let key = decode_hex("5840df6e29b02af1ab493b705bf16ea1ae8338f4dcc176a8");
    assert_eq!(
        hex::encode(reference_wrap(&key, &decode_hex("c37b7e6492584340bed12207808941155068f738"))),
        "138bdeaa9b8fa7fc61f97742e72248ee5ae6ae5360d1ae6a5f54f373fa543b6a"
    );
    assert_eq!(
        hex::encode(reference_wrap(&key, &decode_hex("466f7250617369"))),
        "afbeb0f07dfbf5419200f2ccb50bb24f"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn wrap_matches_reference_and_round_trips(
        long in any::<bool>(),
        key in any::<[u8; 32]>(),
        plain in prop::collection::vec(any::<u8>(), 1..=256),
    ) {
        let key = if long { &key[..] } else { &key[..16] };
        let secret = Secret::from_slice(key);
        let wrapped = wrap(&secret, &plain).expect("fits");
        prop_assert_eq!(&wrapped, &reference_wrap(key, &plain));
        prop_assert!(wrapped.len() <= MAX_WRAPPED_KEY_LEN);
        let again = unwrap(&secret, &wrapped);
        prop_assert!(again.is_ok_and(|again| again.constant_time_eq(&plain)));
        let other = Secret::new(vec![0x5a; key.len()]);
        prop_assert!(unwrap(&other, &wrapped).is_err());
    }

    #[test]
    fn arbitrary_bytes_never_unwrap(wrapped in prop::collection::vec(any::<u8>(), 0..300)) {
        prop_assert!(unwrap(&Secret::new(vec![1; 32]), &wrapped).is_err());
    }
}

/// Violates each integrity check of RFC 5649 §3 in turn, using the correct key.
#[test]
fn rejects_wrong_initial_value_length_or_padding() {
    let key = [7; 32];
    let secret = Secret::from_slice(&key);
    let plain = [0x11; 20];
    let valid = wrap_with_initial_value(&key, initial_value(20), &zero_pad(&plain));
    assert!(unwrap(&secret, &valid).is_ok_and(|found| found.constant_time_eq(&plain)));

    let mut other_constant = initial_value(20);
    other_constant[0] ^= 1;
    let mut nonzero_padding = zero_pad(&plain);
    nonzero_padding[23] = 1;
    let cases = [
        ("another constant", wrap_with_initial_value(&key, other_constant, &zero_pad(&plain))),
        ("RFC 3394's constant", wrap_with_initial_value(&key, [0xa6; 8], &zero_pad(&plain))),
        (
            "a length in the block before",
            wrap_with_initial_value(&key, initial_value(16), &zero_pad(&plain)),
        ),
        (
            "a length beyond the blocks",
            wrap_with_initial_value(&key, initial_value(25), &zero_pad(&plain)),
        ),
        ("a length of zero", wrap_with_initial_value(&key, initial_value(0), &zero_pad(&plain))),
        (
            "a padding that is not zero",
            wrap_with_initial_value(&key, initial_value(20), &nonzero_padding),
        ),
    ];
    for (label, wrapped) in cases {
        assert!(unwrap(&secret, &wrapped).is_err(), "{label}");
    }
}

#[test]
fn wraps_8_byte_key_with_single_block_encryption() {
    let key = [9; 32];
    let wrapped = wrap(&Secret::from_slice(&key), b"12345678").expect("fits");
    let block: [u8; 16] = wrapped.try_into().expect("one block");
    let mut expected = initial_value(8).to_vec();
    expected.extend_from_slice(b"12345678");
    assert_eq!(decrypt_block(&key, block).to_vec(), expected);
}
