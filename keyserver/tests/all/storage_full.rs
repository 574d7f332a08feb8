//! Tests the store on a full disk, using a small tmpfs in a private mount namespace. Requires root.

use std::path::Path;

use crate::support::{entry, open};
use keyserver::storage::StorageError;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use openraft::RaftLogReader;
use openraft::storage::RaftLogStorageExt;

fn mount_tmpfs(directory: &Path, flags: MsFlags, size: &str) {
    let options = format!("size={size}");
    mount(Some("memory"), directory, Some("tmpfs"), flags, Some(options.as_str()))
        .expect("a memory file system can be mounted; run this test as root");
}

#[test]
#[ignore = "needs root"]
fn store_reports_full_disk_without_losing_data() {
    unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace can be made; run this test as root");
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
        .expect("mounts stay in this namespace");
    let directory = tempfile::tempdir().expect("temporary directory");
    mount_tmpfs(directory.path(), MsFlags::empty(), "4m");
    let executor = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
    executor.block_on(async {
        let mut store = open(directory.path()).expect("room enough for a fresh store");
        let large = "x".repeat(50_000);
        let mut acknowledged = 0;
        while store.blocking_append([entry(1, acknowledged, &large)]).await.is_ok() {
            acknowledged += 1;
            assert!(acknowledged < 1000, "4 MiB cannot hold this");
        }
        let failure = store.watch_failure().borrow().clone();
        assert!(matches!(failure, Some(StorageError::DiskFull { .. })), "{failure:?}");
        assert_eq!(failure.map(|error| error.exit_code()), Some(runtime::exit::DISK_WRITE_FAILED));
        drop(store);
        assert!(acknowledged > 5);

        mount_tmpfs(directory.path(), MsFlags::MS_REMOUNT, "64m");
        let mut store = open(directory.path()).expect("opens when there is room again");
        let entries = store.try_get_log_entries(0..acknowledged).await.expect("entries");
        assert_eq!(entries.len() as u64, acknowledged);
        store
            .blocking_append([entry(1, acknowledged, &large)])
            .await
            .expect("appends succeed again");
    });
}
