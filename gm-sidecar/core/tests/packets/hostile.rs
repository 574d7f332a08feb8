//! Property tests that malformed and malicious input never causes a panic or is wrongly accepted.

use std::time::Instant;

use gm_core::esp::Encapsulation;
use gm_core::ip::coalesce::coalesce_into_gso_packet;
use gm_core::ip::virtio;
use gm_core::sad::{OutboundOutcome, OuterHeader};
use proptest::prelude::*;

use super::segments::{TCP_AND_UDP, gso_packet, plans};
use super::world::Member;

proptest! {
    #[test]
    fn arbitrary_tun_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let mut member = Member::new(1, Instant::now());
        let mut read = bytes;
        member.outbound.process_packet(&member.installed, member.now, &mut read, &mut member.wire);
        member.outbound.flush(member.now, &mut member.wire);
    }

    #[test]
    fn handles_corrupted_gso_packet(
        plan in plans(), size in 0usize..2000,
        mutations in proptest::collection::vec((0usize..120, any::<u8>()), 0..6),
        // Leave half of the packets untruncated, because truncated packets are rarely sealed.
        truncate_by in prop_oneof![Just(0usize), 0usize..100],
    ) {
        let (virtio, packet) = gso_packet(&plan, size);
        let mut read = virtio.encode().to_vec();
        read.extend(packet);
        for (at, byte) in mutations {
            let at = at % read.len();
            read[at] = byte;
        }
        read.truncate(read.len() - truncate_by.min(read.len()));
        let mut member = Member::new(1, Instant::now());
        let outcome = member.outbound.process_packet(&member.installed, member.now, &mut read, &mut member.wire);
        member.outbound.flush(member.now, &mut member.wire);
        if let OutboundOutcome::Sealed(count) = outcome {
            prop_assert_eq!(member.wire.packets().len(), count);
            prop_assert!(member.wire.packets().iter().all(|packet| packet.len() + 28 <= 1500));
        }
    }

    #[test]
    fn rejects_arbitrary_unauthenticated_input(
        mut bytes in proptest::collection::vec(any::<u8>(), 0..300), known: bool, v6: bool
    ) {
        if let (true, Some(spi)) = (known, bytes.first_chunk_mut::<4>()) {
            *spi = if v6 { 0x6002u32 } else { 0x4001 }.to_be_bytes();
        }
        let address = |last| if v6 { [0xfd, last].repeat(8).try_into().map(<[u8; 16]>::into).expect("16") } else { [10, 0, 0, last].into() };
        let outer = OuterHeader {
            source: address(1), destination: address(2), traffic_class: 0, encapsulation: Encapsulation::Udp,
        };
        let mut member = Member::new(1, Instant::now());
        prop_assert!(member.open(&outer, &bytes).is_err());
    }

    #[test]
    fn coalescing_handles_corrupted_packets(
        packets in proptest::collection::vec((plans(), proptest::collection::vec((0usize..70, any::<u8>()), 0..3)), 1..6)
    ) {
        let mut buffer = Vec::new();
        let mut ranges = Vec::new();
        for (plan, mutations) in packets {
            let mut packet = plan.build();
            for (at, byte) in mutations {
                let at = at % packet.len();
                packet[at] = byte;
            }
            ranges.push(buffer.len()..buffer.len() + packet.len());
            buffer.extend(packet);
        }
        let run = coalesce_into_gso_packet(&buffer, &ranges, TCP_AND_UDP);
        prop_assert!(run.packets >= 1 && run.packets <= ranges.len());
        prop_assert!(run.headers().len() >= virtio::HEADER_LEN);
        prop_assert!(ranges[..run.packets].iter().all(|range| range.len() >= run.skip));
    }
}
