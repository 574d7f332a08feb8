//! Polling with a timeout, and early failure if a lab process exits.

use std::time::{Duration, Instant};

use super::error::LabError;
use super::interrupt;
use super::state::Node;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Number of log lines shown when a process exits unexpectedly.
const LOG_TAIL_LINES: usize = 15;

/// Calls `poll` until it returns a value, an error or a signal occurs, or `timeout` expires.
/// `Ok(Err(state))` means "not yet", and the timeout error reports the last such state.
pub fn until<T>(
    waiting_for: &str,
    timeout: Duration,
    poll: impl FnMut() -> Result<Result<T, String>, LabError>,
) -> Result<T, LabError> {
    poll_every(POLL_INTERVAL, waiting_for, timeout, poll)
}

/// Like [`until`], but also retries after errors.
pub fn wait_for<T>(
    waiting_for: &str,
    timeout: Duration,
    interval: Duration,
    mut poll: impl FnMut() -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    Ok(poll_every(interval, waiting_for, timeout, || {
        let found = poll().map_err(|error| format!("{error:#}"));
        Ok(found.and_then(|it| it.ok_or_else(|| "not yet".to_owned())))
    })?)
}

fn poll_every<T>(
    interval: Duration,
    waiting_for: &str,
    timeout: Duration,
    mut poll: impl FnMut() -> Result<Result<T, String>, LabError>,
) -> Result<T, LabError> {
    let start = Instant::now();
    loop {
        interrupt::fail_if_interrupted()?;
        match poll()? {
            Ok(value) => return Ok(value),
            Err(_) if start.elapsed() < timeout => std::thread::sleep(interval),
            Err(last) => {
                return Err(LabError::Deadline {
                    waiting_for: waiting_for.to_owned(),
                    after: timeout,
                    last,
                });
            }
        }
    }
}

/// Checks that the processes of all `nodes` are running. Fails with [`LabError::ProcessExited`],
/// which includes the tail of the node's log.
pub fn ensure_running<'a>(
    nodes: impl IntoIterator<Item = &'a Node>,
    waiting_for: &str,
) -> Result<(), LabError> {
    let exited = nodes.into_iter().find(|node| !node.is_running());
    exited.map_or(Ok(()), |node| {
        Err(LabError::ProcessExited {
            node: node.name.clone(),
            waiting_for: waiting_for.to_owned(),
            log: node.log.clone(),
            tail: node.log_tail(LOG_TAIL_LINES),
        })
    })
}
