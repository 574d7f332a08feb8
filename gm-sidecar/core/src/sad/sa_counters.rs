//! IV and traffic counters that are preserved when SAs are reinstalled.
//!
//! Reusing an IV with the same key would compromise the key. Each pair of key and Sender-ID
//! therefore has one counter for the lifetime of the process, even if its SPI changes.
//!
//! Key servers never assign a Sender-ID twice. As a second defence, counters start at random.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::esp::KeyFingerprint;
use crate::esp::iv::IvFormat;
use crate::esp::{SenderId, SequenceNumbering};

/// The IV counter of one Sender-ID and key.
#[derive(Debug)]
pub struct SenderCounter {
    next: AtomicU64,
    last: u64,
}

/// Error returned when an IV counter is exhausted. The key must never again be used to encrypt with
/// this Sender-ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the IV counter for this key and Sender-ID is exhausted")]
pub struct IvCounterExhausted;

impl SenderCounter {
    fn new(first: u64, last: u64) -> Self {
        Self { next: AtomicU64::new(first), last }
    }

    /// Atomically reserves `count` unused counter values. Fails without reserving any if too few
    /// remain.
    #[inline]
    pub fn reserve(&self, count: usize) -> Result<Range<u64>, IvCounterExhausted> {
        let count = u64::try_from(count).map_err(|_| IvCounterExhausted)?;
        let first = self
            .next
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |next| {
                // Never allocate the highest counter value, so that the exclusive end of the
                // reserved range cannot overflow.
                next.checked_add(count).filter(|&end| end <= self.last)
            })
            .map_err(|_| IvCounterExhausted)?;
        Ok(first..first + count)
    }

    /// Returns the number of unused counter values.
    pub fn remaining_ivs(&self) -> u64 {
        self.last.saturating_sub(self.next.load(Ordering::Relaxed))
    }
}

/// Atomic packet and byte counters for one key or one queue. They are read as [`TrafficTotals`].
#[derive(Debug, Default)]
pub struct TrafficCounters {
    sent_packets: AtomicU64,
    pub(super) sent_bytes: AtomicU64,
    received_packets: AtomicU64,
    received_bytes: AtomicU64,
}

impl TrafficCounters {
    pub fn add_sent(&self, packets: u64, bytes: u64) {
        self.sent_packets.fetch_add(packets, Ordering::Relaxed);
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn add_received(&self, packets: u64, bytes: u64) {
        self.received_packets.fetch_add(packets, Ordering::Relaxed);
        self.received_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn read(&self) -> TrafficTotals {
        TrafficTotals {
            sent_packets: self.sent_packets.load(Ordering::Relaxed),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            received_packets: self.received_packets.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
        }
    }
}

/// Cumulative traffic of one key or one queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TrafficTotals {
    /// Number of packets encrypted.
    pub sent_packets: u64,
    /// Bytes sent, measured before encryption.
    pub sent_bytes: u64,
    /// Number of packets decrypted and accepted.
    pub received_packets: u64,
    /// Bytes accepted, measured after decryption.
    pub received_bytes: u64,
}

/// The first value of a sender's counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CounterStart {
    One,
    /// A value in the lower half, so that at least the upper half is left.
    Random,
}

/// All counters created by this process. Entries are never removed, and each key adds a few dozen
/// bytes.
#[derive(Debug)]
pub struct CounterRegistry {
    fill_random: fn(&mut [u8]),
    senders: BTreeMap<(KeyFingerprint, SenderId), Arc<SenderCounter>>,
    /// ESP sequence number counters for keys with sequential numbering. Each key has one counter,
    /// regardless of the Sender-ID.
    sequences: BTreeMap<KeyFingerprint, Arc<SenderCounter>>,
    totals: BTreeMap<KeyFingerprint, Arc<TrafficCounters>>,
}

impl CounterRegistry {
    /// If `fill_random` leaves its buffer zeroed, all counters start at 1.
    pub fn new(fill_random: fn(&mut [u8])) -> Self {
        Self {
            fill_random,
            senders: BTreeMap::new(),
            sequences: BTreeMap::new(),
            totals: BTreeMap::new(),
        }
    }

    /// Returns the IV counter for this key and Sender-ID, creating it if necessary. The other
    /// arguments are ignored if the counter already exists. Sequential numbers always start at 1.
    pub(super) fn sender_counter(
        &mut self,
        key: KeyFingerprint,
        sender: SenderId,
        format: IvFormat,
        numbering: SequenceNumbering,
        start: CounterStart,
    ) -> Arc<SenderCounter> {
        let new = || match numbering {
            SequenceNumbering::PerSender => {
                let mut random = [0; 8];
                if start == CounterStart::Random {
                    (self.fill_random)(&mut random);
                }
                let first = 1 + u64::from_be_bytes(random) % (format.max_counter() / 2);
                Arc::new(SenderCounter::new(first, format.max_counter()))
            }
            SequenceNumbering::Sequential => {
                // Cap the counter, so that the 32-bit ESP sequence number cannot wrap.
                let last = format.max_counter().min(u32::MAX.into());
                let counter = self.sequences.entry(key);
                Arc::clone(counter.or_insert_with(|| Arc::new(SenderCounter::new(1, last))))
            }
        };
        self.senders.entry((key, sender)).or_insert_with(new).clone()
    }

