//! Immutable snapshot of the packet path's configuration, replaced atomically.
//!
//! The member's state machine builds a [`DataPlane`] after every registration, rekey and deletion,
//! so the packet threads never see a partial update. The packet path itself keeps the state that
//! must survive an update (IV counters, replay windows, per-SA counters), indexed by SPI and key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::esp::{Encapsulation, KeyMaterial, SenderId, Spi};
use crate::ip::Family;
use crate::spd::{Rule, Selector};

/// The policy and SAs that the packet path enforces.
#[derive(Debug, Default, Clone)]
pub struct DataPlane {
    /// Locally configured bypass selectors. They take precedence over the rules of every group.
    pub local_bypass: Vec<Selector>,
    /// The groups, in order of precedence; a [`SecurityAssociation`] names its group by index.
    pub groups: Vec<Group>,
    /// The Data-Security SAs, current and staged, of all groups, in any order.
    pub associations: Vec<Arc<SecurityAssociation>>,
}

/// Policy of one group.
#[derive(Debug, Clone)]
pub struct Group {
    /// The group ID. Used only for status reports.
    pub group_id: u32,
    /// Whether this member may send.
    pub direction: Direction,
    /// The group's access list; the first matching rule decides.
    pub rules: Vec<Rule>,
    /// During an access list transition, the old or new list that peers may have used instead of
    /// `rules` to select a packet's SA.
    pub transition_rules: Option<Vec<Rule>>,
    /// The group's pseudotime; required by SAs with a time window.
    pub pseudotime: Option<Pseudotime>,
}

/// The directions in which this member uses a group's SAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Direction {
    #[default]
    Both,
    /// The member decrypts inbound packets but never encrypts.
    ReceiveOnly,
}

/// A group's pseudotime, in milliseconds, as known at one instant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pseudotime {
    /// The local instant at which the pseudotime was `milliseconds`.
    pub at: Instant,
    /// The pseudotime at the instant `at`.
    pub milliseconds: u64,
}

impl Pseudotime {
    /// Returns the pseudotime at `now` in milliseconds. If `now` is before `at`, extrapolates
    /// backwards and saturates at 0.
    pub fn milliseconds_at(&self, now: Instant) -> u64 {
        let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        match now.checked_duration_since(self.at) {
            Some(later) => self.milliseconds.saturating_add(millis(later)),
            None => self
                .milliseconds
                .saturating_sub(millis(self.at.saturating_duration_since(now))),
        }
    }
}

/// One Data-Security SA: one TEK, one SPI, one address family (RFC 9838 §2.4.1.3).
#[derive(Debug)]
pub struct SecurityAssociation {
    /// The SPI on the wire.
    pub spi: Spi,
    /// Index into [`DataPlane::groups`].
    pub group: usize,
    /// The number by which rules refer to this SA ([`crate::spd::Action::Protect`]).
    pub association: u16,
    /// IP version of the inner packets.
    pub family: Family,
    /// Algorithm, key and salt.
    pub key: KeyMaterial,
    /// Bits of the Sender-ID at the top of the IV: 8, 12, 16, 24 or 32.
    pub sender_id_bits: u8,
    /// This member's Sender-IDs, one per send queue. Empty if the member may not send with this SA.
    pub sender_ids: Vec<SenderId>,
    /// Maximum number of inner bytes that this member may send with the SA. `None` means unlimited.
    pub byte_limit: Option<u64>,
    /// Time at which senders start using the SA.
    pub activate_at: Instant,
    /// Time at which senders stop using the SA.
    pub stop_sending_at: Instant,
    /// Time at which receivers stop accepting the SA.
    pub delete_at: Instant,
    /// Anti-replay settings.
    pub anti_replay: AntiReplay,
    /// Whether packets are sent as ESP-in-UDP or raw ESP.
    pub encapsulation: Encapsulation,
}

/// Anti-replay settings of an SA. The time window and the per-sender window can be combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct AntiReplay {
    /// Maximum accepted difference between a packet's pseudotime and the local pseudotime, in whole
    /// milliseconds. If set, every packet of the SA carries an IP-D3P header.
    pub time_window: Option<Duration>,
    /// Whether to keep a sliding replay window per Sender-ID, based on the authenticated IV
    /// counter.
    pub sender_window: bool,
}

impl AntiReplay {
    /// No replay protection.
    pub const NONE: Self = Self {
        time_window: None,
        sender_window: false,
    };

    /// Returns settings that enable both the pseudotime window and the per-sender replay window.
    pub const fn with_time_window(window: Duration) -> Self {
        Self {
            time_window: Some(window),
            sender_window: true,
        }
    }

    /// Counter-based protection: a replay window per sender, without a time window.
    pub const COUNTER: Self = Self {
        time_window: None,
        sender_window: true,
    };
}
