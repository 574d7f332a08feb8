//! The Rekey SA (key encryption key) of a group, and the rekeys sent over it.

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
    /// GSK_e ‖ GSK_w, optionally followed by the GDOI KEKs. See [`crate::keying_material`].
    pub keying_material: SecretBytes,
    /// Message ID of the next rekey.
    pub next_message_id: u32,
    pub began: LogTime,
    /// Expiry time, by which the Rekey SA must be replaced.
    pub ends: LogTime,
}
