//! Exclusive file lock, released on drop or when the process exits.

use std::fs::{File, TryLockError};
use std::path::Path;

use anyhow::{Context, Result};

pub(crate) struct Lock(#[expect(dead_code, reason = "held, not read")] File);

impl Lock {
    /// Locks the cluster's state directory, so that only one command uses it at a time.
    pub(crate) fn cluster(state: &Path) -> Result<Self> {
        Self::acquire(&state.join("lock"), || {
            println!("waiting for another command to release the cluster lock");
        })
    }

    /// Acquires the lock. If it is already held, calls `on_blocked` once and then blocks.
    pub(crate) fn acquire(file: &Path, waiting: impl FnOnce()) -> Result<Self> {
        let context = || format!("cannot lock {}", file.display());
        let open = File::create(file).with_context(context)?;
        match open.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                waiting();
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
    fn the_second_waits_until_the_first_is_done() {
        let file = std::env::temp_dir().join(format!("getvpn-lock-{}", std::process::id()));
        let first = Lock::acquire(&file, || panic!("the lock should be free")).expect("lock");
        let (told, waits) = channel();
        let path = file.clone();
        let second = std::thread::spawn(move || {
            let lock = Lock::acquire(&path, || told.send(()).expect("send"));
            lock.map(|_| std::time::Instant::now())
        });
        waits.recv().expect("the second thread should block");
        let released = std::time::Instant::now();
        drop(first);
        let taken = second.join().expect("thread").expect("lock");
        assert!(taken >= released);
        std::fs::remove_file(file).expect("removed");
    }
}
