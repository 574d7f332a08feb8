//! The data that a key server sends to a member over their IKE SA: registration responses,
//! rejections and rekeys.
//!
//! The types in this module hold parsed policy and decrypted keys.

use crate::Secret;
use crate::exchange::proposal::IkeProposal;
use crate::keys::tree::WorkingKeyPath;
use crate::wire::private::PrivateUseMode;
use crate::wire::{
    Delete, GroupSecurityAssociation, Identification, Notify, NotifyType, RekeySpi, Spi,
};

/// The policy and keys that a member receives when it registers. The keys are already decrypted and
/// have valid lengths.
pub struct Registration {
    /// The ID of the group that the member asked to join.
    pub group: Identification,
    /// The group policy from the GSA payload. Its structure has been validated (RFC 9838 §4.4).
    pub gsa: GroupSecurityAssociation,
    /// The SPI and keying material of the Rekey SA, if there is one. The material is the encryption
    /// key (GSK_e) followed by the key-wrapping key (GSK_w).
    pub rekey: Option<(RekeySpi, Secret)>,
    /// Keying material of each data SA, by SPI.
    pub data: Vec<(Spi, Secret)>,
    /// This member's keys in the logical key hierarchy (LKH), or none if the group does not use
    /// LKH.
    ///
    /// LKH is a tree of keys with one leaf per member (RFC 9838 §3.3). These keys form the path
    /// from just below the root to this member's leaf. The root is the Rekey SA key.
    pub working_key_path: WorkingKeyPath,
    /// The public key for verifying GSA_REKEY signatures, as a DER SubjectPublicKeyInfo.
    pub auth_key: Option<Vec<u8>>,
    /// Sender-IDs assigned exclusively to this member.
    pub sender_ids: Vec<u32>,
    /// The ID that the key server assigned to this registration. The member identifies itself with
    /// it when acknowledging a rekey. `None` if the key server requests no acknowledgements.
    pub registration_id: Option<u64>,
    /// Whether this group's rekeys use getvpn's protocol extensions. If not, values in the IANA
    /// private-use ranges are not decoded.
    pub private: PrivateUseMode,
    /// The key that authenticates rekey acknowledgements.
    pub acknowledgement_key: Secret,
    /// The key server's authenticated identity.
    pub peer: Identification,
    /// The algorithms of the IKE SA used for the registration.
    pub proposal: IkeProposal,
}

impl std::fmt::Debug for Registration {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Registration")
            .field("group", &self.group)
            .field("gsa", &self.gsa)
            .field("sender_ids", &self.sender_ids)
            .field("registration_id", &self.registration_id)
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}
/// A rekey received over the IKE SA, with new keys or SAs to delete. The keys are already decrypted
/// and have valid lengths.
pub struct InbandRekey {
    /// Message ID of the GSA_INBAND_REKEY request.
    pub message_id: u32,
    /// The new policy, or `None` if the message only deletes SAs.
    pub gsa: Option<GroupSecurityAssociation>,
    /// The SPI and keying material of a new Rekey SA. The material is the encryption key (GSK_e)
    /// followed by the key-wrapping key (GSK_w).
    /// [`Receiver::handle_inband_rekey`](crate::rekey::receiver::Receiver::handle_inband_rekey)
    /// installs the SA.
    pub rekey: Option<(RekeySpi, Secret)>,
    /// Keying material of each new data SA, by SPI.
    pub data: Vec<(Spi, Secret)>,
    /// The SAs to delete.
    pub deletes: SaDeletions,
    /// SPIs of the Rekey SAs to delete.
    pub deleted_rekey_sas: Vec<RekeySpi>,
    /// The message's Notify payloads.
    pub notifies: Vec<Notify>,
}

impl std::fmt::Debug for InbandRekey {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("InbandRekey")
            .field("message_id", &self.message_id)
            .field("gsa", &self.gsa)
            .field("deletes", &self.deletes)
            .finish_non_exhaustive()
    }
}

/// SAs named in Delete payloads (RFC 9838 §2.4.3).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SaDeletions {
    /// SPIs of the data SAs to delete. The member first waits for the group's Deactivation Time
    /// Delay.
    pub data: Vec<Spi>,
    /// Whether all data SAs are to be deleted.
    pub all_data: bool,
    /// Whether this member was excluded from the group. To rejoin, it must register again after a
    /// random delay.
    pub excluded: bool,
}

/// Merges a message's Delete payloads. Returns the combined deletions and, separately, the SPIs of
/// the deleted Rekey SAs. Ignores a Delete payload for the IKE SA itself.
pub(crate) fn merge_delete_payloads(payloads: &[Delete]) -> (SaDeletions, Vec<RekeySpi>) {
    let mut deletes = SaDeletions::default();
    let mut rekey_sas = Vec::new();
    for delete in payloads {
        match delete {
            Delete::IkeSa => {}
            Delete::Everything => {
                deletes.all_data = true;
                deletes.excluded = true;
            }
            Delete::Data { spis, .. } => {
                for spi in spis {
                    if *spi == Spi::ZERO {
                        deletes.all_data = true;
                    } else {
                        deletes.data.push(*spi);
                    }
                }
            }
            Delete::Rekey(spis) => {
                for spi in spis {
                    if *spi == RekeySpi::ZERO {
                        deletes.excluded = true;
                    } else {
                        rekey_sas.push(*spi);
                    }
                }
            }
        }
    }
    (deletes, rekey_sas)
}
/// The reason a registration is rejected. The member receives no further detail (RFC 9838 §4.7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RegistrationRejection {
    /// The group does not exist on this key server.
    InvalidGroupId,
    /// The member's identity is not authorized to join the group.
    AuthorizationFailed,
    /// Registration failed for a reason unrelated to the member. The member should retry later.
    RegistrationFailed,
    /// The member does not support the group's policy, or the group does not accept the IKE SA's
    /// algorithms.
    NoProposalChosen,
}

impl RegistrationRejection {
    /// Returns the error notification type for this rejection.
    pub fn notify_type(self) -> NotifyType {
        match self {
            Self::InvalidGroupId => NotifyType::INVALID_GROUP_ID,
            Self::AuthorizationFailed => NotifyType::AUTHORIZATION_FAILED,
            Self::RegistrationFailed => NotifyType::REGISTRATION_FAILED,
            Self::NoProposalChosen => NotifyType::NO_PROPOSAL_CHOSEN,
        }
    }

    /// Returns the rejection that corresponds to `notify_type`, if any.
    pub fn from_notify_type(notify_type: NotifyType) -> Option<Self> {
        match notify_type {
            NotifyType::INVALID_GROUP_ID => Some(Self::InvalidGroupId),
            NotifyType::AUTHORIZATION_FAILED => Some(Self::AuthorizationFailed),
            NotifyType::REGISTRATION_FAILED => Some(Self::RegistrationFailed),
            NotifyType::NO_PROPOSAL_CHOSEN => Some(Self::NoProposalChosen),
            _ => None,
        }
    }
}
