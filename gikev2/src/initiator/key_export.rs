//! Exports IKE SA keys so that tests can decrypt packet captures with an independent dissector.
//!
//! This module is compiled out of release builds and cannot be enabled by configuration.

use super::Initiator;
use crate::Secret;
use crate::wire::IkeSpi;

/// The SPIs and keys that a packet dissector needs to decrypt an IKE SA's messages.
pub struct DissectorKeys {
    /// SPIi.
    pub initiator_spi: IkeSpi,
    /// SPIr.
    pub responder_spi: IkeSpi,
    /// SK_d, from which GSK_w is derived (RFC 9838 §3.1.1).
    pub derivation: Secret,
    /// SK_ei, with its salt.
    pub initiator_encryption: Secret,
    /// SK_er, with its salt.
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
