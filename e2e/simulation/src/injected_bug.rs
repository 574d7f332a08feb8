//! Realistic bugs that can be injected to verify that the simulation detects them.

use super::audit::Invariant;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "verbatim")]
pub enum InjectedBug {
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
    /// Key servers that have lost their data admit members before the evictions are restored.
    AdmitsBeforeEvictions,
    /// A member drops packets although it holds their key.
    LosingMember,
    /// Two different rekeys have the same Message ID.
    RepeatedMessageId,
    /// A member stops decrypting while there is no primary.
    NeedsPrimary,
    /// A member forgets its replay windows.
    NoReplayCheck,
    /// A key server confirms an eviction before it is committed.
    EarlyResponse,
    /// A key server stops applying the log.
    LaggingServer,
    /// A member needs slightly longer than allowed to recover.
    SlowRecovery,
}

impl InjectedBug {
    /// Returns the invariants that are expected to detect this bug.
    pub fn detected_by(self) -> &'static [Invariant] {
        match self {
            Self::RestoredMember => &[Invariant::NonceOnce],
            Self::SharedSenderId => &[Invariant::SenderIdOnce],
            Self::WireBeforeCommit | Self::TwoPrimaries => &[Invariant::CommitBeforeWire],
            Self::RolledBackDisk => &[Invariant::SenderIdOnce, Invariant::MessageIdOnce],
            Self::OpenMember | Self::WideDeny => &[Invariant::NoPlaintext],
            Self::StoppedClock => &[Invariant::KeyInItsTime],
            Self::NeedsPrimary => &[Invariant::DeliveryDuringFaults],
            Self::NoReplayCheck => &[Invariant::AcceptedOnce],
            Self::EarlyResponse => &[Invariant::TruthfulResponse],
            Self::DeafMember | Self::LaggingServer | Self::SlowRecovery => &[Invariant::Converges],
            Self::EvictedKeepsKeys | Self::AdmitsBeforeEvictions => {
                &[Invariant::EvictedHoldsNothingNew]
            }
            Self::LosingMember => &[Invariant::NothingLost, Invariant::Converges],
            Self::RepeatedMessageId => &[Invariant::MessageIdOnce],
        }
    }
}
