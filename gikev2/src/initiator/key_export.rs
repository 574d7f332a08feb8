//! Export of IKE SA keys, so that tests can decrypt packet captures with a third-party packet
//! analyzer.
//!
//! Release builds do not contain this module, and no setting can enable it.

use super::Initiator;
use crate::Secret;
use crate::wire::IkeSpi;

/// The SPIs and keys that a packet dissector needs to decrypt an IKE SA's messages.
pub struct DissectorKeys {
    /// SPIi.
    pub initiator_spi: IkeSpi,
    /// SPIr.
    pub responder_spi: IkeSpi,
    /// The key derivation key SK_d. The key-wrapping key GSK_w is derived from it
    /// (RFC 9838 §3.1.1).
    pub derivation: Secret,
    /// The initiator's encryption key (SK_ei), including the salt.
    pub initiator_encryption: Secret,
    /// The responder's encryption key (SK_er), including the salt.
    pub responder_encryption: Secret,
}

impl Initiator {
    /// Returns the current keys, or `None` before IKE_SA_INIT completes or after the SA is closed.
    /// Debug builds only.
    pub fn dissector_keys(&self) -> Option<DissectorKeys> {
        let schedule = &self.state.keyed_sa()?.schedule;
        let [derivation, initiator_encryption, responder_encryption] = schedule.export_keys();
        Some(DissectorKeys {
            initiator_spi: self.initiator_spi,
            responder_spi: self.responder_spi,
            derivation,
            initiator_encryption,
            responder_encryption,
        })
    }
}
