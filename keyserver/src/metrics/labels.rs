//! Label sets of the key server's metrics.

use prometheus_client::encoding::EncodeLabelSet;

/// Label of a per-group metric.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct GroupLabel {
    pub group: String,
}

/// Labels that map a group's name to its group ID.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct GroupInfoLabel {
    pub group: String,
    /// Numeric group ID that members use to register.
    pub group_id: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ResultLabel {
    pub result: &'static str,
}

/// The outcome of a rekey.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RekeyResult {
    /// All expected acknowledgements of the rekey arrived.
    Acknowledged,
    /// At least one expected acknowledgement of the rekey did not arrive.
    SilentMembers,
    /// The rekey could not be created.
    Failed,
}

impl RekeyResult {
    gikev2::labels! {
        label {
            Self::Acknowledged => "acknowledged",
            Self::SilentMembers => "silent_members",
            Self::Failed => "failed",
        }
    }
}

/// The outcome of a registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegistrationResult {
    /// The member received the group keys.
    Granted,
    /// The member received the group keys, but the registration was not committed because there was
    /// no quorum.
    WithoutQuorum,
    Rejected,
}

impl RegistrationResult {
    gikev2::labels! {
        label {
            Self::Granted => "granted",
            Self::WithoutQuorum => "without_quorum",
            Self::Rejected => "refused",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabel {
    pub reason: &'static str,
}

/// Metric label that says whether Raft voters are reachable.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReachabilityLabel {
    /// `reachable` or `unreachable`.
    pub state: &'static str,
}

/// Labels of the per-peer message and byte counters.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerLabel {
    /// Name of the other key server.
    pub peer: String,
    /// `sent` or `received`.
    pub direction: &'static str,
}

/// Label of the certificate expiry and renewal metrics.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CertificateLabel {
    /// Purpose of the certificate: `cooperative`, `admin` or `ike`.
    pub r#use: &'static str,
}
