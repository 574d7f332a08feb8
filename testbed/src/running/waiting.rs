//! Waits for a condition by polling.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Calls `poll` every `interval` until it returns a value. Fails after `timeout` with the last
/// error.
pub fn wait_for<T>(
    description: &str,
    timeout: Duration,
    interval: Duration,
    mut poll: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        let last_error = match poll() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => "not yet".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        if Instant::now() > deadline {
            bail!(
                "waited {} s for {description}: {last_error}",
                timeout.as_secs()
            );
        }
        std::thread::sleep(interval);
    }
}
