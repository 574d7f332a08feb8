//! Lenient extraction of traffic selectors from a group policy. Works even if the rest of the
//! policy cannot be parsed.
//!
//! A member that rejects a policy still needs the selectors, to avoid sending matching traffic in
//! plaintext.

use gikev2::wire::AddressRange;

use super::endpoint::Endpoint;
use super::payload::{Payload, Payloads};
use super::registry::PayloadType;
use super::tek_policy::TekPolicy;

/// Protocol IDs of ESP and AH. The SA TEK payload starts with the same selector fields for both
/// protocols (RFC 6407 §5.5).
const IPSEC_PROTOCOL_IDS: [u8; 2] = [1, 2];

/// The traffic selector of one SA TEK payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TekSelector {
    /// IP protocol, or 0 for any protocol.
    pub protocol: u8,
    /// Source addresses and port.
    pub source: Endpoint,
    /// Destination addresses and port.
    pub destination: Endpoint,
}

impl From<&TekPolicy> for TekSelector {
    fn from(policy: &TekPolicy) -> Self {
        Self { protocol: policy.protocol, source: policy.source, destination: policy.destination }
    }
}

impl TekSelector {
    /// Extracts the selectors of the traffic to encrypt from an authenticated message's SA
    /// payloads. If one cannot be parsed, fails closed by returning selectors that match all IPv4
    /// and IPv6 traffic.
    pub fn from_payloads(payloads: &Payloads<'_>) -> Vec<Self> {
        let policies = payloads.iter_by_type(PayloadType::SECURITY_ASSOCIATION);
        let selectors: Option<Vec<Vec<Self>>> = policies.map(Self::from_sa_payload).collect();
        selectors.map_or_else(Self::wildcard_selectors, |selectors| selectors.concat())
    }

    fn wildcard_selectors() -> Vec<Self> {
        let all = |addresses| {
            let anywhere = Endpoint { addresses, port: 0 };
            Self { protocol: 0, source: anywhere, destination: anywhere }
        };
        vec![all(AddressRange::ANY_V4), all(AddressRange::ANY_V6)]
    }

    fn from_sa_payload(payload: &Payload<'_>) -> Option<Vec<Self>> {
        let mut reader = payload.reader();
        reader.take("DOI and situation", 8).ok()?;
        let first = u8::try_from(reader.read_u16("first inner payload").ok()?).ok()?;
        reader.read_u16("SA reserved").ok()?;
        let inner = Payloads::parse_nested(PayloadType(first), reader).ok()?;
        let teks = inner.iter_by_type(PayloadType::TEK_POLICY);
        teks.map(Self::from_tek_payload).collect()
    }

    fn from_tek_payload(payload: &Payload<'_>) -> Option<Self> {
        let mut reader = payload.reader();
        let protocol_id = reader.read_u8("SA TEK protocol-ID").ok()?;
        IPSEC_PROTOCOL_IDS.contains(&protocol_id).then_some(())?;
        Some(Self {
            protocol: reader.read_u8("protocol of the traffic").ok()?,
            source: Endpoint::parse(&mut reader, "source").ok()?,
            destination: Endpoint::parse(&mut reader, "destination").ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::{PayloadChain, TrailingBytes};

    /// Builds an SA TEK body for UDP from 10.1.0.0/`mask` to 10.2.0.9 port 53, with the unsupported
    /// 3DES transform.
    fn tek(protocol_id: u8, mask: [u8; 4]) -> Vec<u8> {
        let source = [&[4, 0, 0, 8, 10, 1, 0, 0][..], &mask].concat();
        let destination = [1, 0, 53, 4, 10, 2, 0, 9];
        let rest = [3, 0, 0, 1, 0];
        [&[protocol_id, 17][..], &source, &destination, &rest].concat()
    }

    fn selectors_from_sa(policy: &[u8]) -> Vec<TekSelector> {
        let mut chain = PayloadChain::new();
        let pushed = chain.push_bytes(PayloadType::SECURITY_ASSOCIATION, policy);
        pushed.expect("it fits");
        let payloads = Payloads::parse(
            chain.first_payload_type(),
            chain.as_bytes(),
            0,
            TrailingBytes::Forbidden,
        );
        TekSelector::from_payloads(&payloads.expect("one payload"))
    }

    fn selectors_from_teks(teks: &[Vec<u8>]) -> Vec<TekSelector> {
        let mut inner = PayloadChain::new();
        for tek in teks {
            let pushed = inner.push_bytes(PayloadType::TEK_POLICY, tek);
            pushed.expect("it fits");
        }
        selectors_from_sa(&[&[0, 0, 0, 2, 0, 0, 0, 0, 0, 16, 0, 0], inner.as_bytes()].concat())
    }

    #[test]
    fn extracts_selectors_or_falls_back_to_all_traffic() {
        let mask = [255, 255, 0, 0];
        let network = AddressRange::V4([10, 1, 0, 0].into(), [10, 1, 255, 255].into());
        let expected = TekSelector {
            protocol: 17,
            source: Endpoint { addresses: network, port: 0 },
            destination: Endpoint::from_single_address([10, 2, 0, 9].into(), 53),
        };
        assert_eq!(selectors_from_teks(&[tek(1, mask), tek(2, mask)]), [expected; 2]);
        for unreadable in [tek(3, mask), tek(1, [255, 0, 255, 0]), vec![1]] {
            assert_eq!(
                selectors_from_teks(&[tek(1, mask), unreadable]),
                TekSelector::wildcard_selectors()
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_tek_yields_a_selector_without_panic(bytes in prop::collection::vec(0..20_u8, 0..60)) {
            selectors_from_sa(&bytes);
            prop_assert!(!selectors_from_teks(&[bytes]).is_empty());
        }
    }
}
