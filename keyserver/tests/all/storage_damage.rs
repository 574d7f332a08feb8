//! Tests that the store detects bit flips in its file.

use std::fs;

use crate::support::{open, populated_store};
use keyserver::raft_types::Vote;
use keyserver::storage::StorageError;
use openraft::RaftLogReader;

/// Flips bits throughout the file. Each damaged copy must either fail to open or, if the bit was in
/// a free page, open with exactly the original contents.
#[tokio::test]
async fn bit_flip_is_detected_or_harmless() {
    let directory = tempfile::tempdir().expect("temporary directory");
    drop(populated_store(directory.path()).await);
    let file = directory.path().join("keyserver.redb");
    let good = fs::read(&file).expect("readable");
    // Silence panic output on this thread. redb panics on damaged pages, and the store catches
    // those panics.
    let previous_hook = std::panic::take_hook();
    let test_thread = std::thread::current().id();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().id() != test_thread {
            previous_hook(panic);
        }
    }));
    let mut detected = 0;
    let mut harmless = 0;
    let used = good.iter().rposition(|byte| *byte != 0).expect("not empty");
    let fail = |byte: usize, what: String| -> ! {
        let _ = std::panic::take_hook();
        panic!("byte {byte}: {what}")
    };
    for step in 0..1000 {
        let byte = (step * 7919) % used;
        let mut damaged = good.clone();
        damaged[byte] ^= 1 << (step % 8);
        fs::write(&file, &damaged).expect("written");
        match open(directory.path()) {
            Err(StorageError::Locked { .. } | StorageError::Environment { .. }) => {
                fail(byte, "unexpected error kind".to_owned());
            }
            Err(_) => detected += 1,
            Ok(mut store) => {
                let entries = store.try_get_log_entries(0..100).await.expect("entries");
                let vote = store.read_vote().await.expect("vote");
                let data = store.read_snapshot().expect("readable").map(|(_, data)| data);
                if entries.len() != 17
                    || vote != Some(Vote::new_committed(3, 1))
                    || data.is_none_or(|data| data.as_slice() != b"the state")
                {
                    fail(byte, format!("{} entries, {vote:?}", entries.len()));
                }
                harmless += 1;
            }
        }
    }
    let _ = std::panic::take_hook();
    println!("noticed {detected}, harmless {harmless}");
    assert!(detected > 100);
}
