//! Waits for a condition by polling.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Calls `poll` every `interval` until it returns a value. Fails after `timeout` with the last
/// error.
pub(crate) fn wait_for<T>(
    what: &str,
    limit: Duration,
    pause: Duration,
    mut look: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        let last = match look() {
            Ok(Some(found)) => return Ok(found),
            Ok(None) => "not yet".to_owned(),
            Err(error) => format!("{error:#}"),
        };
        if Instant::now() > deadline {
            bail!("waited {} s for {what}: {last}", limit.as_secs());
        }
        std::thread::sleep(pause);
    }
}
