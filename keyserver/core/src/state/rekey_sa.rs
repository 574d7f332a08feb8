//! The Rekey SA of a group, which holds the key encryption key (KEK).

use serde::{Deserialize, Serialize};

use super::spi::RekeySaSpi;
use crate::log_time::LogTime;
use crate::secret::SecretBytes;

/// Message ID that triggers replacement of the Rekey SA, regardless of the SA's age. This prevents
/// Message ID wraparound.
pub const MESSAGE_ID_REKEY_THRESHOLD: u32 = 1 << 31;

/// The Rekey SA of a group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RekeySa {
    pub spi: RekeySaSpi,
    /// The concatenated encryption key (GSK_e) and key wrap key (GSK_w), optionally followed by the
    /// GDOI KEKs. See [`crate::keying_material`].
    pub keying_material: SecretBytes,
    /// Message ID of the next rekey.
    pub next_message_id: u32,
    pub began: LogTime,
    /// The time at which the Rekey SA expires. It must be replaced before then.
    pub ends: LogTime,
}
