//! Saves a group's feed in a file, so that the next process can start without the operator.
//!
//! The file has the feed's own encoding: a snapshot, followed by updates. Each message is saved
//! before it is applied, so the file is never older than the kernel's tables.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crds::feed::{FeedState, Response, encode};
use runtime::log_event;

use crate::messages;

/// Size that the updates may reach before they are merged into a smaller snapshot.
const MIN_UPDATE_BYTES: u64 = 64 << 10;

pub struct Journal {
    path: PathBuf,
    max_snapshot_bytes: u64,
    /// The file, and the length at which it is rewritten.
    open: Option<(File, u64)>,
    /// Whether a write has failed. The journal then waits for the next snapshot.
    has_failed: bool,
}

impl Journal {
    /// The journal of `group` takes at most `max_bytes` in `directory`, also while it is rewritten.
    pub fn new(directory: &Path, group: &str, max_bytes: u64) -> Self {
        Self {
            // A namespace has no dot in its name.
            path: directory.join(format!("feed.{}.jsonl", group.replace('/', "."))),
            max_snapshot_bytes: max_bytes / 3,
            open: None,
            has_failed: false,
        }
    }

    /// Returns the saved state, marked as stale, or `None` if the file is missing or damaged.
    pub fn load(&self) -> Option<FeedState> {
        let bytes = fs::read(&self.path).ok()?;
        // A partial last line was never applied.
        let lines = bytes.split_inclusive(|byte| *byte == b'\n');
        let mut state = None::<FeedState>;
        for line in lines.filter(|it| it.ends_with(b"\n")) {
            match serde_json::from_slice(line).ok()? {
                Response::Snapshot(items) => state = Some(items),
                Response::Update(update) => state.as_mut()?.apply(&update),
                Response::Admitted { .. } | Response::Configured { .. } => return None,
            }
        }
        Some(FeedState { is_stale: true, ..state? })
    }

    /// Saves `response`, which has not been applied to the `state` yet. If that fails, deletes the file,
    /// because an outdated roster could lack a member.
    pub fn record(&mut self, response: &Response, state: impl FnOnce() -> Option<FeedState>) {
        let result = match response {
            Response::Snapshot(_) => self.rewrite(response),
            Response::Update(update) if !update.is_empty() && !self.has_failed => {
                self.append(response, state)
            }
            _ => return,
        };
        self.has_failed = result.is_err();
        if let Err(error) = result {
            self.open = None;
            let _ = fs::remove_file(&self.path);
            log_event!(&messages::FEED_NOT_SAVED, path = %self.path.display(), %error);
        }
    }

    fn append(
        &mut self,
        update: &Response,
        state: impl FnOnce() -> Option<FeedState>,
    ) -> io::Result<()> {
        // During an upgrade, the other node agent may have replaced the file.
        let is_usable = |(file, limit): &&(File, u64)| {
            file.metadata().is_ok_and(|it| it.nlink() > 0 && it.len() < *limit)
        };
        if self.open.as_ref().filter(is_usable).is_none() {
            self.rewrite(&Response::Snapshot(state().ok_or(io::ErrorKind::NotFound)?))?;
        }
        let (file, _) = self.open.as_mut().ok_or(io::ErrorKind::NotFound)?;
        file.write_all(&encode(update))
    }

    fn rewrite(&mut self, snapshot: &Response) -> io::Result<()> {
        let line = encode(snapshot);
        let length = line.len() as u64;
        if length > self.max_snapshot_bytes {
            return Err(io::Error::other(format!(
                "the snapshot has {length} bytes, and the limit is {}",
                self.max_snapshot_bytes
            )));
        }
        let file = crate::replace_file(&self.path, &line)?;
        self.open = Some((file, length + length.max(MIN_UPDATE_BYTES)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use crds::feed::Update;

    use super::*;

    /// Replaces the roster by 20 addresses that follow from `round`.
    fn change_roster(journal: &mut Journal, state: &mut FeedState, round: u16) {
        let members = (0..20).map(|host| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, round, host]));
        let new = FeedState { members: members.collect(), ..FeedState::default() };
        journal.record(&Response::Update(Update::diff(state, &new)), || Some(state.clone()));
        *state = new;
    }

    fn load(directory: &Path) -> Option<FeedState> {
        let saved = Journal::new(directory, "shop/wan", 0).load()?;
        assert!(saved.is_stale);
        Some(FeedState { is_stale: false, ..saved })
    }

    #[test]
    fn the_file_has_the_latest_state_and_stays_small() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut journal = Journal::new(directory.path(), "shop/wan", 1 << 20);
        let mut state = FeedState::default();
        for round in 0..500 {
            change_roster(&mut journal, &mut state, round);
        }
        assert_eq!(load(directory.path()).as_ref(), Some(&state));
        assert!(journal.path.metadata().expect("a file").len() < 2 * MIN_UPDATE_BYTES);

        let mut other_agent = Journal::new(directory.path(), "shop/wan", 1 << 20);
        other_agent.record(&Response::Snapshot(state.clone()), || None);
        change_roster(&mut journal, &mut state, 500);
        assert_eq!(load(directory.path()), Some(state));
    }

    #[test]
    fn a_partial_line_is_skipped_and_a_damaged_one_discards_the_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut journal = Journal::new(directory.path(), "shop/wan", 1 << 20);
        let mut state = FeedState::default();
        change_roster(&mut journal, &mut state, 1);
        let (file, _) = journal.open.as_mut().expect("a file");
        file.write_all(br#"{"update":{"ad"#).expect("written");
        assert_eq!(load(directory.path()), Some(state));
        file.write_all(b"\n").expect("written");
        assert_eq!(load(directory.path()), None);
    }

    #[test]
    fn a_snapshot_that_does_not_fit_leaves_no_outdated_roster() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut journal = Journal::new(directory.path(), "shop/wan", 300);
        let mut state = FeedState::default();
        change_roster(&mut journal, &mut state, 1);
        assert!(load(directory.path()).is_some());
        journal.record(&Response::Snapshot(state.clone()), || None);
        change_roster(&mut journal, &mut state, 2);
        assert_eq!(load(directory.path()), None);
    }
}
