//! Detects file changes by polling. It notices both rewritten files and the symlink swap that
//! Kubernetes uses to update volumes.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

/// Interval at which files are checked for changes.
pub const PERIOD: Duration = Duration::from_secs(2);

/// A set of watched files, with their metadata from the last check.
pub struct Watched {
    paths: Vec<PathBuf>,
    seen: Vec<Signature>,
}

/// A file's device, inode, modification time and size; `None` if the file does not exist.
type Signature = Option<(u64, u64, i64, i64, u64)>;

impl Watched {
    /// Starts watching `paths`. Create the watcher before reading the files, so that no change is
    /// missed.
    pub fn new(paths: Vec<PathBuf>) -> Self {
        let seen = look(&paths);
        Self { paths, seen }
    }

    /// Returns whether any file changed since the previous check.
    pub fn changed(&mut self) -> bool {
        let now = look(&self.paths);
        let changed = now != self.seen;
        self.seen = now;
        changed
    }
}

fn look(paths: &[PathBuf]) -> Vec<Signature> {
    let signature = |path: &PathBuf| {
        let data = std::fs::metadata(path).ok()?;
        Some((
            data.dev(),
            data.ino(),
            data.mtime(),
            data.mtime_nsec(),
            data.size(),
        ))
    };
    paths.iter().map(signature).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_swapped_link_above_a_file_is_noticed_once() {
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
        let mut watched = Watched::new(vec![file.clone(), home.path().join("absent")]);
        assert!(!watched.changed());
        let next = home.path().join("..next");
        symlink("b", &next).expect("linked");
        std::fs::rename(&next, &data).expect("swapped");
        assert!(watched.changed());
        assert!(!watched.changed());
        std::fs::write(home.path().join("absent"), "").expect("written");
        assert!(watched.changed());
    }
}
