//! Inbound packet processing: SA lookup, replay check, decryption and selector check.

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

/// Details of a dropped inbound packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Refused {
    pub reason: DropReason,
    /// The packet's SPI, if its ESP header could be parsed.
    pub spi: Option<Spi>,
    /// The sender, if the packet was authentic but failed an anti-replay check. During a replay
    /// flood, only some packets are attributed.
    pub offender: Option<Offender>,
}

/// The receiving half of the packet path; owned by one thread.
pub struct Inbound {
    windows: Arc<ReplayWindows>,
    queue: usize,
    verdicts: FlowCache<(u16, Verdict)>,
    /// Whether to accept multicast inner packets inside unicast ESP packets.
    copies: bool,
    tally: Option<Tally>,
    opening: Opening,
    /// The offender to report if the current packet is rejected.
    offender: Option<Offender>,
}

/// Traffic accepted on one SA but not yet added to its shared counters.
struct Tally {
    counters: Arc<TrafficCounters>,
    packets: u64,
    octets: u64,
}

impl Inbound {
    /// Creates the inbound path for a single queue, with at most `senders` replay windows.
    pub fn new(senders: usize) -> Self {
        Self::on_queue(Arc::new(ReplayWindows::new(senders, Queues::ONE)), 0)
    }

    /// Creates the inbound path for one of several queues that share `windows`.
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

    /// Sets whether to accept multicast packets inside ESP packets with a unicast destination.
    ///
    /// Senders replicate multicast this way when the network does not support it. By default such
    /// packets are dropped, because the outer and inner destinations differ (RFC 5374 §3.1, address
    /// preservation).
    pub fn accept_copies(&mut self, copies: bool) {
        self.copies = copies;
    }

    /// Removes the replay windows of SAs that are no longer installed. This does not enable
    /// replays, because a key is never reinstalled under its old SPI.
    pub fn retain(&mut self, installed: &Installed) {
        self.windows
            .retain(self.queue, |owner| installed.has_windows_of(owner));
    }

    /// Adds the accepted traffic to the SAs' shared counters. Call after every batch. Updates are
    /// batched because other threads write to the same counters.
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

    /// Opens one ESP packet in place and returns the byte range of the inner packet.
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
        // Sequential SAs use one replay window, because the sequence numbers continue when the
        // Sender-ID changes.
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
        // Update the replay window only now that the counter is authenticated.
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
        // Strip any traffic flow confidentiality padding after the inner packet (RFC 4303 §2.7).
        Ok(opened.inner.start..opened.inner.start + header.total_length)
    }

    /// Checks that the access list maps the inner flow to the SA that carried it (RFC 4301 §5.2
    /// step 4).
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

/// Finds the SA for `spi`. Groups allocate SPIs independently, so a collision is resolved by
/// matching the outer addresses, which equal the inner addresses, against each group's rules.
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
