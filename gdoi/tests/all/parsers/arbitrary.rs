//! Property tests with arbitrary values and arbitrary bytes.

use gdoi::push::acknowledgement;
use gdoi::wire::{ExchangeType, Header, PayloadChain, PayloadType, Payloads, TrailingBytes};
use gikev2::wire::ParseError;
use proptest::collection::vec;
use proptest::prelude::*;

use super::strategies::any_payload;
use super::{PARSERS, parse};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn payload_round_trips(content in any_payload()) {
        let body = content.write().expect("fits");
        prop_assert!(parse(content.parser_index(), &body) == Ok(content));
    }

    /// Truncation may drop whole trailing attributes or SPIs, but a partial attribute or SPI must
    /// not parse.
    #[test]
    fn truncated_or_extended_body_parses_differently(content in any_payload(), at in any::<prop::sample::Index>()) {
        let mut body = content.write().expect("fits");
        let parser = content.parser_index();
        prop_assume!(!body.is_empty());
        let cut = parse(parser, &body[..at.index(body.len())]);
        prop_assert!(cut.as_ref() != Ok(&content));
        body.push(0);
        prop_assert!(parse(parser, &body) != Ok(content));
    }

    #[test]
    fn payload_chain_round_trips_with_and_without_padding(
        bodies in vec((1_u8.., vec(any::<u8>(), 0..40)), 1..6),
        padding in 0_usize..16,
    ) {
        let mut chain = PayloadChain::new();
        for (payload_type, body) in &bodies {
            chain.push_bytes(PayloadType(*payload_type), body).expect("fits");
        }
        let bytes = [chain.as_bytes(), &vec![0; padding]].concat();
        let payloads = Payloads::parse(chain.first_payload_type(), &bytes, 0, TrailingBytes::Padding);
        let payloads = payloads.map_err(|error| TestCaseError::fail(error.to_string()))?;
        prop_assert_eq!(payloads.as_bytes(), chain.as_bytes());
        let found: Vec<_> = payloads.iter().map(|it| (it.payload_type.0, it.body().to_vec())).collect();
        prop_assert_eq!(found, bodies);
        let exact = Payloads::parse(chain.first_payload_type(), &bytes, 0, TrailingBytes::Forbidden);
        prop_assert_eq!(exact.is_ok(), padding == 0);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..300), first in any::<u8>()) {
        let _ = Header::parse(&bytes);
        let _ = acknowledgement::parse(&bytes);
        for end in [TrailingBytes::Forbidden, TrailingBytes::Padding] {
            let _ = Payloads::parse(PayloadType(first), &bytes, 0, end);
        }
    }

    /// Any payload that a parser accepts must round-trip.
    #[test]
    fn arbitrary_body_is_rejected_or_round_trips(
        body in vec(any::<u8>(), 0..120),
        parser in 0..PARSERS.len(),
    ) {
        if let Ok(content) = parse(parser, &body) {
            let again = content.write().map_err(|error| TestCaseError::fail(error.to_string()))?;
            prop_assert!(parse(parser, &again) == Ok(content));
        }
    }

    /// Mutating a well-formed body exercises the parsers of deeply nested structures.
    #[test]
    fn corrupted_bodies_never_panic(
        content in any_payload(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut body = content.write().expect("fits");
        prop_assume!(!body.is_empty());
        for (at, byte) in changes {
            let at = at.index(body.len());
            body[at] = byte;
        }
        let _ = parse(content.parser_index(), &body);
    }
}

#[test]
fn rejects_header_with_wrong_version_or_length() {
    let header = Header {
        cookies: gikev2::wire::RekeySpi([3; 16]).into(),
        next_payload: PayloadType::NONE,
        exchange: ExchangeType::GROUPKEY_PUSH,
        flags: 1,
        message_id: 9,
    };
    let bytes = header.to_bytes(28).expect("fits");
    assert_eq!(Header::parse(&bytes), Ok(header));
    let mut newer = bytes;
    newer[17] = 0x20;
    assert!(matches!(Header::parse(&newer), Err(ParseError::Value { .. })));
    let longer = [&bytes[..], &[0]].concat();
    assert!(matches!(Header::parse(&longer), Err(ParseError::Length { .. })));
}
