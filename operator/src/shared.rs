//! What tasks share.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks it, also after a task panicked with the lock.
pub(crate) fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}
