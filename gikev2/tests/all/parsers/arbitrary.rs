//! Property tests with arbitrary values and arbitrary bytes.

use gikev2::crypto::aead::{AeadAlgorithm, AeadKey};
use gikev2::crypto::certificate::TrustAnchors;
use gikev2::crypto::public_key::PublicKey;
use gikev2::exchange::encrypted::seal_fragment;
use gikev2::exchange::encrypted::{self, encode_authenticated_bytes};
use gikev2::wire::fragment::FragmentNumber;
use gikev2::wire::message::write_unencrypted;
use gikev2::wire::reader::Reader;
use gikev2::wire::writer::Writer;
use gikev2::wire::*;
use proptest::collection::vec;
use proptest::prelude::*;

use super::strategies::{payload, traffic_selector};

fn header() -> impl Strategy<Value = Header> {
    (any::<[u8; 8]>(), any::<[u8; 8]>(), any::<u8>(), any::<u8>(), any::<u32>()).prop_map(
        |(initiator, responder, exchange, flags, message_id)| Header {
            initiator_spi: IkeSpi(initiator),
            responder_spi: IkeSpi(responder),
            next_payload: PayloadType::NONE,
            exchange: ExchangeType(exchange),
            flags: Flags(flags),
            message_id,
        },
    )
}

