//! Realistic bugs that can be injected to verify that the simulation detects them.

use super::audit::Rule;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum Plant {
    /// A member resumes from a VM or container snapshot and reuses its packet counters.
    RestoredMember,
    /// Two members are given the same Sender-ID.
    SharedSenderId,
    /// A key server sends a rekey before it is committed.
    WireBeforeCommit,
    /// A deposed key server keeps acting as primary with its own log (split brain).
    TwoPrimaries,
    /// All key servers restart from old disks and keep using the stored keys.
    RolledBackDisk,
    /// Members fail open, sending unencrypted traffic before they have keys.
    OpenMember,
    /// The key servers distribute a broader deny rule than the administrator configured.
    WideDeny,
    /// The clock of a member's packet path stops.
    StoppedClock,
    /// A member stops receiving control plane messages and does not detect this.
    DeafMember,
    /// An evicted member receives keys created after its eviction.
    EvictedKeepsKeys,
    /// A member drops packets although it holds their key.
    LosingMember,
    /// Two different rekeys have the same Message ID.
    RepeatedMessageId,
}

impl Plant {
    /// Returns the invariants that are expected to detect this bug.
    pub fn found_by(self) -> &'static [Rule] {
        match self {
            Self::RestoredMember => &[Rule::NonceOnce],
            Self::SharedSenderId => &[Rule::SenderIdOnce],
            Self::WireBeforeCommit | Self::TwoPrimaries => &[Rule::CommitBeforeWire],
            Self::RolledBackDisk => &[Rule::SenderIdOnce, Rule::MessageIdOnce],
            Self::OpenMember | Self::WideDeny => &[Rule::NothingInClear],
            Self::StoppedClock => &[Rule::KeyInItsTime],
            Self::DeafMember => &[Rule::Converges],
            Self::EvictedKeepsKeys => &[Rule::EvictedHoldsNothingNew],
            Self::LosingMember => &[Rule::NothingLost, Rule::Converges],
            Self::RepeatedMessageId => &[Rule::MessageIdOnce],
        }
    }
}
