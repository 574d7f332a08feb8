//! Measures the free disk space available to the data directory.

use std::fmt;
use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;

/// Disk space is low if less than 1/N of the volume is free, where N is this value.
const LOW_SPACE_DIVISOR: u64 = 10;
/// Free space in bytes that always counts as sufficient, regardless of the volume's size. Even the
/// largest group needs far less.
const SUFFICIENT_FREE_DISK_BYTES: u64 = 1 << 30;

/// Free and total space of a volume, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes available to this process.
    pub free: u64,
    pub size: u64,
}

impl DiskSpace {
    /// Measures the disk space of the volume that contains `directory`. If the directory does not
    /// exist yet, its nearest existing ancestor is used.
    pub fn for_directory(directory: &Path) -> io::Result<Self> {
        let existing = directory.ancestors().find(|path| path.exists());
        let volume = statvfs(existing.unwrap_or(Path::new(".")))?;
        let unit = volume.fragment_size();
        Ok(Self {
            free: volume.blocks_available().saturating_mul(unit),
            size: volume.blocks().saturating_mul(unit),
        })
    }

    /// Returns whether free space is below both 10% of the volume and 1 GiB.
    pub fn is_nearly_full(&self) -> bool {
        self.free < SUFFICIENT_FREE_DISK_BYTES && self.free < self.size / LOW_SPACE_DIVISOR
    }
}

impl fmt::Display for DiskSpace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let free = mebibytes(self.free);
        let size = mebibytes(self.size);
        write!(formatter, "{free:.1} MiB of {size:.1} MiB are free")?;
        if self.is_nearly_full() {
            write!(
                formatter,
                "; free up space, because the key server exits when the volume is full"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn less_than_a_tenth_free_is_low_except_on_large_volumes() {
        let space = |free, size| DiskSpace { free, size };
        assert!(!space(200_000, 2_000_000).is_nearly_full());
        assert!(space(199_999, 2_000_000).is_nearly_full());
        assert!(
            !space(SUFFICIENT_FREE_DISK_BYTES, 100 * SUFFICIENT_FREE_DISK_BYTES).is_nearly_full()
        );
        assert!(
            space(SUFFICIENT_FREE_DISK_BYTES - 1, 100 * SUFFICIENT_FREE_DISK_BYTES)
                .is_nearly_full()
        );
        let message = space(1 << 19, 10 << 20).to_string();
        assert_eq!(
            message,
            "0.5 MiB of 10.0 MiB are free; free up space, because the key server exits when the volume is full"
        );
    }

    #[test]
    fn missing_directory_uses_volume_of_nearest_ancestor() {
        let directory = tempfile::tempdir().expect("a directory");
        let later = directory.path().join("state").join("ks-0");
        let here = DiskSpace::for_directory(directory.path());
        let there = DiskSpace::for_directory(&later);
        let size = |space: io::Result<DiskSpace>| space.expect("statvfs succeeds").size;
        assert_eq!(size(here), size(there));
    }
}
