//! In-memory file snapshots, used to detect changes by the generators.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use e2e_cluster::files;

/// File contents, keyed by path relative to a root directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Snapshot(BTreeMap<PathBuf, Vec<u8>>);

impl Snapshot {
    /// Reads the files and directories in `paths`, relative to `root`. Missing paths are skipped.
    pub(crate) fn take(root: &Path, paths: &[&str]) -> Result<Self> {
        let mut found = BTreeMap::new();
        for path in paths {
            collect(root, Path::new(path), &mut found)?;
        }
        Ok(Self(found))
    }

    pub(crate) fn write_to(&self, root: &Path) -> Result<()> {
        for (path, content) in &self.0 {
            let path = root.join(path);
            files::create_dir_all(path.parent().unwrap_or(root))?;
            files::write(&path, content)?;
        }
        Ok(())
    }

    /// Returns a 64-bit FNV-1a hash of all paths and contents.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hash = 0xcbf2_9ce4_8422_2325_u64;
        let mut add = |bytes: &[u8]| {
            for byte in bytes {
                hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
            }
        };
        for (path, content) in &self.0 {
            let path = path.to_string_lossy();
            add(&path.len().to_be_bytes());
            add(path.as_bytes());
            add(&content.len().to_be_bytes());
            add(content);
        }
        hash
    }

    /// Describes each file that differs between this snapshot and `later`.
    pub(crate) fn differences(&self, later: &Self) -> Vec<String> {
        let paths: BTreeSet<&PathBuf> = self.0.keys().chain(later.0.keys()).collect();
        paths
            .into_iter()
            .filter_map(|path| {
                let change = match (self.0.get(path), later.0.get(path)) {
                    (Some(one), Some(other)) if one == other => return None,
                    (Some(_), Some(_)) => "has changed",
                    (None, _) => "is missing",
                    (_, None) => "is not generated any more",
                };
                Some(format!("{} {change}", path.display()))
            })
            .collect()
    }
}

fn collect(root: &Path, path: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) -> Result<()> {
    let full = root.join(path);
    if full.is_dir() {
        for entry in fs::read_dir(&full)? {
            collect(root, &path.join(entry?.file_name()), found)?;
        }
    } else if full.exists() {
        let content = fs::read(&full).with_context(|| format!("cannot read {}", path.display()))?;
        found.insert(path.to_owned(), content);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_changed_files_and_writes_a_copy() {
        let [root, copy] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
        let root = root.path();
        let copy = copy.path();
        fs::create_dir_all(root.join("kept/below")).expect("directories");
        fs::write(root.join("kept/below/one"), "1").expect("file");
        fs::write(root.join("kept/two"), "2").expect("file");
        let paths = ["kept", "single"];
        let before = Snapshot::take(root, &paths).expect("snapshot");
        fs::write(root.join("kept/below/one"), "changed").expect("file");
        fs::remove_file(root.join("kept/two")).expect("removed");
        fs::write(root.join("single"), "3").expect("file");
        let after = Snapshot::take(root, &paths).expect("snapshot");
        assert_ne!(before.fingerprint(), after.fingerprint());
        assert_eq!(
            before.differences(&after),
            [
                "kept/below/one has changed",
                "kept/two is not generated any more",
                "single is missing"
            ]
        );
        before.write_to(copy).expect("written");
        assert_eq!(before, Snapshot::take(copy, &paths).expect("snapshot"));
    }
}
