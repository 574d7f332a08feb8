//! Monitors free space in the data directory and warns when it runs low.

use std::path::PathBuf;

use crds::admin::status::VolumeStatus;
use runtime::tell;

use crate::messages;
use crate::metrics::{Metrics, figure};
use crate::volume::Room;

/// Free space monitor for the volume that holds the data directory.
pub(super) struct Volume {
    directory: PathBuf,
    /// Whether the low disk space warning has been logged.
    told: bool,
}

impl Volume {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            told: false,
        }
    }

    /// Updates the disk space metrics, and logs a warning once when free space becomes low.
    pub(super) fn look(&mut self, metrics: &Metrics) {
        let Ok(room) = Room::of(&self.directory) else {
            return;
        };
        metrics.volume_free.set(figure(room.free));
        metrics.volume_size.set(figure(room.size));
        let told = std::mem::replace(&mut self.told, room.is_scarce());
        if self.told && !told {
            tell!(&messages::VOLUME_NEARLY_FULL, %room);
        }
    }

    pub(super) fn status(&self) -> Option<VolumeStatus> {
        let room = Room::of(&self.directory).ok()?;
        Some(VolumeStatus {
            free_octets: room.free,
            size_octets: room.size,
            nearly_full: room.is_scarce(),
        })
    }
}
