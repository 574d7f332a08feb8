//! From the wire to the TUN: SA, replay, open, selectors.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::suspect::{Opening, Suspect};
use super::{Installed, InstalledSa, Outer, Queues, ReplayWindows, TrafficCounters};
use crate::drop_reason::DropReason;
use crate::esp::delay;
use crate::esp::open::{Envelope, open};
use crate::esp::{Numbers, SenderId, Spi};
use crate::ip::congestion;
use crate::ip::flow::{Flow, number};
use crate::ip::header::Header;
use crate::offenders::{Offence, Offender};
use crate::spd::{FlowCache, Verdict};

/// A packet that may not pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refused {
    pub reason: DropReason,
    /// The SPI it had, when it was long enough to have one.
    pub spi: Option<Spi>,
    /// Whose it was, when anti-replay refused it and it was authentic. Of a flood of repeated packets only some are looked
    /// into.
    pub offender: Option<Offender>,
}

/// The receiving half of the packet path; owned by one thread.
pub struct Inbound {
    windows: Arc<ReplayWindows>,
    queue: usize,
    verdicts: FlowCache<(u16, Verdict)>,
    /// Whether multicast may come in a packet addressed to us alone.
    copies: bool,
    tally: Option<Tally>,
    opening: Opening,
    /// Goes with the answer about the packet at hand.
    offender: Option<Offender>,
}

/// What was accepted of one SA since its counters were last told.
struct Tally {
    counters: Arc<TrafficCounters>,
    packets: u64,
    octets: u64,
}

impl Inbound {
    /// A receiving half that remembers at most `senders` replay windows.
    pub fn new(senders: usize) -> Self {
        Self::on_queue(Arc::new(ReplayWindows::new(senders, Queues::ONE)), 0)
    }

    /// The receiving half of one of several queues that share `windows`.
    pub fn on_queue(windows: Arc<ReplayWindows>, queue: usize) -> Self {
        Self {
            windows,
            queue,
            verdicts: FlowCache::new(),
            copies: false,
            tally: None,
            opening: Opening::default(),
            offender: None,
        }
    }

    /// Whether a multicast packet may come in an ESP packet with a unicast destination: a copy that its sender made
    /// because the network carries no multicast. Without it such packets are dropped, since the outer destination
    /// differs from the inner one (RFC 5374 §3.1, address preservation).
    pub fn accept_copies(&mut self, copies: bool) {
        self.copies = copies;
    }

    /// Forgets the replay windows of SAs that are not installed any more. A key never comes back under its old SPI, so
    /// nothing forgotten can be repeated.
    pub fn retain(&mut self, installed: &Installed) {
        self.windows
            .retain(self.queue, |owner| installed.has_windows_of(owner));
    }

    /// Adds what was accepted to the counters of the SAs. Due after every batch: other threads count there as well, so it is
    /// not done for each packet.
    pub fn tell_counters(&mut self) {
        if let Some(tally) = self.tally.take() {
            tally.counters.add_received(tally.packets, tally.octets);
        }
    }

    fn count(&mut self, sa: &InstalledSa, octets: u64) {
        match &mut self.tally {
            Some(tally) if Arc::ptr_eq(&tally.counters, &sa.counters) => {
                tally.packets += 1;
                tally.octets += octets;
            }
            _ => {
                self.tell_counters();
                self.tally = Some(Tally {
                    counters: Arc::clone(&sa.counters),
                    packets: 1,
                    octets,
                });
            }
        }
    }

    /// Opens one ESP packet in place and answers where in it the inner packet lies.
    #[inline]
    pub fn handle(
        &mut self,
        installed: &Installed,
        now: Instant,
        outer: &Outer,
        packet: &mut [u8],
    ) -> Result<Range<usize>, Refused> {
        let Some(envelope) = Envelope::parse(packet) else {
            return Err(Refused {
                reason: DropReason::EspMalformed,
                spi: None,
                offender: None,
            });
        };
        self.open(installed, now, outer, &envelope, packet)
            .map_err(|reason| Refused {
                reason,
                spi: Some(envelope.spi),
                offender: self.offender.take(),
            })
    }

