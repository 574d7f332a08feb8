//! Helpers for `watch` channels shared between tasks.

use tokio::sync::watch;

/// Sets the value of a `watch` channel and notifies receivers only if it changed. Returns whether
/// it changed.
pub(crate) fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, new: T) -> bool {
    sender.send_if_modified(|current| std::mem::replace(current, new) != *current)
}
