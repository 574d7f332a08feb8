//! Values that several tasks share.

use tokio::sync::watch;

/// Sets a watched value, and wakes its receivers only when it is another one. Answers whether it is.
pub(crate) fn publish<T: PartialEq>(sender: &watch::Sender<T>, new: T) -> bool {
    sender.send_if_modified(|current| std::mem::replace(current, new) != *current)
}
