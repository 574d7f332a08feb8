//! Tests against the ESP test vector of the protocol reference, which was verified with tshark.

use std::time::Instant;

use gm_core::DropReason;
use gm_core::esp::AeadProvider;
use gm_core::esp::iv::IvFormat;
use gm_core::esp::open::{EspHeader, open};
use gm_core::esp::seal::Sealer;
use gm_core::esp::{Algorithm, KeyMaterial, SenderId, Spi};
use gm_core::ip::Family;

use super::cipher::RustCrypto;
use super::packet::PacketSpec;
use super::world::{Member, outer_header};

const INNER: &str = "450000211234000010117d59c6336407ef01020313881389000d000068656c6c6f";
const PACKET: &str = "c0ffee01000000010050000000000001\
    579f8fd5e8a8f0abf3df16ee6d83c6a84359105d2c625f27fc7c561b77409894706854f7\
    30837b6dd4e27dc16d49e85f79ee2ca8";

fn key() -> KeyMaterial {
    let material: Vec<u8> = (0x80..=0xa3).collect();
    KeyMaterial::new(Algorithm::Aes256Gcm, &material).expect("36 bytes")
}

fn sealer() -> Sealer {
    Sealer {
        spi: Spi(0xc0ff_ee01),
        salt: key().salt(),
        iv: IvFormat::new(12).expect("12 bits"),
        sender: SenderId(5),
        family: Family::V4,
        pseudotime: None,
    }
}

#[test]
fn sealing_matches_reference_packet() {
    let inner = hex::decode(INNER).expect("hex");
    let layout = sealer().esp_layout();
    let mut packet = vec![0xee; layout.esp_packet_length(inner.len())];
    packet[layout.inner_packet_offset()..][..inner.len()].copy_from_slice(&inner);
    sealer().seal(&*RustCrypto.new_cipher(&key()), 1, inner.len(), &mut packet);
    assert_eq!(hex::encode(packet), PACKET);
}

#[test]
fn opens_reference_packet_and_detects_any_bit_flip() {
    let aead = RustCrypto.new_cipher(&key());
    let sealed = hex::decode(PACKET).expect("hex");
    let try_open = |mut packet: Vec<u8>| {
        let esp_header = EspHeader::parse(&packet).expect("long enough");
        open(&*aead, key().salt(), &esp_header, Family::V4, false, &mut packet)
            .map(|opened| hex::encode(&packet[opened.inner]))
    };
    assert_eq!(try_open(sealed.clone()).as_deref(), Ok(INNER));
    for bit in 0..sealed.len() * 8 {
        let mut packet = sealed.clone();
        packet[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(try_open(packet), Err(DropReason::AuthenticationFailed), "bit {bit}");
    }
}

#[test]
fn packets_of_every_length_round_trip() {
    let now = Instant::now();
    let mut left = Member::new(1, now);
    let mut right = Member::new(2, now);
    for v6 in [false, true] {
        for length in 0..70 {
            let packet =
                PacketSpec { v6, payload: vec![7; length], ..PacketSpec::default() }.build();
            left.seal(&packet);
            let (route, sealed, _) = left.wire.bursts.pop().expect("sealed");
            assert_eq!(sealed.len() % 4, 0);
            assert_eq!(right.open(&outer_header(&route), &sealed), Ok(packet));
        }
    }
}
