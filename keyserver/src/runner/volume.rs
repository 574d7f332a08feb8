//! Monitors free space in the data directory and warns when it runs low.

use std::path::PathBuf;

use crds::admin::status::VolumeStatus;
use runtime::log_event;

use crate::messages;
use crate::metrics::{Metrics, saturating_cast_to_i64};
use crate::volume::DiskSpace;

/// Free space monitor for the volume that holds the data directory.
pub(super) struct VolumeMonitor {
    directory: PathBuf,
    /// Whether the low disk space warning has been logged.
    warned: bool,
}

impl VolumeMonitor {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self { directory, warned: false }
    }

    /// Updates the disk space metrics. Logs one warning each time the free space becomes low.
    pub(super) fn check_free_space(&mut self, metrics: &Metrics) {
        let Ok(room) = DiskSpace::for_directory(&self.directory) else {
            return;
        };
        metrics.volume_free.set(saturating_cast_to_i64(room.free));
        metrics.volume_size.set(saturating_cast_to_i64(room.size));
        let already_warned = std::mem::replace(&mut self.warned, room.is_nearly_full());
        if self.warned && !already_warned {
            log_event!(&messages::VOLUME_NEARLY_FULL, %room);
        }
    }

    pub(super) fn status(&self) -> Option<VolumeStatus> {
        let space = DiskSpace::for_directory(&self.directory).ok()?;
        Some(VolumeStatus {
            free_octets: space.free,
            size_octets: space.size,
            nearly_full: space.is_nearly_full(),
        })
    }
}
