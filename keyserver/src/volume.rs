//! Measures the free disk space available to the data directory.

use std::fmt;
use std::io;
use std::path::Path;

use nix::sys::statvfs::statvfs;

/// Free space counts as low below the volume size divided by this number.
const PART: u64 = 10;
/// Free space in bytes that never counts as low, whatever the volume size. The state of the largest
/// group needs far less.
const PLENTY: u64 = 1 << 30;

/// Free and total space of a volume, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Bytes available to this process.
    pub free: u64,
    pub size: u64,
}

impl Room {
    /// Measures the volume that contains `directory`, or its nearest existing ancestor if the
    /// directory does not exist yet.
    pub fn of(directory: &Path) -> io::Result<Self> {
        let there = directory.ancestors().find(|path| path.exists());
        let volume = statvfs(there.unwrap_or(Path::new(".")))?;
        let unit = volume.fragment_size();
        Ok(Self {
            free: volume.blocks_available().saturating_mul(unit),
            size: volume.blocks().saturating_mul(unit),
        })
    }

    /// Returns whether free space is below both 10% of the volume and 1 GiB.
    pub fn is_scarce(&self) -> bool {
        self.free < PLENTY && self.free < self.size / PART
    }
}

impl fmt::Display for Room {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mebibytes = |octets: u64| octets as f64 / f64::from(1 << 20);
        let (free, size) = (mebibytes(self.free), mebibytes(self.size));
        write!(formatter, "{free:.1} MiB of {size:.1} MiB are free")?;
        if self.is_scarce() {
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
    fn a_tenth_left_is_little_except_on_a_large_volume() {
        let room = |free, size| Room { free, size };
        assert!(!room(200_000, 2_000_000).is_scarce());
        assert!(room(199_999, 2_000_000).is_scarce());
        assert!(!room(PLENTY, 100 * PLENTY).is_scarce());
        assert!(room(PLENTY - 1, 100 * PLENTY).is_scarce());
        let words = room(1 << 19, 10 << 20).to_string();
        assert_eq!(
            words,
            "0.5 MiB of 10.0 MiB are free; free up space, because the key server exits when the volume is full"
        );
    }

    #[test]
    fn a_directory_that_is_not_there_yet_will_be_on_the_volume_of_the_one_above() {
        let directory = tempfile::tempdir().expect("a directory");
        let later = directory.path().join("state").join("ks-0");
        let (here, there) = (Room::of(directory.path()), Room::of(&later));
        let size = |room: io::Result<Room>| room.expect("statvfs succeeds").size;
        assert_eq!(size(here), size(there));
    }
}
