//! Decides whether a queue carries enough traffic to need a thread for each direction.

use std::time::{Duration, Instant};

use gm_core::sad::TrafficTotals;

const LOAD_SAMPLE_INTERVAL: Duration = Duration::from_millis(8);
/// Throughput at which a queue's load counts as high, about 1 Gbit/s.
const HIGH_LOAD_BYTES_PER_MS: u64 = 131_072;
const HIGH_LOAD_PACKETS_PER_MS: u64 = 200;
/// Time for which a queue keeps its separate send thread after traffic drops. This hysteresis
/// limits how often the thread is spawned.
pub(super) const HIGH_LOAD_HOLD_TIME_MS: u16 = 100;

/// Meter for the traffic of both directions of a queue.
pub(super) struct LoadMeter {
    window_start: Instant,
    packets: u64,
    bytes: u64,
    /// Whether every read in the current measurement interval left packets queued in the kernel.
    saturated: bool,
    high_until: Instant,
}

impl LoadMeter {
    pub(super) fn new(now: Instant) -> Self {
        Self { window_start: now, packets: 0, bytes: 0, saturated: false, high_until: now }
    }

    /// Updates the load measurement after a batch of reads. Returns whether the load is high enough
    /// for a separate send thread. `backlogged` means that the kernel has more packets queued.
    ///
    /// A congested uplink also counts as high load, because a blocked send must not delay
    /// receiving.
    pub(super) fn update(
        &mut self,
        now: Instant,
        backlogged: bool,
        totals: impl FnOnce() -> TrafficTotals,
        is_congested: impl FnOnce() -> bool,
    ) -> bool {
        self.saturated &= backlogged;
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed >= LOAD_SAMPLE_INTERVAL {
            let totals = totals();
            let packets = totals.sent_packets.wrapping_add(totals.received_packets);
            let bytes = totals.sent_bytes.wrapping_add(totals.received_bytes);
            let milliseconds = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
            if self.saturated
                || packets.wrapping_sub(self.packets) / milliseconds >= HIGH_LOAD_PACKETS_PER_MS
                || bytes.wrapping_sub(self.bytes) / milliseconds >= HIGH_LOAD_BYTES_PER_MS
                || is_congested()
            {
                self.high_until = now + Duration::from_millis(HIGH_LOAD_HOLD_TIME_MS.into());
            }
            *self = Self { window_start: now, packets, bytes, saturated: backlogged, ..*self };
        }
        now < self.high_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a load for 50 ms. Returns whether it is high then, and after 200 ms of silence.
    fn is_high(
        packets_per_millisecond: u64,
        length: u64,
        backlogged: bool,
        congested: bool,
    ) -> [bool; 2] {
        let start = Instant::now();
        let mut meter = LoadMeter::new(start);
        let results: Vec<_> = (0..=250)
            .map(|time| {
                let sent_packets = packets_per_millisecond * time.min(50);
                let totals = TrafficTotals {
                    sent_packets,
                    sent_bytes: sent_packets * length,
                    ..TrafficTotals::default()
                };
                meter.update(
                    start + Duration::from_millis(time),
                    backlogged && time <= 50,
                    || totals,
                    || congested && time <= 50,
                )
            })
            .collect();
        [results[50], results[250]]
    }

    #[test]
    fn load_is_high_only_during_streams_floods_and_saturation() {
        assert_eq!(is_high(100, 700, false, false), [false, false], "requests");
        assert_eq!(is_high(100, 1400, false, false), [true, false], "a stream");
        assert_eq!(is_high(250, 64, false, false), [true, false], "a flood");
        assert_eq!(is_high(10, 64, true, false), [true, false], "a slow CPU");
        assert_eq!(is_high(1, 64, false, true), [true, false], "a slow uplink");
    }
}
