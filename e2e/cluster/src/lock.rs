//! Exclusive file lock, released on drop or when the process exits.

use std::fs::{File, TryLockError};
use std::path::Path;

use anyhow::{Context, Result};

pub(crate) struct FileLock(#[expect(dead_code, reason = "held, not read")] File);

impl FileLock {
    /// Locks the cluster's state directory, so that only one command uses it at a time.
    pub(crate) fn for_cluster(state: &Path) -> Result<Self> {
        Self::acquire(&state.join("lock"), || {
            println!("waiting for another command to release the cluster lock");
        })
    }

    /// Acquires the lock. If it is already held, calls `on_blocked` once and then blocks.
    pub(crate) fn acquire(file: &Path, on_blocked: impl FnOnce()) -> Result<Self> {
        let context = || format!("cannot lock {}", file.display());
        let open = File::create(file).with_context(context)?;
        match open.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                on_blocked();
                open.lock().with_context(context)?;
            }
            Err(TryLockError::Error(error)) => return Err(error).with_context(context),
        }
        Ok(Self(open))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn acquire_blocks_until_lock_is_released() {
        let file = std::env::temp_dir().join(format!("getvpn-lock-{}", std::process::id()));
        let first = FileLock::acquire(&file, || panic!("the lock should be free")).expect("lock");
        let (blocked_tx, blocked_rx) = channel();
        let path = file.clone();
        let second = std::thread::spawn(move || {
            let lock = FileLock::acquire(&path, || blocked_tx.send(()).expect("send"));
            lock.map(|_| std::time::Instant::now())
        });
        blocked_rx.recv().expect("the second thread should block");
        let released = std::time::Instant::now();
        drop(first);
        let acquired = second.join().expect("thread").expect("lock");
        assert!(acquired >= released);
        std::fs::remove_file(file).expect("removed");
    }
}
