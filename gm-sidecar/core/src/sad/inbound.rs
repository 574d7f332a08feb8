//! Inbound packet processing: SA lookup, decryption, replay check and selector check.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::pair_ciphers::{PairCiphers, hello_len, is_hello};
use super::replay::{ReplaySaId, ReplayWindowKey};
use super::{
    InstalledDataPlane, InstalledSa, OuterHeader, PeerTable, QueueCount, ReplayWindows,
    TrafficCounters,
};
use crate::drop_reason::DropReason;
use crate::drop_sources::{DropSource, InboundDropReason};
use crate::esp::open::{EspHeader, open};
use crate::esp::timestamp_header;
use crate::esp::{SenderId, SequenceNumbering, Spi};
use crate::ip::flow::{Flow, address_to_u128};
use crate::ip::header::Header;
use crate::ip::{Family, ecn};
use crate::spd::{FlowCache, Verdict};

/// Details of a dropped inbound packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RejectedPacket {
    pub reason: DropReason,
    /// The packet's SPI, if its ESP header could be parsed.
    pub spi: Option<Spi>,
    /// The packet's sender, if the packet was authentic but failed an anti-replay check.
    pub offender: Option<DropSource>,
}

/// A group index, an SA number, and whether the SA has pair keys.
type SaKind = (u16, u16, bool);

/// The group index, SA number and IP version of a key, and the ID of its replay windows.
type KeyId = ((u16, u16, Family), ReplaySaId);

/// The receiving half of the packet path; owned by one thread.
pub struct Inbound {
    windows: Arc<ReplayWindows>,
    queue: usize,
    /// The result of the selector check for the first SA that carried each flow.
    verdicts: FlowCache<(SaKind, Option<DropReason>)>,
    ciphers: PairCiphers,
    /// The keys at the last pruning.
    installed_keys: Vec<KeyId>,
    /// The removed keys that still have replay windows.
    removed_keys: Vec<KeyId>,
    /// Whether to accept multicast inner packets inside unicast ESP packets.
    unicast_copies: bool,
    pending_totals: Option<UnflushedTrafficTotals>,
    /// The sender of the current packet, if the packet failed an anti-replay check.
    offender: Option<DropSource>,
}

/// Traffic accepted on one SA but not yet added to its shared counters.
struct UnflushedTrafficTotals {
    counters: Arc<TrafficCounters>,
    packets: u64,
    bytes: u64,
}

impl Inbound {
    /// Creates the inbound packet processor for a data path with one queue. `senders` is the
    /// maximum number of replay windows.
    pub fn new(senders: usize) -> Self {
        Self::for_queue(Arc::new(ReplayWindows::new(senders, QueueCount::ONE)), 0)
    }

    /// Creates the inbound packet processor for one queue. All queues share the same replay
    /// windows.
    pub fn for_queue(windows: Arc<ReplayWindows>, queue: usize) -> Self {
        Self {
            windows,
            queue,
            verdicts: FlowCache::new(),
            ciphers: PairCiphers::default(),
            installed_keys: Vec::new(),
            removed_keys: Vec::new(),
            unicast_copies: false,
            pending_totals: None,
            offender: None,
        }
    }

    /// Sets whether to accept a multicast inner packet inside a unicast ESP packet.
    ///
    /// Senders use such packets on networks without multicast support. They are dropped by default,
    /// because the outer and inner destinations differ (RFC 5374 §3.1, address preservation).
    pub fn set_accept_multicast_over_unicast(&mut self, copies: bool) {
        self.unicast_copies = copies;
    }

    /// Call this before each batch of packets, and after `installed` or `peers` has changed.
    #[inline]
    pub fn update_peers(&mut self, installed: &InstalledDataPlane, peers: &PeerTable) {
        self.ciphers.update(installed, peers);
    }

    /// Removes the replay windows of old keys. A removed key keeps its windows until the next key
    /// of its SA is removed, because key servers that were suspended can distribute it again.
    pub fn prune_replay_windows(&mut self, installed: &InstalledDataPlane) {
        let keys = installed.security_associations().iter();
        let keys = keys.map(|it| ((it.group, it.association, it.family), it.windows));
        let mut removed = std::mem::replace(&mut self.installed_keys, keys.collect());
        removed.retain(|(_, id)| !installed.contains_sa(*id));
        self.removed_keys.retain(|(_, id)| !installed.contains_sa(*id));
        let obsolete: Vec<_> = self
            .removed_keys
            .extract_if(.., |(sa, _)| removed.iter().any(|(other, _)| other == sa))
            .map(|(_, id)| id)
            .collect();
        self.removed_keys.extend(removed);
        self.windows.retain(self.queue, |id| {
            installed.contains_sa(id) || self.removed_keys.iter().any(|(_, it)| *it == id)
        });
        if obsolete.is_empty() {
            return;
        }
        // All queues share these, and another queue may already use a newer SA.
        for contact in self.ciphers.peers().contacts() {
            contact.lock_windows().retain(|id| !obsolete.contains(&id));
        }
    }

