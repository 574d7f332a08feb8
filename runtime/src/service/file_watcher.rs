//! Detects file changes by polling. It notices both rewritten files and the symlink swap that
//! Kubernetes uses to update volumes.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

/// Interval at which files are checked for changes.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A set of watched files, with their metadata from the last check.
pub struct FileWatcher {
    paths: Vec<PathBuf>,
    stamps: Vec<FileMetadataSnapshot>,
}

/// A file's device, inode, modification time and size; `None` if the file does not exist.
type FileMetadataSnapshot = Option<(u64, u64, i64, i64, u64)>;

impl FileWatcher {
    /// Starts watching `paths`. Create the watcher before reading the files, so that no change is
    /// missed.
    pub fn new(paths: Vec<PathBuf>) -> Self {
        let stamps = read_file_metadata(&paths);
        Self { paths, stamps }
    }

    /// Returns whether any file changed since the previous check.
    pub fn check_for_changes(&mut self) -> bool {
        let current = read_file_metadata(&self.paths);
        let changed = current != self.stamps;
        self.stamps = current;
        changed
    }
}

fn read_file_metadata(paths: &[PathBuf]) -> Vec<FileMetadataSnapshot> {
    let stamp = |path: &PathBuf| {
        let data = std::fs::metadata(path).ok()?;
        Some((data.dev(), data.ino(), data.mtime(), data.mtime_nsec(), data.size()))
    };
    paths.iter().map(stamp).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn detects_symlink_swap_once() {
        let home = tempfile::tempdir().expect("temporary directory");
        for version in ["a", "b"] {
            let directory = home.path().join(version);
            std::fs::create_dir(&directory).expect("made");
            std::fs::write(directory.join("tls.crt"), "same length").expect("written");
        }
        // Mimic the kubelet: `..data` links to a directory, and the file links to `..data/<name>`.
        let data = home.path().join("..data");
        symlink("a", &data).expect("linked");
        let file = home.path().join("tls.crt");
        symlink("..data/tls.crt", &file).expect("linked");
        let mut watcher = FileWatcher::new(vec![file.clone(), home.path().join("absent")]);
        assert!(!watcher.check_for_changes());
        let next = home.path().join("..next");
        symlink("b", &next).expect("linked");
        std::fs::rename(&next, &data).expect("swapped");
        assert!(watcher.check_for_changes());
        assert!(!watcher.check_for_changes());
        std::fs::write(home.path().join("absent"), "").expect("written");
        assert!(watcher.check_for_changes());
    }
}
