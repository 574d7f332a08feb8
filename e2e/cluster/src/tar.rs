//! Reproducible tar archives (POSIX.1-1988 `ustar`). Entries are sorted by name, owned by root and
//! have zero timestamps.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context, Result, bail};
use flate2::Compression;
use flate2::write::GzEncoder;
use tar::EntryType;

/// A directory, file or symlink in a tar archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Entry {
    /// A directory with its permission bits.
    Directory(u32),
    /// A file with its permission bits.
    File(u32, Vec<u8>),
    Link(String),
}

/// Archive entries by relative path, without a leading `./`. Parent directories may be omitted.
pub type Tree = BTreeMap<String, Entry>;

/// Serializes `tree` as a tar archive.
pub fn pack(tree: &Tree) -> Result<Vec<u8>> {
    let mut all: Tree = BTreeMap::new();
    for (path, entry) in tree {
        let mut parent = String::new();
        for part in path.split('/') {
            if part.is_empty() || part == ".." || part == "." {
                bail!("`{path}` is not a plain relative path");
            }
            if !parent.is_empty() {
                all.entry(parent.clone()).or_insert(Entry::Directory(0o755));
                parent.push('/');
            }
            parent.push_str(part);
        }
        all.insert(path.clone(), entry.clone());
    }
    let mut archive = tar::Builder::new(Vec::new());
    for (path, entry) in &all {
        let mut header = tar::Header::new_ustar();
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(0);
        let (kind, mode, content): (_, _, &[u8]) = match entry {
            Entry::Directory(mode) => (EntryType::Directory, *mode, &[]),
            Entry::File(mode, content) => (EntryType::Regular, *mode, content),
            Entry::Link(_) => (EntryType::Symlink, 0o777, &[]),
        };
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(content.len().try_into()?);
        if let Entry::Link(target) = entry {
            header.set_link_name(target)?;
        }
        let name = if kind == EntryType::Directory { format!("{path}/") } else { path.clone() };
        let too_long = || format!("`{path}` is too long for an archive");
        header.set_path(name).with_context(too_long)?;
        header.set_cksum();
        archive.append(&header, content)?;
    }
    Ok(archive.into_inner()?)
}

/// Writes `tree` to `directory`.
pub fn unpack(tree: &Tree, directory: &Path) -> Result<()> {
    let packed = pack(tree)?;
    let mut archive = tar::Archive::new(packed.as_slice());
    archive.set_preserve_permissions(true);
    let unpacked = archive.unpack(directory);
    unpacked.with_context(|| format!("cannot write to {}", directory.display()))
}

/// Compresses `content` with `gzip`, omitting the timestamp.
pub fn compress(content: &[u8]) -> Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(content)?;
    Ok(encoder.finish()?)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn archive_is_readable_by_tar_and_independent_of_insertion_order() {
        let long = format!("{}/{}/program", "a".repeat(90), "b".repeat(60));
        let entries = [
            ("usr/bin/tool".to_owned(), Entry::File(0o755, b"tool".to_vec())),
            ("etc/group".to_owned(), Entry::File(0o644, vec![b'x'; 513])),
            ("lib".to_owned(), Entry::Link("usr/lib".to_owned())),
            ("tmp".to_owned(), Entry::Directory(0o1777)),
            (long.clone(), Entry::File(0o755, Vec::new())),
        ];
        let forward = pack(&entries.iter().cloned().collect()).expect("packed");
        let backward = pack(&entries.iter().rev().cloned().collect()).expect("packed");
        assert_eq!(forward, backward);

        let file = std::env::temp_dir().join(format!("getvpn-tar-{}.tar", std::process::id()));
        std::fs::write(&file, &forward).expect("written");
        let list = processes::run(
            Command::new("tar").env("TZ", "UTC").args(["--numeric-owner", "-tvf"]).arg(&file),
        )
        .expect("tar reads it");
        std::fs::remove_file(&file).expect("removed");
        let lines: Vec<&str> = list.lines().collect();
        assert!(
            lines.iter().any(|line| line.starts_with("-rwxr-xr-x 0/0")
                && line.ends_with(" 1970-01-01 00:00 usr/bin/tool")),
            "{list}"
        );
        assert!(
            lines.iter().any(|line| line.contains(" 513 ") && line.ends_with("etc/group")),
            "{list}"
        );
        assert!(
            lines.iter().any(|line| line.starts_with('l') && line.ends_with("lib -> usr/lib")),
            "{list}"
        );
        assert!(
            lines.iter().any(|line| line.starts_with("drwxrwxrwt") && line.ends_with("tmp/")),
            "{list}"
        );
        assert!(lines.iter().any(|line| line.ends_with(&long)), "{list}");
        let usr = lines.iter().position(|line| line.ends_with(" usr/"));
        let tool = lines.iter().position(|line| line.ends_with("usr/bin/tool"));
        assert!(usr.expect("implicit parent directory") < tool.expect("packed"));
    }

    #[test]
    fn rejects_paths_that_escape_the_archive() {
        for path in ["/etc/passwd", "a/../../b", "./a", ""] {
            let tree = Tree::from([(path.to_owned(), Entry::Directory(0o755))]);
            assert!(pack(&tree).is_err(), "{path}");
        }
    }
}
