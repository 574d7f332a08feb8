//! Labels of a key server's figures.

use prometheus_client::encoding::EncodeLabelSet;

/// Label of a figure that exists once per group.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct GroupLabel {
    pub group: String,
}

/// What a group is called and numbered.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct GroupInfoLabel {
    pub group: String,
    /// Its number, by which members know it.
    pub group_id: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ResultLabel {
    pub result: &'static str,
}

/// How a rekey ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RekeyResult {
    /// All who can acknowledged it.
    Acknowledged,
    /// Somebody who can did not.
    SilentMembers,
    /// It could not be made.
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

/// How a registration ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegistrationResult {
    /// The member has keys.
    Granted,
    /// It has keys, though nothing could be committed.
    WithoutQuorum,
    Refused,
}

impl RegistrationResult {
    gikev2::labels! {
        label {
            Self::Granted => "granted",
            Self::WithoutQuorum => "without_quorum",
            Self::Refused => "refused",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabel {
    pub reason: &'static str,
}

/// Label of a count of key servers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct StateLabel {
    /// `reachable` or `unreachable`.
    pub state: &'static str,
}

/// Label of what is exchanged with another key server.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PeerLabel {
    /// Name of the other key server.
    pub peer: String,
    /// `sent` or `received`.
    pub direction: &'static str,
}

/// Label of a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct UseLabel {
    /// What the certificate is for.
    pub r#use: &'static str,
}