fn key() -> AeadKey {
    AeadKey::new(AeadAlgorithm::AesGcm256, &[7; 36]).expect("the right length")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn payload_round_trips(payloads in vec(payload(), 0..6)) {
        let chain = PayloadChain::write(&payloads).expect("fits");
        prop_assert_eq!(chain.parse(), Ok(payloads));
    }

    #[test]
    fn rejects_truncated_or_extended_chain(payloads in vec(payload(), 1..3), at in any::<prop::sample::Index>()) {
        let chain = PayloadChain::write(&payloads).expect("fits");
        let truncated = PayloadChain {
            first: chain.first,
            bytes: chain.bytes[..at.index(chain.bytes.len())].to_vec().into(),
        };
        prop_assert!(truncated.parse().is_err());
        let mut longer = chain.clone();
        longer.bytes.push(0);
        prop_assert!(longer.parse().is_err());
    }

    #[test]
    fn unencrypted_message_round_trips(header in header(), payloads in vec(payload(), 0..4)) {
        let datagram = write_unencrypted(&header, &payloads).expect("fits");
        let message = Message::parse(&datagram).expect("well-formed");
        prop_assert_eq!(&message.unencrypted, &payloads);
        prop_assert!(message.protected.is_none());
        let next_payload = payloads.first().map_or(PayloadType::NONE, Payload::payload_type);
        prop_assert_eq!(message.header, Header { next_payload, ..header });
    }

    #[test]
    fn sealed_message_round_trips_and_detects_bit_flips(
        header in header(),
        iv in any::<[u8; 8]>(),
        payloads in vec(payload(), 0..3),
        at in any::<prop::sample::Index>(),
        bit in 0..8,
    ) {
        let (key, chain) = (key(), PayloadChain::write(&payloads).expect("fits"));
        let mut datagram = encrypted::seal(&header, &key, iv, &chain).expect("fits");
        let message = Message::parse(&datagram).expect("well-formed");
        let Some(ProtectedPayload::Unfragmented(payload)) = message.protected else { panic!("one SK payload") };
        prop_assert_eq!(payload.open(&key), Ok(chain));

        let at = at.index(datagram.len());
        datagram[at] ^= 1_u8 << bit;
        if let Ok(Message { protected: Some(ProtectedPayload::Unfragmented(payload)), .. }) = Message::parse(&datagram) {
            prop_assert!(payload.open(&key).is_err());
        }
    }

    #[test]
    fn sealed_fragment_round_trips(
        header in header(),
        total in 1_u16..=u16::MAX,
        number in any::<prop::sample::Index>(),
        part in vec(any::<u8>(), 0..300),
    ) {
        let key = key();
        let number = u16::try_from(number.index(usize::from(total)) + 1).expect("at most total");
        let position = FragmentNumber { number, total };
        let datagram =
            seal_fragment(&header, &key, [1; 8], PayloadType::DELETE, position, &part).expect("fits");
        let message = Message::parse(&datagram).expect("well-formed");
        let Some(ProtectedPayload::Fragment(fragment)) = message.protected else { panic!("one SKF payload") };
        prop_assert_eq!(fragment.position, position);
        let first = if number == 1 { PayloadType::DELETE } else { PayloadType::NONE };
        prop_assert_eq!(fragment.first_inner, first);
        prop_assert_eq!(fragment.open(&key).map(|bytes| bytes.to_vec()), Ok(part));
    }

    /// Per RFC 9838 §2.4.1.1, the signed length fields exclude the IV, padding and ICV.
    #[test]
    fn authenticated_bytes_are_header_and_chain_with_adjusted_lengths(
        header in header(),
        flags in any::<u8>(),
        payloads in vec(payload(), 1..3),
    ) {
        let chain = PayloadChain::write(&payloads).expect("fits");
        let bytes = encode_authenticated_bytes(&header, flags, &chain).expect("fits");
        prop_assert_eq!(bytes.len(), 32 + chain.bytes.len());
        let length = u32::try_from(bytes.len()).expect("short").to_be_bytes();
        prop_assert_eq!(&bytes[24..28], &length[..]);
        prop_assert_eq!((bytes[16], bytes[28], bytes[29]), (46, chain.first.0, flags));
        let payload_length = u16::try_from(chain.bytes.len() + 4).expect("short").to_be_bytes();
        prop_assert_eq!(&bytes[30..32], &payload_length[..]);
        prop_assert_eq!(&bytes[32..], &chain.bytes[..]);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2048))]

    #[test]
    fn arbitrary_bytes_never_panic(
        bytes in vec(any::<u8>(), 0..300),
        payload_type in prop_oneof![33_u8..=54, any::<u8>()],
    ) {
        let _ = Message::parse(&bytes);
        let _ = AccessList::parse(&mut Reader::new(&bytes));
        let _ = TrafficSelector::parse(&mut Reader::new(&bytes));
        let _ = Attribute::parse(&mut Reader::new(&bytes));
        let _ = PublicKey::from_spki(&bytes);
        let _ = TrustAnchors::new([bytes.clone()]);
        let chain = PayloadChain { first: PayloadType(payload_type), bytes: bytes.into() };
        let _ = chain.parse();
        let _ = chain.signature_range();
    }

    /// Prepends a valid generic header so that the bytes reach the payload parser. Any payload that
    /// the parser accepts must round-trip.
    #[test]
    fn arbitrary_payload_is_rejected_or_round_trips(
        content in vec(any::<u8>(), 0..120),
        payload_type in 33_u8..=52,
    ) {
        let length = u16::try_from(content.len() + 4).expect("short").to_be_bytes();
        let bytes = [&[0, 0], length.as_slice(), &content].concat();
        let chain = PayloadChain { first: PayloadType(payload_type), bytes: bytes.into() };
        if let Ok(payloads) = chain.parse() {
            let again = PayloadChain::write(&payloads).expect("parsed payloads can be encoded");
            prop_assert_eq!(again.parse(), Ok(payloads));
        }
    }

    /// Mutating a well-formed chain exercises the parsers of deeply nested structures.
    #[test]
    fn corrupted_payload_is_rejected_or_round_trips(
        payload in payload(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut chain = PayloadChain::write(&[payload]).expect("fits");
        for (at, byte) in changes {
            let at = at.index(chain.bytes.len());
            chain.bytes[at] = byte;
        }
        let _ = chain.signature_range();
        if let Ok(payloads) = chain.parse() {
            let again = PayloadChain::write(&payloads).expect("parsed payloads can be encoded");
            prop_assert_eq!(again.parse(), Ok(payloads));
        }
    }

    #[test]
    fn traffic_selector_length_field_matches_encoding(selector in traffic_selector()) {
        let mut writer = Writer::new();
        selector.write(&mut writer);
        let bytes = writer.finish();
        prop_assert_eq!(usize::from(u16::from_be_bytes([bytes[2], bytes[3]])), bytes.len());
        prop_assert_eq!(TrafficSelector::parse(&mut Reader::new(&bytes)), Ok(selector));
        prop_assert!(selector.addresses.contains(selector.addresses.start()));
    }
}
