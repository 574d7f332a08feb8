//! Polling for conditions that have no event to await.

use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls `condition` until it is true. Panics with `description` after a minute.
#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Calls `read` until it returns the same value twice in a row. `nft list`, for example, can print
/// chains twice and without their rules if a transaction commits meanwhile.
pub fn read_until_stable<T: PartialEq>(mut read: impl FnMut() -> T) -> T {
    let mut last = read();
    wait_until("two equal readings", || std::mem::replace(&mut last, read()) == last);
    last
}
