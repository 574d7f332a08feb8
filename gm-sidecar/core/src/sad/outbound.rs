//! Outbound packet processing: policy lookup, SA selection, segmentation and encryption.
//!
//! Packets are sealed directly into send buffers ([`super::burst`]). A burst is sent when it is
//! full or when the caller calls [`Outbound::flush`].

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use super::black_hole::{Advice, LARGE, Segment, Stalls};
use super::burst::Bursts;
use super::icmp_rate_limit::{Answers, IPV6_ALWAYS};
use super::pmtu_probes::Questions;
use super::send_stats::Ledger;
use super::{Carrier, Installed, InstalledSa, Route, SenderCounter};
use crate::drop_reason::{DropCounters, DropReason};
use crate::esp::seal::Sealer;
use crate::ip::Family;
use crate::ip::flow::Flow;
use crate::ip::fragment::Fragments;
use crate::ip::header::{Fragment, Header};
use crate::ip::membership_report::is_membership_report;
use crate::ip::segmentation::{Segments, complete_checksum};
use crate::ip::virtio::{self, Segmentation, VirtioHeader};
use crate::ip::{mss, protocol};
use crate::spd::{FlowCache, Verdict};

/// Maximum length of an IP packet in bytes.
const LARGEST_PACKET: usize = 65_535;

/// The result of processing a packet from the TUN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The packet was sealed into this many ESP packets.
    Sealed(usize),
    Dropped(DropReason),
    /// An IGMP or MLD message that matches no rule. It is not counted as a drop, because the TUN
    /// link has no multicast routers.
    Unheard,
}

/// The sending half of the packet path; owned by one thread.
pub struct Outbound {
    bursts: Bursts,
    verdicts: FlowCache<Verdict>,
    spreads: u32,
    queue: usize,
    ledger: Ledger,
    stalls: Stalls,
    questions: Questions,
    answers: Answers,
    datagram: Box<[u8]>,
}

/// Parameters shared by all ESP packets produced from one TUN packet.
struct Sealing<'a> {
    sa: &'a InstalledSa,
    /// The IV counter of the Sender-ID in `sealer`.
    counter: &'a SenderCounter,
    sealer: Sealer,
    route: Route,
    /// Hash of the inner flow.
    flow: u64,
    /// Path MTU for outer packets, in bytes.
    outer: u16,
    /// Path MTU for inner packets, in bytes.
    largest: usize,
}

impl Sealing<'_> {
    /// Returns the inner MTU that corresponds to `outer_mtu`.
    fn inner(&self, outer: u16) -> usize {
        self.sa
            .layout()
            .largest_inner(outer.into(), self.sa.family, self.sa.encapsulation)
    }
}

impl Outbound {
    /// Creates an outbound path that counts drops in `drops` and spreads flows over `source_ports`
    /// UDP source ports.
    pub fn new(drops: Arc<DropCounters>, spreads: u32) -> Self {
        Self {
            bursts: Bursts::new(),
            verdicts: FlowCache::new(),
            spreads: spreads.max(1),
            queue: 0,
            ledger: Ledger::new(drops),
            stalls: Stalls::new(),
            questions: Questions::new(),
            answers: Answers::new(),
            datagram: vec![0; LARGEST_PACKET].into_boxed_slice(),
        }
    }

    /// Sets the queue index, which selects the Sender-ID to seal with. The default is 0.
    pub fn on_queue(self, queue: usize) -> Self {
        Self { queue, ..self }
    }

    /// Returns the number of packets and inner bytes sent since the last call.
    pub fn take_totals(&mut self) -> (u64, u64) {
        (
            std::mem::take(&mut self.ledger.sent_packets),
            std::mem::take(&mut self.ledger.sent_octets),
        )
    }

    /// Records `mtu` as the outer path MTU to `destination`.
    pub fn learn_path(&mut self, destination: IpAddr, octets: u16, now: Instant) {
        self.ledger.paths.learn(destination, octets, now);
    }

    /// Processes one read from the TUN device: a virtio header followed by a packet. May modify the
    /// packet in place.
    #[inline]
    pub fn handle(
        &mut self,
        installed: &Installed,
        now: Instant,
        read: &mut [u8],
        carrier: &mut dyn Carrier,
    ) -> Outcome {
        match self.seal(installed, now, read, carrier) {
            Ok(packets) => Outcome::Sealed(packets),
            Err(DropReason::NoPolicy) if is_report(read) => Outcome::Unheard,
            Err(reason) => {
                self.ledger.drops.add(reason, 1);
                Outcome::Dropped(reason)
            }
        }
    }

    /// Sends all pending bursts.
    pub fn flush(&mut self, now: Instant, carrier: &mut dyn Carrier) {
        self.bursts
            .leave(|burst| self.ledger.send(burst, now, carrier));
    }