    fn open(
        &mut self,
        installed: &Installed,
        now: Instant,
        outer: &Outer,
        envelope: &Envelope,
        packet: &mut [u8],
    ) -> Result<Range<usize>, DropReason> {
        let sa = choose(installed, outer, envelope.spi)?;
        if !sa.opens_at(now) {
            return Err(DropReason::SecurityAssociationExpired);
        }
        if sa.encapsulation != outer.encapsulation {
            return Err(DropReason::WrongEncapsulation);
        }
        let (sender, counter) = sa.iv.read(envelope.iv);
        if sa.senders.iter().any(|(own, _)| *own == sender) {
            return Err(DropReason::OwnPacket);
        }
        // The numbers of a single sender go on when it gets another Sender-ID.
        let (window_of, number) = match sa.numbers {
            Numbers::PerSender => (sender, counter),
            Numbers::Sequential => (SenderId(0), envelope.sequence().into()),
        };
        let mut replay = sa
            .anti_replay
            .sender_window
            .then(|| self.windows.of(window_of));
        let suspect = || Suspect {
            installed,
            sa,
            sender,
            outer,
            now,
        };
        if let Some(replay) = &mut replay
            && !replay.check(sa.windows, window_of, number)
        {
            if self.opening.allows(now) {
                self.offender = suspect().repeated(envelope, packet);
            }
            return Err(DropReason::Replayed);
        }
        let window = sa.anti_replay.time_window;
        let opened = open(
            &*sa.aead,
            sa.salt,
            envelope,
            sa.family,
            window.is_some(),
            packet,
        )?;
        if let Some(window) = window {
            let sent = opened.pseudotime.ok_or(DropReason::DelayHeader)?;
            let ours = installed
                .pseudotime(sa.group, now)
                .ok_or(DropReason::NoPseudotime)?;
            if !delay::inside_window(sent, ours, window) {
                let offence = if sent < ours {
                    Offence::TooOld
                } else {
                    Offence::TooNew
                };
                self.offender = Some(suspect().sender_of(packet, &opened, offence));
                return Err(DropReason::OutsideTimeWindow);
            }
        }
        // Only now is the counter authentic.
        let repeated = replay
            .as_mut()
            .is_some_and(|replay| !replay.accept(sa.windows, window_of, number));
        drop(replay);
        if repeated {
            return Err(DropReason::Replayed);
        }
        let inner = packet
            .get_mut(opened.inner.clone())
            .ok_or(DropReason::InnerMalformed)?;
        let header = Header::parse(inner).map_err(|_| DropReason::InnerMalformed)?;
        if header.family != sa.family {
            return Err(DropReason::InnerMalformed);
        }
        let copy = self.copies && header.destination.is_multicast();
        if header.source != outer.source || (header.destination != outer.destination && !copy) {
            return Err(DropReason::AddressMismatch);
        }
        self.check_selectors(installed, sa, &Flow::of(&header))?;
        let field = congestion::combine(header.traffic_class, outer.traffic_class)
            .ok_or(DropReason::IllegalCongestionMark)?;
        if field != header.traffic_class & 0b11 {
            congestion::set(inner, field);
        }
        self.count(sa, header.total_length as u64);
        // What follows the inner packet is traffic flow confidentiality padding (RFC 4303 §2.7).
        Ok(opened.inner.start..opened.inner.start + header.total_length)
    }

    /// The sender's list must have put the packet on this SA (RFC 4301 §5.2 step 4).
    fn check_selectors(
        &mut self,
        installed: &Installed,
        sa: &InstalledSa,
        flow: &Flow,
    ) -> Result<(), DropReason> {
        let search = || installed.access_list().lookup_in_group(flow, sa.group);
        let (group, cached) = self
            .verdicts
            .get_or(installed.generation(), flow, || (sa.group, search()));
        let verdict = if group == sa.group { cached } else { search() };
        match verdict {
            Verdict::Protect { association, .. } if association == sa.association => Ok(()),
            _ if installed.allows_by_other_list(flow, sa) => Ok(()),
            _ => Err(DropReason::SelectorMismatch),
        }
    }
}

/// The SA of an SPI. Groups choose their SPIs apart from each other: when two collide, the outer addresses, which
/// are the inner ones, say whose packet it is.
fn choose<'i>(
    installed: &'i Installed,
    outer: &Outer,
    spi: Spi,
) -> Result<&'i InstalledSa, DropReason> {
    let family = outer.family();
    let candidates = installed.by_spi(spi);
    match candidates {
        [] => Err(DropReason::UnknownSpi),
        [only] if only.family == family => Ok(only),
        [_] => Err(DropReason::UnknownSpi),
        several => {
            let (source, destination) = (number(outer.source), number(outer.destination));
            let list = installed.access_list();
            let of_family = || several.iter().filter(|sa| sa.family == family);
            of_family()
                .find(|sa| list.covers(family, source, destination, sa.group))
                .or_else(|| of_family().find(|sa| list.has_member_rule(family, sa.group)))
                .ok_or(DropReason::UnknownSpi)
        }
    }
}
