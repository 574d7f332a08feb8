//! Events emitted by the initiator.

use super::error::InitiatorError;
use crate::exchange::delivery::{InbandRekey, Registration, RegistrationRejection};
use crate::wire::Identification;

/// An event that the initiator reports to its caller.
#[derive(Debug)]
pub enum Event {
    /// Registration succeeded. The caller should install the policy and keys.
    Registered(Box<Registration>),
    /// The authenticated key server rejected the registration. The IKE SA remains established.
    Rejected(RegistrationRejection),
    /// The key server accepted the registration but sent an invalid policy or invalid keys. The
    /// string describes the problem.
    ///
    /// The initiator then leaves the group: it sends a GSA_REGISTRATION request with
    /// NO_PROPOSAL_CHOSEN (RFC 9838 §2.3.2). The response triggers [`Event::Left`]. The IKE SA
    /// remains established.
    RegistrationUnusable(&'static str),
    /// A GSA_INBAND_REKEY was received and acknowledged. The caller should apply the new keys and
    /// SA deletions.
    Rekeyed(Box<InbandRekey>),
    /// The key server sent an invalid in-band rekey. The string describes the problem. The caller
    /// should register again.
    RekeyUnusable(&'static str),
    /// Both peers authenticated with IKE_AUTH, without creating a Child SA or joining a group.
    Authenticated {
        /// The peer's authenticated identity.
        peer: Identification,
    },
    /// The key server confirmed that this member has left the group.
    Left,
    /// The registration attempt or IKE SA failed. No further events follow.
    Failed(InitiatorError),
    /// The IKE SA was deleted, either locally or by the key server. The member stays registered if
    /// it can still receive rekeys over a Rekey SA (RFC 9838 §2.3.3).
    Deleted,
}