    pub fn traffic_counters(&mut self, key: KeyFingerprint) -> Arc<TrafficCounters> {
        self.totals.entry(key).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::CounterStart::{One, Random};
    use super::*;
    use crate::esp::SequenceNumbering::{PerSender, Sequential};

    fn format(bits: u8) -> IvFormat {
        IvFormat::new(bits).expect("a width")
    }

    #[test]
    fn counters_start_at_one_and_never_repeat() {
        let counter = SenderCounter::new(1, format(24).max_counter());
        assert_eq!(counter.reserve(3), Ok(1..4));
        assert_eq!(counter.reserve(1), Ok(4..5));
    }

    #[test]
    fn a_random_start_leaves_the_upper_half_and_spares_sequential_numbers() {
        let key = KeyFingerprint([1; 16]);
        for bits in [8, 12, 16, 24, 32] {
            let format = format(bits);
            let mut registry = CounterRegistry::new(|bytes| bytes.fill(0xfd));
            let counter = registry.sender_counter(key, SenderId(1), format, PerSender, Random);
            let left = counter.remaining_ivs();
            assert!((format.max_counter() / 2..format.max_counter() - 1).contains(&left));
            assert!(counter.reserve(left.try_into().expect("64-bit")).is_ok());
            assert_eq!(counter.reserve(1), Err(IvCounterExhausted));
            let counter = registry.sender_counter(key, SenderId(2), format, Sequential, Random);
            assert_eq!(counter.reserve(1), Ok(1..2));
        }
    }

    #[test]
    fn an_exhausted_counter_stays_exhausted_and_never_wraps() {
        let counter = SenderCounter::new(1, format(32).max_counter());
        let all = usize::try_from(u32::MAX - 1).expect("64-bit");
        assert_eq!(counter.reserve(all), Ok(1..u64::from(u32::MAX)));
        for count in [1, 2, usize::MAX] {
            assert_eq!(counter.reserve(count), Err(IvCounterExhausted));
        }
        assert_eq!(counter.remaining_ivs(), 0);
    }

    #[test]
    fn threads_share_a_counter_without_repeating() {
        let counter = Arc::new(SenderCounter::new(1, format(24).max_counter()));
        let mut all: Vec<u64> = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4)
                .map(|_| {
                    let counter = &counter;
                    scope.spawn(move || -> Vec<u64> {
                        (0..1000)
                            .flat_map(|n| counter.reserve(n % 5).expect("counter is not exhausted"))
                            .collect()
                    })
                })
                .collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
        });
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), count);
    }

    #[test]
    fn the_same_key_and_sender_get_the_same_counter() {
        let mut registry = CounterRegistry::new(|bytes| bytes.fill(0x55));
        let key = KeyFingerprint([1; 16]);
        let first = registry.sender_counter(key, SenderId(5), format(24), PerSender, One);
        assert_eq!(first.reserve(10), Ok(1..11));
        assert_eq!(
            registry.sender_counter(key, SenderId(5), format(24), PerSender, One).reserve(1),
            Ok(11..12)
        );
        assert_eq!(
            registry.sender_counter(key, SenderId(6), format(24), PerSender, One).reserve(1),
            Ok(1..2)
        );
        assert_eq!(
            registry
                .sender_counter(KeyFingerprint([2; 16]), SenderId(5), format(24), PerSender, One)
                .reserve(1),
            Ok(1..2)
        );
    }

    #[test]
    fn sequential_counter_continues_across_sender_ids_and_never_wraps() {
        let mut registry = CounterRegistry::new(|bytes| bytes.fill(0x55));
        let key = KeyFingerprint([1; 16]);
        let mut counter = |sender, numbering| {
            registry.sender_counter(key, SenderId(sender), format(24), numbering, One)
        };
        assert_eq!(counter(5, Sequential).reserve(10), Ok(1..11));
        assert_eq!(counter(6, Sequential).reserve(1), Ok(11..12));
        // No IV is reused even if a later policy changes the numbering scheme.
        assert_eq!(counter(6, PerSender).reserve(1), Ok(12..13));
        assert_eq!(counter(7, PerSender).reserve(1), Ok(1..2));
        assert_eq!(counter(7, Sequential).reserve(1), Ok(2..3));
        let rest = usize::try_from(u32::MAX - 13).expect("64-bit");
        assert!(counter(5, Sequential).reserve(rest).is_ok());
        assert_eq!(counter(8, Sequential).reserve(1), Err(IvCounterExhausted));
    }
}