    fn seal(
        &mut self,
        installed: &Installed,
        now: Instant,
        read: &mut [u8],
        carrier: &mut dyn Carrier,
    ) -> Result<usize, DropReason> {
        let malformed = DropReason::OutboundMalformed;
        let (head, packet) = read
            .split_first_chunk_mut::<{ virtio::LENGTH }>()
            .ok_or(malformed)?;
        let virtio = VirtioHeader::parse(head).ok_or(malformed)?;
        let header = Header::parse(packet).map_err(|_| malformed)?;
        if header.total_length != packet.len() {
            return Err(malformed);
        }
        let mut sealing = self.judge(installed, now, &header)?;
        if virtio.segmentation == Segmentation::None {
            complete_checksum(packet, &virtio).map_err(|_| malformed)?;
            mss::clamp(packet, &header, sealing.largest);
            if header.protocol == protocol::TCP
                && packet.len() > LARGE
                && let Some(pieces) = self.look(&mut sealing, now, packet, &header)
                && let Some(segments) = Segments::of_lone_tcp(packet, &header, pieces)
            {
                return self.push_segments(&sealing, now, carrier, &segments);
            }
            return self.lone(&sealing, now, packet, &header, carrier);
        }
        let watched = header.protocol == protocol::TCP && usize::from(virtio.segment_size) > LARGE;
        let pieces = if watched {
            self.look(&mut sealing, now, packet, &header)
        } else {
            None
        };
        let largest = pieces.unwrap_or(sealing.largest);
        let segments = Segments::new(packet, &header, &virtio, largest).map_err(|_| malformed)?;
        if segments.length(0) <= largest {
            return self.push_segments(&sealing, now, carrier, &segments);
        }
        // The UDP segments exceed the path MTU, so handle each as a separate oversized packet.
        let mut datagram = std::mem::take(&mut self.datagram);
        let sealed = (0..segments.count()).try_fold(0, |sum, at| {
            let datagram = datagram.get_mut(..segments.length(at)).ok_or(malformed)?;
            segments.write(at, datagram);
            let header = Header::parse(datagram).map_err(|_| malformed)?;
            Ok(sum + self.lone(&sealing, now, datagram, &header, carrier)?)
        });
        self.datagram = datagram;
        sealed
    }

    /// Runs MTU black hole detection on a TCP packet. Returns the inner size to split the packet
    /// into, if any.
    #[inline]
    fn look(
        &mut self,
        sealing: &mut Sealing<'_>,
        now: Instant,
        packet: &[u8],
        header: &Header,
    ) -> Option<usize> {
        let segment = Segment::read(packet, header)?;
        match self
            .stalls
            .look(sealing.flow, segment, (header.family, sealing.outer), now)
        {
            Advice::Whole => None,
            Advice::InPieces(outer) => Some(sealing.inner(outer)),
            Advice::Learn(outer) => {
                self.learn_path(header.destination, outer, now);
                (sealing.outer, sealing.largest) = (outer, sealing.inner(outer));
                None
            }
        }
    }

