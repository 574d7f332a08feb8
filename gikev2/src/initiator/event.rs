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
    /// The key server accepted the registration, but its policy or keys are invalid for the given
    /// reason.
    ///
    /// The initiator sends GSA_REGISTRATION with NO_PROPOSAL_CHOSEN (RFC 9838 §2.3.2) and emits
    /// [`Event::Left`] when the key server responds. The IKE SA remains established.
    RegistrationUnusable(&'static str),
    /// The key server sent new keys or deletions in a GSA_INBAND_REKEY, which has been
    /// acknowledged. The caller should apply them.
    Rekeyed(Box<InbandRekey>),
    /// The key server sent an in-band rekey that is invalid for the given reason. The caller should
    /// register again.
    RekeyUnusable(&'static str),
    /// Childless IKE_AUTH succeeded.
    Authenticated {
        /// The peer's authenticated identity.
        peer: Identification,
    },
    /// The request to leave the group was confirmed.
    Left,
    /// The registration attempt or IKE SA failed. No further events follow.
    Failed(InitiatorError),
    /// The IKE SA was deleted by either side. A registration that includes a Rekey SA remains valid
    /// (RFC 9838 §2.3.3).
    Deleted,
}
