//! Decides from its heartbeats when a child process hangs. Counting them, instead of reading the
//! clock, tolerates a node that was suspended.

/// Number of missed heartbeats after which a process is killed.
pub(crate) const MIN_LIMIT: u32 = 5;
const MAX_LIMIT: u32 = 80;
/// Number of heartbeats after which a process has shown that the node is fast enough.
const HEARTBEATS_UNTIL_RESET: u32 = 60;

/// Watches a process and its replacements.
pub(crate) struct Watchdog {
    limit: u32,
    missed: u32,
    received: u32,
}

impl Watchdog {
    pub(crate) fn new() -> Self {
        Self { limit: MIN_LIMIT, missed: 0, received: 0 }
    }

    pub(crate) fn handle_start(&mut self) {
        self.missed = 0;
        self.received = 0;
    }

    pub(crate) fn handle_heartbeat(&mut self) {
        self.missed = 0;
        self.received = self.received.saturating_add(1);
        if self.received >= HEARTBEATS_UNTIL_RESET {
            self.limit = MIN_LIMIT;
        }
    }

    /// Returns whether the process must be killed. Its replacement then gets twice as long, because
    /// on an overloaded node every process could be killed while it starts.
    pub(crate) fn handle_missed_heartbeat(&mut self) -> bool {
        self.missed += 1;
        let is_hung = self.missed >= self.limit;
        if is_hung {
            self.limit = (self.limit * 2).min(MAX_LIMIT);
        }
        is_hung
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_replacement_gets_longer_until_one_keeps_running() {
        let mut watchdog = Watchdog::new();
        let count_misses = |heartbeats| {
            watchdog.handle_start();
            (0..heartbeats).for_each(|_| watchdog.handle_heartbeat());
            (1..).find(|_| watchdog.handle_missed_heartbeat()).expect("it is killed")
        };
        let heartbeats = [0, 0, 1, 0, 0, 0, HEARTBEATS_UNTIL_RESET];
        assert_eq!(heartbeats.map(count_misses), [5, 10, 20, 40, 80, 80, 5]);
    }
}
