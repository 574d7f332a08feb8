//! Property tests with arbitrary values and arbitrary bytes.

use gdoi::push::acknowledgement;
use gdoi::wire::{Chain, End, ExchangeType, Header, PayloadType, Payloads};
use gikev2::wire::ParseError;
use proptest::collection::vec;
use proptest::prelude::*;

use super::strategies::content;
use super::{PARSERS, parse};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn what_is_written_reads_back_the_same(content in content()) {
        let body = content.write().expect("fits");
        prop_assert!(parse(content.parser(), &body) == Ok(content));
    }

    /// Truncation may drop whole trailing attributes or SPIs, but a partial attribute or SPI must
    /// not parse.
    #[test]
    fn a_body_that_is_cut_or_longer_never_reads_as_the_same(content in content(), at in any::<prop::sample::Index>()) {
        let mut body = content.write().expect("fits");
        let parser = content.parser();
        prop_assume!(!body.is_empty());
        let cut = parse(parser, &body[..at.index(body.len())]);
        prop_assert!(cut.as_ref() != Ok(&content));
        body.push(0);
        prop_assert!(parse(parser, &body) != Ok(content));
    }

    #[test]
    fn payloads_read_back_with_and_without_padding(
        bodies in vec((1_u8.., vec(any::<u8>(), 0..40)), 1..6),
        padding in 0_usize..16,
    ) {
        let mut chain = Chain::new();
        for (payload_type, body) in &bodies {
            chain.push_octets(PayloadType(*payload_type), body).expect("fits");
        }
        let octets = [chain.octets(), &vec![0; padding]].concat();
        let payloads = Payloads::parse(chain.first(), &octets, 0, End::Padded);
        let payloads = payloads.map_err(|error| TestCaseError::fail(error.to_string()))?;
        prop_assert_eq!(payloads.octets(), chain.octets());
        let found: Vec<_> = payloads.iter().map(|it| (it.payload_type.0, it.body().to_vec())).collect();
        prop_assert_eq!(found, bodies);
        let exact = Payloads::parse(chain.first(), &octets, 0, End::Exact);
        prop_assert_eq!(exact.is_ok(), padding == 0);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn arbitrary_octets_never_panic(octets in vec(any::<u8>(), 0..300), first in any::<u8>()) {
        let _ = Header::parse(&octets);
        let _ = acknowledgement::parse(&octets);
        for end in [End::Exact, End::Padded] {
            let _ = Payloads::parse(PayloadType(first), &octets, 0, end);
        }
    }

    /// Any payload that a parser accepts must round-trip.
    #[test]
    fn arbitrary_bodies_never_panic_and_what_is_accepted_can_be_written(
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
    fn damaged_bodies_never_panic(
        content in content(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut body = content.write().expect("fits");
        prop_assume!(!body.is_empty());
        for (at, octet) in changes {
            let at = at.index(body.len());
            body[at] = octet;
        }
        let _ = parse(content.parser(), &body);
    }
}

#[test]
fn a_header_of_another_version_or_length_is_refused() {
    let header = Header {
        cookies: gikev2::wire::RekeySpi([3; 16]).into(),
        next_payload: PayloadType::NONE,
        exchange: ExchangeType::GROUPKEY_PUSH,
        flags: 1,
        message_id: 9,
    };
    let octets = header.to_bytes(28).expect("fits");
    assert_eq!(Header::parse(&octets), Ok(header));
    let mut newer = octets;
    newer[17] = 0x20;
    assert!(matches!(
        Header::parse(&newer),
        Err(ParseError::Value { .. })
    ));
    let longer = [&octets[..], &[0]].concat();
    assert!(matches!(
        Header::parse(&longer),
        Err(ParseError::Length { .. })
    ));
}
