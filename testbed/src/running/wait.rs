//! Polling with a timeout, and early failure if a lab process exits.

use std::time::{Duration, Instant};

use super::error::LabError;
use super::interrupt;
use super::state::Node;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Number of log lines shown when a process exits unexpectedly.
const LOG_TAIL_LINES: usize = 15;

/// The result of polling a condition once.
pub enum PollOutcome<T> {
    Done(T),
    /// The condition is not met yet. Contains the observed state, for the timeout error.
    Pending(String),
}

/// Calls `poll` repeatedly until it returns a value.
///
/// Fails with [`LabError::Deadline`] after `timeout`, with [`LabError::Interrupted`] on a signal,
/// or with the error from `poll`.
pub fn until<T>(
    waiting_for: &str,
    timeout: Duration,
    mut poll: impl FnMut() -> Result<PollOutcome<T>, LabError>,
) -> Result<T, LabError> {
    let start = Instant::now();
    loop {
        interrupt::fail_if_interrupted()?;
        let observed = match poll()? {
            PollOutcome::Done(value) => return Ok(value),
            PollOutcome::Pending(observed) => observed,
        };
        if start.elapsed() >= timeout {
            return Err(LabError::Deadline {
                waiting_for: waiting_for.to_owned(),
                after: timeout,
                last: observed,
            });
        }
        std::thread::sleep(POLL_INTERVAL);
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
