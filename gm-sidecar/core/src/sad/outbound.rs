//! Outbound packet processing: policy lookup, SA selection, segmentation and encryption.
//!
//! Packets are encrypted directly into GSO batches ([`super::gso_batch`]). A batch is sent when it
//! is full, or by [`Outbound::flush`].

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crds::feed::FlowDirection;

use super::gso_batch::{GsoBatchPool, GsoLimit};
use super::icmp_rate_limit::{IPV6_MIN_MTU, IcmpRateLimiter};
use super::pair_ciphers::{PairCipher, PairCiphers, is_hello};
use super::pmtu_black_hole::{
    BlackHoleDetector, LARGE_PACKET_THRESHOLD, SegmentAction, TcpSequenceRange,
};
use super::pmtu_probes::PmtuProbeLimiter;
use super::send_stats::SendStats;
use super::{InstalledDataPlane, InstalledSa, PacketSink, PeerTable, Route, SenderCounter};
use crate::drop_reason::{DropCounters, DropReason};
use crate::esp::PacketAead;
use crate::esp::seal::Sealer;
use crate::ip::Family;
use crate::ip::flow::Flow;
use crate::ip::fragment::Fragments;
use crate::ip::header::Header;
use crate::ip::link_control::is_link_control;
use crate::ip::segmentation::{Segments, complete_checksum};
use crate::ip::virtio::{self, GsoType, VirtioHeader};
use crate::ip::{mss, protocol};
use crate::recent_drops::DroppedPackets;
use crate::spd::{FlowCache, Verdict, is_member_probe};

/// Maximum length of an IP packet in bytes.
const MAX_PACKET_LEN: usize = 65_535;

/// The result of processing an outbound packet from the TUN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutboundOutcome {
    /// The packet was encrypted. The value is the number of resulting ESP packets.
    Sealed(usize),
    Dropped(DropReason),
    /// The packet was discarded because it is an IGMP or MLD message that matches no rule.
    ///
    /// This does not count as a drop, because the TUN link has no multicast router to receive the
    /// message.
    Ignored,
}

/// The sending half of the packet path; owned by one thread.
pub struct Outbound {
    batches: GsoBatchPool,
    /// The verdict, and the first rule with pair keys if any such rule could override it.
    verdicts: FlowCache<(Verdict, Option<(u16, u16)>)>,
    ciphers: PairCiphers,
    source_ports: u32,
    queue: usize,
    stats: SendStats,
    black_holes: BlackHoleDetector,
    pmtu_probes: PmtuProbeLimiter,
    icmp_errors: IcmpRateLimiter,
    datagram: Box<[u8]>,
}

/// Parameters shared by all ESP packets produced from one TUN packet.
struct SealContext<'a> {
    sa: &'a InstalledSa,
    /// The IV counter for the Sender-ID that these packets use.
    counter: &'a SenderCounter,
    sealer: Sealer,
    aead: &'a dyn PacketAead,
    route: Route,
    /// Hash that identifies the inner packet's flow.
    flow: u64,
    /// Path MTU for outer packets, in bytes.
    outer_mtu: u16,
    /// Path MTU for inner packets, in bytes.
    inner_mtu: usize,
    /// Whether the sender used the interface's route, and so does not know the inner MTU.
    is_redirected: bool,
}

impl SealContext<'_> {
    /// Returns the inner MTU that corresponds to `outer_mtu`.
    fn inner_mtu_for(&self, outer_mtu: u16) -> usize {
        self.sa.esp_layout().max_inner_len(outer_mtu.into(), self.sa.family, self.sa.encapsulation)
    }
}

impl Outbound {
    /// Creates the outbound packet processor. Dropped packets are counted in `drops`.
    /// `source_ports` is the number of UDP source ports that the queues are spread over.
    pub fn new(drops: Arc<DropCounters>, source_ports: u32) -> Self {
        Self {
            batches: GsoBatchPool::new(),
            verdicts: FlowCache::new(),
            ciphers: PairCiphers::outbound(),
            source_ports: source_ports.max(1),
            queue: 0,
            stats: SendStats::new(drops),
            black_holes: BlackHoleDetector::new(),
            pmtu_probes: PmtuProbeLimiter::new(),
            icmp_errors: IcmpRateLimiter::new(),
            datagram: vec![0; MAX_PACKET_LEN].into_boxed_slice(),
        }
    }