    /// Adds the accepted traffic to the SAs' shared counters. Call after every batch. Updates are
    /// batched because other threads write to the same counters.
    pub fn flush_counters(&mut self) {
        if let Some(pending) = self.pending_totals.take() {
            pending.counters.add_received(pending.packets, pending.bytes);
        }
    }

    fn record_accepted_packet(&mut self, sa: &InstalledSa, bytes: u64) {
        match &mut self.pending_totals {
            Some(pending) if Arc::ptr_eq(&pending.counters, &sa.counters) => {
                pending.packets += 1;
                pending.bytes += bytes;
            }
            _ => {
                self.flush_counters();
                self.pending_totals = Some(UnflushedTrafficTotals {
                    counters: Arc::clone(&sa.counters),
                    packets: 1,
                    bytes,
                });
            }
        }
    }

    /// Decrypts one ESP packet in place and returns the byte range of the inner packet.
    #[inline]
    pub fn process_packet(
        &mut self,
        installed: &InstalledDataPlane,
        now: Instant,
        outer: &OuterHeader,
        packet: &mut [u8],
    ) -> Result<Range<usize>, RejectedPacket> {
        let Some(esp_header) = EspHeader::parse(packet) else {
            return Err(RejectedPacket {
                reason: DropReason::EspMalformed,
                spi: None,
                offender: None,
            });
        };
        self.decrypt_and_validate(installed, now, outer, &esp_header, packet).map_err(|reason| {
            RejectedPacket { reason, spi: Some(esp_header.spi), offender: self.offender.take() }
        })
    }

    fn decrypt_and_validate(
        &mut self,
        installed: &InstalledDataPlane,
        now: Instant,
        outer: &OuterHeader,
        esp_header: &EspHeader,
        packet: &mut [u8],
    ) -> Result<Range<usize>, DropReason> {
        let sa = find_sa(installed, outer, esp_header.spi)?;
        if !sa.can_decrypt_at(now) {
            return Err(DropReason::SecurityAssociationExpired);
        }
        if sa.encapsulation != outer.encapsulation {
            return Err(DropReason::WrongEncapsulation);
        }
        let (sender, counter) = sa.iv.decode_iv(esp_header.iv);
        let iv = u64::from_be_bytes(esp_header.iv);
        let sequence = esp_header.sequence_number();
        // Detect the sender's IV format, which the replay check depends on. A getvpn IV holds a
        // Sender-ID and a counter, and its low 32 bits equal the ESP sequence number. A Linux IV is
        // the sequence number XORed with a random value.
        let has_counter = iv as u32 == sequence;
        if has_counter && sa.senders.iter().any(|(own, _)| *own == sender) {
            return Err(DropReason::OwnPacket);
        }
        let window = sa.anti_replay.time_window;
        let pair = if sa.pairs.is_some() && !has_hello_key(sa, esp_header, packet) {
            Some(self.ciphers.get(installed, sa, outer.source).ok_or(DropReason::NoPeerKey)?)
        } else {
            None
        };
        let (aead, salt) = pair.map_or((&*sa.aead, sa.salt), |it| (&*it.aead, it.salt));
        let opened = open(aead, salt, esp_header, sa.family, window.is_some(), packet)?;
        let inner = packet.get_mut(opened.inner.clone()).ok_or(DropReason::InnerMalformed)?;
        let header = Header::parse(inner).map_err(|_| DropReason::InnerMalformed)?;
        if header.family != sa.family {
            return Err(DropReason::InnerMalformed);
        }
        let has_hello_key = sa.pairs.is_some() && pair.is_none();
        if has_hello_key && !is_hello(&header) {
            return Err(DropReason::GroupKeyRefused);
        }
        let offender = |reason| DropSource {
            group_id: installed.group_id(sa.group),
            // Use the inner address, because the outer one is not authenticated.
            source: header.source,
            sender_id: Some(sender),
            reason,
            packets: 1,
            last_seen: now,
        };
        let mut untimely = None;
        if let Some(window) = window {
            let sent = opened.pseudotime.ok_or(DropReason::DelayHeader)?;
            let ours = installed.pseudotime(sa.group, now).ok_or(DropReason::NoPseudotime)?;
            if !timestamp_header::is_within_time_window(sent, ours, window) {
                untimely = Some(if sent < ours {
                    InboundDropReason::TooOld
                } else {
                    InboundDropReason::TooNew
                });
            }
        }
        // Any member could advance a window for hellos, and a lost hello can mean plaintext.
        if sa.anti_replay.sender_window && !has_hello_key {
            let (stream, number) = match sa.numbering {
                // This SA numbers its packets in one sequence, even if the Sender-ID changes. The
                // replay window must therefore not depend on the Sender-ID.
                SequenceNumbering::Sequential => (SenderId(0).into(), sequence.into()),
                SequenceNumbering::PerSender if has_counter => (sender.into(), counter),
                SequenceNumbering::PerSender => {
                    (ReplayWindowKey::from_iv_prefix((iv >> 32) as u32), sequence.into())
                }
            };
            let stream = stream.with_traffic_class(header.traffic_class);
            let mut table = match pair {
                Some(it) => it.contact.lock_windows(),
                None => self.windows.lock_table_for_sender(stream.sender()),
            };
            // A packet outside the time window must not advance the replay window.
            let is_new = match untimely {
                None => table.accept(sa.windows, stream, number),
                Some(_) => table.check_replay(sa.windows, stream, number),
            };
            if !is_new {
                self.offender = Some(offender(InboundDropReason::Replayed));
                return Err(DropReason::Replayed);
            }
        }
        if let Some(reason) = untimely {
            self.offender = Some(offender(reason));
            return Err(DropReason::OutsideTimeWindow);
        }
        let copy = self.unicast_copies && header.destination.is_multicast();
        if header.source != outer.source || (header.destination != outer.destination && !copy) {
            return Err(DropReason::AddressMismatch);
        }
        self.check_selectors(installed, sa, &header)?;
        let field = ecn::combine_ecn(header.traffic_class, outer.traffic_class)
            .ok_or(DropReason::IllegalCongestionMark)?;
        if field != header.traffic_class & 0b11 {
            ecn::set_ecn(inner, field);
        }
        self.record_accepted_packet(sa, header.total_length as u64);
        // Strip any traffic flow confidentiality padding after the inner packet (RFC 4303 §2.7).
        Ok(opened.inner.start..opened.inner.start + header.total_length)
    }

