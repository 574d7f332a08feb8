//! An immutable snapshot of the data plane configuration.
//!
//! The member builds a new [`DataPlane`] after every registration, rekey and SA deletion. The
//! snapshot is replaced atomically, so the packet threads never see a partial update.
//!
//! IV counters, replay windows and per-SA counters must survive updates. The packet path stores
//! them separately, indexed by SPI and key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::esp::{Encapsulation, KeyMaterial, SenderId, Spi};
use crate::ip::Family;
use crate::spd::{Rule, Selector};

/// The policy and SAs that the packet path enforces.
#[derive(Debug, Default, Clone)]
pub struct DataPlane {
    /// Traffic that this member's own configuration exempts from encryption. These selectors
    /// override the rules of every group.
    pub local_bypass: Vec<Selector>,
    /// The groups, in order of precedence. Each [`SecurityAssociation`] holds an index into this
    /// list.
    pub groups: Vec<Group>,
    /// The data SAs of all groups, in any order. Includes SAs that are not active yet.
    pub associations: Vec<Arc<SecurityAssociation>>,
    /// The group index and SA number of the rules that need pair keys, even if those have expired.
    pub pair_associations: Vec<(usize, u16)>,
}

/// Policy of one group.
#[derive(Debug, Clone)]
pub struct Group {
    /// The group ID. Used only for status reports.
    pub group_id: u32,
    /// Whether this member encrypts the group's traffic or only decrypts it.
    pub direction: Direction,
    /// The group's access list; the first matching rule decides.
    pub rules: Vec<Rule>,
    /// An additional access list for inbound packets, set only during a policy change.
    ///
    /// Other members may then send under either the old or the new list, so both are accepted.
    /// `rules` holds one of the two lists, and this field holds the other.
    pub transition_rules: Option<Vec<Rule>>,
    /// The group's shared clock. Required for time-based anti-replay.
    pub pseudotime: Option<Pseudotime>,
}

/// Whether this member both encrypts and decrypts a group's traffic, or only decrypts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Direction {
    #[default]
    Both,
    /// The member decrypts inbound packets but never encrypts.
    ReceiveOnly,
}

/// A reading of the group's shared clock (pseudotime), paired with the local time of the reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pseudotime {
    /// The local time when the group clock was read.
    pub at: Instant,
    /// The value of the group clock, in milliseconds.
    pub milliseconds: u64,
}

impl Pseudotime {
    /// Converts a local time to the group's shared clock, in milliseconds. `now` may be earlier
    /// than `self.at`. The result saturates at 0.
    pub fn milliseconds_at(&self, now: Instant) -> u64 {
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        match now.checked_duration_since(self.at) {
            Some(later) => self.milliseconds.saturating_add(millis(later)),
            None => {
                self.milliseconds.saturating_sub(millis(self.at.saturating_duration_since(now)))
            }
        }
    }
}

/// A data SA. It has one traffic encryption key, one SPI and one address family
/// (RFC 9838 §2.4.1.3).
#[derive(Debug)]
pub struct SecurityAssociation {
    /// The SPI on the wire.
    pub spi: Spi,
    /// Index into [`DataPlane::groups`].
    pub group: usize,
    /// The number by which access list rules select this SA for their traffic. See
    /// [`crate::spd::Action::Protect`].
    pub association: u16,
    /// IP version of the inner packets.
    pub family: Family,
    /// Algorithm, key and salt.
    pub key: KeyMaterial,
    /// The Sender-ID width in bits: 8, 12, 16, 24 or 32. The Sender-ID occupies the high-order bits
    /// of the IV.
    pub sender_id_bits: u8,
    /// This member's Sender-IDs, the IV prefixes that keep senders from reusing each other's IVs.
    /// Each send queue has its own. Empty if the member may not encrypt with this SA.
    pub sender_ids: Vec<SenderId>,
    /// Maximum number of plaintext bytes that this member may encrypt with the SA. `None` means
    /// unlimited.
    pub byte_limit: Option<u64>,
    /// Time at which senders start using the SA.
    pub activate_at: Instant,
    /// Time at which senders stop using the SA.
    pub stop_sending_at: Instant,
    /// Time at which receivers stop accepting the SA.
    pub delete_at: Instant,
    /// Anti-replay settings.
    pub anti_replay: AntiReplaySettings,
    /// Whether packets are sent as ESP-in-UDP or raw ESP.
    pub encapsulation: Encapsulation,
}

/// Anti-replay settings of an SA. Replays can be detected by timestamp, by a per-sender packet
/// counter, or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AntiReplaySettings {
    /// The time-based anti-replay window, in whole milliseconds. This is the maximum difference
    /// between a packet's timestamp and the group's shared clock. If set, every packet carries an
    /// IP Delivery Delay Detection Protocol (IP-D3P) timestamp header.
    pub time_window: Option<Duration>,
    /// Whether to keep a sliding replay window for each sender. Each packet's IV holds a Sender-ID
    /// and an authenticated counter. The window tracks that counter instead of the ESP sequence
    /// number.
    pub sender_window: bool,
}

impl AntiReplaySettings {
    /// No replay protection.
    pub const NONE: Self = Self { time_window: None, sender_window: false };

    /// Returns settings that enable both time-based and counter-based anti-replay.
    pub const fn time_and_counter_based(window: Duration) -> Self {
        Self { time_window: Some(window), sender_window: true }
    }

    /// Counter-based protection: a replay window per sender, without a time window.
    pub const COUNTER_BASED: Self = Self { time_window: None, sender_window: true };
}