    /// Looks up the policy, SA and route for a packet, or returns the reason to drop it.
    fn judge<'a>(
        &mut self,
        installed: &'a Installed,
        now: Instant,
        header: &Header,
    ) -> Result<Sealing<'a>, DropReason> {
        let mut flow = Flow::of(header);
        let verdict = self
            .verdicts
            .get_or(installed.generation(), &flow, || installed.lookup(&flow));
        let (group, association) = match verdict {
            Verdict::Protect { group, association } => (group, association),
            Verdict::Clear => return Err(DropReason::PolicyClear),
            Verdict::NoRule => return Err(DropReason::NoPolicy),
        };
        if !installed.may_send(group) {
            return Err(DropReason::ReceiveOnly);
        }
        let sa = installed
            .sealing(group, association, header.family, now)
            .ok_or(DropReason::NoSecurityAssociation)?;
        let (sender, counter) = sa
            .sender(self.queue)
            .ok_or(DropReason::NoSecurityAssociation)?;
        if !sa.has_room(header.total_length) {
            return Err(DropReason::VolumeExhausted);
        }
        let pseudotime = match sa.anti_replay.time_window {
            Some(_) => Some(
                installed
                    .pseudotime(group, now)
                    .ok_or(DropReason::NoPseudotime)?,
            ),
            None => None,
        };
        if header.fragment != Fragment::Whole {
            // Ignore the ports when hashing fragments. Only the first fragment has ports, but all
            // should take the same path.
            flow.ports = (0, 0);
        }
        let hash = flow.hash();
        let link = installed.link_mtu();
        let path = self.ledger.paths.get(flow.destination, now);
        let outer = path.map_or(link, |path| path.min(link));
        let asks = !header.dont_fragment
            && path.is_none()
            && header.total_length > LARGE
            && self.questions.is_due(header.destination, now);
        Ok(Sealing {
            largest: sa
                .layout()
                .largest_inner(usize::from(outer), header.family, sa.encapsulation),
            sealer: Sealer {
                spi: sa.spi,
                salt: sa.salt,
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
                spread: (hash >> 32) as u32 % self.spreads,
                dont_fragment: header.dont_fragment || asks,
                in_fragments: false,
            },
            flow: hash,
            outer,
            counter,
            sa,
        })
    }

    /// Seals a non-GSO packet. An oversized packet is segmented, fragmented or dropped.
    fn lone(
        &mut self,
        sealing: &Sealing<'_>,
        now: Instant,
        packet: &[u8],
        header: &Header,
        carrier: &mut dyn Carrier,
    ) -> Result<usize, DropReason> {
        if packet.len() <= sealing.largest {
            return self.push(
                sealing,
                now,
                carrier,
                1,
                |_| packet.len(),
                |_, out| out.copy_from_slice(packet),
            );
        }
        // Split oversized TCP segments instead of dropping them, so that the connection works even
        // if the ICMP error is lost.
        if let Some(segments) = Segments::of_lone_tcp(packet, header, sealing.largest) {
            if header.dont_fragment && !is_least(packet, header) {
                let largest = sealing.largest;
                self.answers.too_big(packet, header, largest, now, carrier);
            }
            return self.push_segments(sealing, now, carrier, &segments);
        }
        if is_least(packet, header) {
            let route = Route {
                in_fragments: true,
                ..sealing.route
            };
            let sealing = Sealing { route, ..*sealing };
            return self.push(
                &sealing,
                now,
                carrier,
                1,
                |_| packet.len(),
                |_, out| out.copy_from_slice(packet),
            );
        }
        if header.dont_fragment {
            let largest = sealing.largest;
            self.answers.too_big(packet, header, largest, now, carrier);
            return Err(DropReason::TooBig);
        }
        // Fragment before sealing, so that each fragment is authenticated separately
        // (RFC 4301 §8.2).
        let fragments =
            Fragments::new(packet, header, sealing.largest).map_err(|_| DropReason::TooBig)?;
        self.push(
            sealing,
            now,
            carrier,
            fragments.count(),
            |at| fragments.length(at),
            |at, out| {
                fragments.write(at, out);
            },
        )
    }

    #[inline]
    fn push_segments(
        &mut self,
        sealing: &Sealing<'_>,
        now: Instant,
        carrier: &mut dyn Carrier,
        segments: &Segments<'_>,
    ) -> Result<usize, DropReason> {
        self.push(
            sealing,
            now,
            carrier,
            segments.count(),
            |at| segments.length(at),
            |at, out| {
                segments.write(at, out);
            },
        )
    }

    /// Seals `count` inner packets. Given a packet's index, `length` returns its size and `write`
    /// fills its buffer.
    #[inline]
    fn push(
        &mut self,
        sealing: &Sealing<'_>,
        now: Instant,
        carrier: &mut dyn Carrier,
        count: usize,
        length: impl Fn(usize) -> usize,
        write: impl Fn(usize, &mut [u8]),
    ) -> Result<usize, DropReason> {
        let counters = sealing
            .counter
            .reserve(count)
            .map_err(|_| DropReason::CounterExhausted)?;
        let layout = sealing.sealer.layout();
        let mut octets = 0;
        for (at, counter) in counters.enumerate() {
            let inner = length(at);
            let sealed = layout.sealed_length(inner);
            let burst = self.bursts.board(&sealing.route, sealed, |burst| {
                self.ledger.send(burst, now, carrier)
            });
            let slot = burst.slot(sealed, inner);
            write(at, &mut slot[layout.inner_offset()..][..inner]);
            sealing.sealer.seal(&*sealing.sa.aead, counter, inner, slot);
            octets += inner as u64;
        }
        sealing.sa.counters.add_sent(count as u64, octets);
        Ok(count)
    }
}

/// Returns whether this is an IPv6 packet within the minimum MTU, which its sender cannot be asked
/// to shrink.
fn is_least(packet: &[u8], header: &Header) -> bool {
    header.family == Family::V6 && packet.len() <= IPV6_ALWAYS
}

/// Returns whether a read from the TUN device contains an IGMP or MLD message.
#[cold]
fn is_report(read: &[u8]) -> bool {
    read.get(virtio::LENGTH..).is_some_and(|packet| {
        Header::parse(packet).is_ok_and(|header| is_membership_report(packet, &header))
    })
}