    /// Checks that the access list maps the inner flow to the SA that carried it (RFC 4301 §5.2
    /// step 4).
    fn check_selectors(
        &mut self,
        installed: &InstalledDataPlane,
        sa: &InstalledSa,
        header: &Header,
    ) -> Result<(), DropReason> {
        let flow = Flow::from_header(header);
        let peers = self.ciphers.peers();
        let check = || match installed.access_list().lookup_in_group(&flow, sa.group) {
            _ if sa.pairs.is_some() => {
                (!installed.has_rule_for(&flow, sa)).then_some(DropReason::SelectorMismatch)
            }
            _ if !header.destination.is_multicast()
                && installed.refuses_group_keys(&flow, header.source, peers) =>
            {
                Some(DropReason::GroupKeyRefused)
            }
            Verdict::Protect { association, .. } if association == sa.association => None,
            _ if installed.is_allowed_during_policy_change(&flow, sa) => None,
            _ => Some(DropReason::SelectorMismatch),
        };
        let generation = installed.generation() + peers.revision();
        let kind = (sa.group, sa.association, sa.pairs.is_some());
        let (known, cached) =
            self.verdicts.get_or_insert_with(generation, &flow, || (kind, check()));
        let problem = if known == kind { cached } else { check() };
        problem.map_or(Ok(()), Err)
    }
}

/// Tries the hello key on a copy, because a failure destroys the packet.
#[inline]
fn has_hello_key(sa: &InstalledSa, header: &EspHeader, packet: &[u8]) -> bool {
    let layout = sa.esp_layout();
    packet.len() == layout.esp_packet_length(hello_len(sa.family))
        && open(&*sa.aead, sa.salt, header, sa.family, layout.delay_header, &mut packet.to_vec())
            .is_ok()
}

/// Finds the SA for `spi`.
///
/// If several groups use that SPI, picks the group whose rules match the packet. Rules apply to the
/// inner addresses, which are still encrypted. The outer addresses are copies of them and are
/// matched instead.
fn find_sa<'i>(
    installed: &'i InstalledDataPlane,
    outer: &OuterHeader,
    spi: Spi,
) -> Result<&'i InstalledSa, DropReason> {
    let family = outer.family();
    let candidates = installed.find_by_spi(spi);
    match candidates {
        [] => Err(DropReason::UnknownSpi),
        [only] if only.family == family => Ok(only),
        [_] => Err(DropReason::UnknownSpi),
        several => {
            let source = address_to_u128(outer.source);
            let destination = address_to_u128(outer.destination);
            let list = installed.access_list();
            let of_family = || several.iter().filter(|sa| sa.family == family);
            of_family()
                .find(|sa| {
                    list.has_encrypt_rule_for_addresses(family, source, destination, sa.group)
                })
                .or_else(|| of_family().find(|sa| list.has_member_to_member_rule(family, sa.group)))
                .ok_or(DropReason::UnknownSpi)
        }
    }
}