    /// Sets the number of the send queue, which defaults to 0. The queue determines the Sender-ID
    /// and the source port of outgoing packets.
    pub fn with_queue(self, queue: usize) -> Self {
        Self { queue, ..self }
    }

    pub fn with_gso_limit(mut self, limit: GsoLimit) -> Self {
        self.batches.limit = limit;
        self
    }

    /// Call this before each batch of packets, and after `installed` or `peers` has changed.
    #[inline]
    pub fn update_peers(&mut self, installed: &InstalledDataPlane, peers: &PeerTable) {
        self.ciphers.update(installed, peers);
    }

    /// Returns the number of packets and inner bytes sent since the last call.
    pub fn take_sent_totals(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.stats.sent_packets), std::mem::take(&mut self.stats.sent_bytes))
    }

    /// Records `mtu` as the outer path MTU to `destination`.
    pub fn learn_path_mtu(&mut self, destination: IpAddr, mtu: u16, now: Instant) {
        self.stats.paths.record_path_mtu(destination, mtu, now);
    }

    /// Processes one read from the TUN device: a virtio header followed by a packet. May modify the
    /// packet in place.
    #[inline]
    pub fn process_packet(
        &mut self,
        installed: &InstalledDataPlane,
        now: Instant,
        read: &mut [u8],
        sink: &mut dyn PacketSink,
    ) -> OutboundOutcome {
        match self.seal_tun_packet(installed, now, read, sink) {
            Ok(packets) => OutboundOutcome::Sealed(packets),
            Err(DropReason::NoPolicy) if contains_link_control(read) => OutboundOutcome::Ignored,
            Err(reason) => {
                self.stats.drops.add(reason, describe_drop(reason, read, now));
                OutboundOutcome::Dropped(reason)
            }
        }
    }

    /// Sends all queued ESP packets.
    pub fn flush(&mut self, now: Instant, sink: &mut dyn PacketSink) {
        self.batches.flush(|batch| self.stats.send(batch, now, sink));
    }

    /// Like [`Self::flush`], but keeps the last segments of a maximum-size TCP packet.
    ///
    /// Such a packet does not fit one GSO batch, and the sender almost always has more data. Its
    /// last segments can share a batch with the next packet. Returns whether segments were kept.
    /// The next flush of either kind sends them.
    pub fn flush_uncorked(&mut self, now: Instant, sink: &mut dyn PacketSink) -> bool {
        self.batches.flush_uncorked(|batch| self.stats.send(batch, now, sink))
    }

    fn seal_tun_packet(
        &mut self,
        installed: &InstalledDataPlane,
        now: Instant,
        read: &mut [u8],
        sink: &mut dyn PacketSink,
    ) -> Result<usize, DropReason> {
        let malformed = DropReason::OutboundMalformed;
        let offset = virtio::packet_offset(read);
        let (head, packet) = read.split_at_mut_checked(offset).ok_or(malformed)?;
        let mut virtio = head.first_chunk().and_then(VirtioHeader::parse).ok_or(malformed)?;
        let link_header_len = (offset - virtio::HEADER_LEN) as u16;
        virtio.checksum_start = virtio.checksum_start.saturating_sub(link_header_len);
        let header = Header::parse(packet).map_err(|_| malformed)?;
        if header.total_length != packet.len() {
            return Err(malformed);
        }
        let mut pair = None;
        let mut context = self.build_seal_context(installed, now, &header, &mut pair)?;
        context.is_redirected = link_header_len > 0;
        if virtio.segmentation == GsoType::None {
            complete_checksum(packet, &virtio).map_err(|_| malformed)?;
            // Segments must also fit the TUN device, whose MTU is the smallest of all SAs.
            let mtu = context.inner_mtu.min(installed.inner_mtu().into());
            mss::clamp_mss(packet, &header, mtu);
            if header.protocol == protocol::TCP
                && packet.len() > LARGE_PACKET_THRESHOLD
                && let Some(probe_size) =
                    self.detect_pmtu_black_hole(&mut context, now, packet, &header)
                && let Some(segments) = Segments::from_oversized_tcp(packet, &header, probe_size)
            {
                return self.seal_segments(&context, now, sink, &segments);
            }
            return self.seal_non_gso_packet(&context, now, packet, &header, sink);
        }
        let is_large_tcp = header.protocol == protocol::TCP
            && usize::from(virtio.segment_size) > LARGE_PACKET_THRESHOLD;
        let probe_size = if is_large_tcp {
            self.detect_pmtu_black_hole(&mut context, now, packet, &header)
        } else {
            None
        };
        let mtu = probe_size.unwrap_or(context.inner_mtu);
        let segments = Segments::new(packet, &header, &virtio, mtu).map_err(|_| malformed)?;
        if segments.segment_length(0) <= mtu {
            let sealed = self.seal_segments(&context, now, sink, &segments)?;
            if is_large_tcp && packet.len() > self.batches.limit.max_plaintext_len() as usize {
                self.batches.cork_recent_batch();
            }
            return Ok(sealed);
        }
        // Split the UDP GSO packet and process each datagram separately, because the datagrams
        // exceed the path MTU.
        let mut datagram = std::mem::take(&mut self.datagram);
        let sealed = (0..segments.segment_count()).try_fold(0, |sum, index| {
            let datagram = datagram.get_mut(..segments.segment_length(index)).ok_or(malformed)?;
            segments.write_segment(index, datagram);
            let header = Header::parse(datagram).map_err(|_| malformed)?;
            Ok(sum + self.seal_non_gso_packet(&context, now, datagram, &header, sink)?)
        });
        self.datagram = datagram;
        sealed
    }

    /// Detects a path MTU black hole from TCP retransmissions. Such a path silently drops large
    /// packets.
    ///
    /// If a black hole is likely, the caller should split this packet. The result is then the size
    /// of each piece before encryption.
    #[inline]
    fn detect_pmtu_black_hole(
        &mut self,
        context: &mut SealContext<'_>,
        now: Instant,
        packet: &[u8],
        header: &Header,
    ) -> Option<usize> {
        let segment = TcpSequenceRange::parse(packet, header)?;
        match self.black_holes.track_tcp_segment(
            context.flow,
            segment,
            (header.family, context.outer_mtu),
            now,
        ) {
            SegmentAction::SendWhole => None,
            SegmentAction::Split(outer_mtu) => Some(context.inner_mtu_for(outer_mtu)),
            SegmentAction::LowerMtu(outer_mtu) => {
                self.learn_path_mtu(header.destination, outer_mtu, now);
                (context.outer_mtu, context.inner_mtu) =
                    (outer_mtu, context.inner_mtu_for(outer_mtu));
                None
            }
        }
    }

    /// Looks up the policy, SA and route for a packet, or returns the reason to drop it.
    fn build_seal_context<'a>(
        &mut self,
        installed: &'a InstalledDataPlane,
        now: Instant,
        header: &Header,
        pair: &'a mut Option<Arc<PairCipher>>,
    ) -> Result<SealContext<'a>, DropReason> {
        let flow = Flow::from_header(header);
        let peers = self.ciphers.peers();
        let pair_rules = || installed.pair_rules(&flow, header.destination, peers);
        let search = || {
            let verdict = installed.lookup(&flow);
            let overrides =
                |(group, association)| verdict != Verdict::Protect { group, association };
            (verdict, pair_rules().next().filter(|_| pair_rules().any(overrides)))
        };
        let has_switched =
            |it: &(u16, u16)| installed.sends_with_pair_keys(*it, header.family, now);
        let (verdict, pair_rule) = self.verdicts.get_or_insert_with(
            installed.generation() + peers.revision(),
            &flow,
            search,
        );
        let (group, association) = match verdict {
            Verdict::Protect { group, association } => pair_rule
                .and_then(|it| {
                    Some(it).filter(has_switched).or_else(|| pair_rules().find(has_switched))
                })
                .unwrap_or((group, association)),
            Verdict::Plaintext => return Err(DropReason::PolicyPlaintext),
            Verdict::NoRule => return Err(DropReason::NoPolicy),
        };
        if !installed.may_send(group) {
            return Err(DropReason::ReceiveOnly);
        }
        let sa = installed
            .outbound_sa(group, association, header.family, now)
            .ok_or(DropReason::NoSecurityAssociation)?;
        let (sender, counter) =
            sa.sender_for_queue(self.queue).ok_or(DropReason::NoSecurityAssociation)?;
        if !sa.fits_volume_limit(header.total_length) {
            return Err(DropReason::VolumeExhausted);
        }
        let (aead, salt) = if sa.pairs.is_some() && !is_hello(header) {
            let cipher = self.ciphers.get(installed, sa, header.destination);
            let cipher = pair.insert(Arc::clone(cipher.ok_or(DropReason::NoPeerKey)?));
            (&*cipher.aead, cipher.salt)
        } else {
            (&*sa.aead, sa.salt)
        };
        let pseudotime = match sa.anti_replay.time_window {
            Some(_) => Some(installed.pseudotime(group, now).ok_or(DropReason::NoPseudotime)?),
            None => None,
        };
        // A queue sends all flows from one outer source port, so that they can share a GSO batch.
        // The sender of a probe chooses the port with the hop limit.
        let port_choice =
            if is_member_probe(&flow) { header.hop_limit.into() } else { self.queue as u32 };
        let link = installed.link_mtu();
        let path = self.stats.paths.get(flow.destination, now);
        let outer_mtu = path.map_or(link, |path| path.min(link));
        let is_probe = !header.dont_fragment
            && path.is_none()
            && header.total_length > LARGE_PACKET_THRESHOLD
            && self.pmtu_probes.try_start_probe(header.destination, now);
        Ok(SealContext {
            inner_mtu: sa.esp_layout().max_inner_len(
                usize::from(outer_mtu),
                header.family,
                sa.encapsulation,
            ),
            sealer: Sealer {
                spi: sa.spi,
                salt,
                iv: sa.iv,
                sender: *sender,
                family: header.family,
                pseudotime,
            },
            route: Route {
                family: header.family,
                source: header.source,
                destination: header.destination,
                encapsulation: sa.encapsulation,
                group_id: installed.group_id(group),
                traffic_class: header.traffic_class,
                hop_limit: header.hop_limit,
                source_port_index: port_choice % self.source_ports,
                dont_fragment: header.dont_fragment || is_probe,
                fragment_outer: false,
            },
            aead,
            flow: flow.hash(),
            outer_mtu,
            is_redirected: false,
            counter,
            sa,
        })
    }

    /// Encrypts a non-GSO packet. If the packet exceeds the path MTU, it is segmented, fragmented
    /// or dropped.
    fn seal_non_gso_packet(
        &mut self,
        context: &SealContext<'_>,
        now: Instant,
        packet: &[u8],
        header: &Header,
        sink: &mut dyn PacketSink,
    ) -> Result<usize, DropReason> {
        if packet.len() <= context.inner_mtu {
            return self.seal_and_enqueue(
                context,
                now,
                sink,
                1,
                |_| packet.len(),
                |_, out| out.copy_from_slice(packet),
            );
        }
        // Split oversized TCP segments instead of dropping them, so that the connection works even
        // if the ICMP error is lost.
        if let Some(segments) = Segments::from_oversized_tcp(packet, header, context.inner_mtu) {
            if header.dont_fragment
                && !context.is_redirected
                && !is_within_ipv6_min_mtu(packet, header)
            {
                let mtu = context.inner_mtu;
                self.icmp_errors.send_packet_too_big(packet, header, mtu, now, sink);
            }
            return self.seal_segments(context, now, sink, &segments);
        }
        if is_within_ipv6_min_mtu(packet, header) || (context.is_redirected && header.dont_fragment)
        {
            let route = Route {
                fragment_outer: true,
                dont_fragment: header.family == Family::V6,
                ..context.route
            };
            let context = SealContext { route, ..*context };
            return self.seal_and_enqueue(
                &context,
                now,
                sink,
                1,
                |_| packet.len(),
                |_, out| out.copy_from_slice(packet),
            );
        }
        if header.dont_fragment {
            let mtu = context.inner_mtu;
            self.icmp_errors.send_packet_too_big(packet, header, mtu, now, sink);
            return Err(DropReason::TooBig);
        }
        // Fragment before encrypting, so that each fragment is authenticated separately
        // (RFC 4301 §8.2).
        let fragments =
            Fragments::new(packet, header, context.inner_mtu).map_err(|_| DropReason::TooBig)?;
        self.seal_and_enqueue(
            context,
            now,
            sink,
            fragments.fragment_count(),
            |index| fragments.fragment_length(index),
            |index, out| {
                fragments.write_fragment(index, out);
            },
        )
    }

    #[inline]
    fn seal_segments(
        &mut self,
        context: &SealContext<'_>,
        now: Instant,
        sink: &mut dyn PacketSink,
        segments: &Segments<'_>,
    ) -> Result<usize, DropReason> {
        self.seal_and_enqueue(
            context,
            now,
            sink,
            segments.segment_count(),
            |index| segments.segment_length(index),
            |index, out| {
                segments.write_segment(index, out);
            },
        )
    }

    /// Encrypts `count` packets and queues them for sending.
    ///
    /// Two callbacks supply the plaintext. `length(i)` returns the size of packet `i`, and
    /// `write(i, buffer)` copies it into the buffer.
    #[inline]
    fn seal_and_enqueue(
        &mut self,
        context: &SealContext<'_>,
        now: Instant,
        sink: &mut dyn PacketSink,
        count: usize,
        length: impl Fn(usize) -> usize,
        write: impl Fn(usize, &mut [u8]),
    ) -> Result<usize, DropReason> {
        let counters = context.counter.reserve(count).map_err(|_| DropReason::CounterExhausted)?;
        let layout = context.sealer.esp_layout();
        let mut bytes = 0;
        for (index, counter) in counters.enumerate() {
            let inner = length(index);
            let sealed = layout.esp_packet_length(inner);
            let batch = self
                .batches
                .acquire_batch(&context.route, sealed, |batch| self.stats.send(batch, now, sink));
            let slot = batch.reserve_packet_space(sealed, inner);
            write(index, &mut slot[layout.inner_packet_offset()..][..inner]);
            context.sealer.seal(context.aead, counter, inner, slot);
            bytes += inner as u64;
        }
        context.sa.counters.add_sent(count as u64, bytes);
        Ok(count)
    }
}

/// Returns whether `packet` is an IPv6 packet of at most 1280 bytes. An ICMP error cannot make an
/// IPv6 sender go below that size.
fn is_within_ipv6_min_mtu(packet: &[u8], header: &Header) -> bool {
    header.family == Family::V6 && packet.len() <= IPV6_MIN_MTU
}

#[cold]
fn describe_drop(reason: DropReason, read: &[u8], now: Instant) -> DroppedPackets {
    let packet = read.get(virtio::packet_offset(read)..).unwrap_or_default();
    let header = Header::parse(packet).ok();
    let peer = header.map(|header| header.destination);
    let ports = header.and_then(|header| header.ports);
    DroppedPackets {
        protocol: header.map_or(0, |header| header.protocol),
        port: ports.map_or(0, |(_, destination)| destination),
        ..reason.packet(FlowDirection::Outbound, peer, packet.len(), now)
    }
}

/// Returns whether a read from the TUN device contains a message that the kernel sends to its link.
#[cold]
fn contains_link_control(read: &[u8]) -> bool {
    read.get(virtio::packet_offset(read)..).is_some_and(|packet| {
        Header::parse(packet).is_ok_and(|header| is_link_control(packet, &header))
    })
}
