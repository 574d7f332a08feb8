//! Debug-only export of IKE SA keys. Tests use the keys to decrypt captures in a third-party packet
//! analyzer.
//!
//! This module is never compiled into release builds.

use super::Initiator;
use crate::Secret;
use crate::wire::IkeSpi;

/// The SPIs and keys that a packet dissector needs to decrypt an IKE SA's messages.
pub struct ExportedIkeSaKeys {
    /// SPIi.
    pub initiator_spi: IkeSpi,
    /// SPIr.
    pub responder_spi: IkeSpi,
    /// SK_d, the secret used to derive further keys such as the wrapping key GSK_w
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
    pub fn export_ike_sa_keys(&self) -> Option<ExportedIkeSaKeys> {
        let schedule = &self.state.ike_sa_with_keys()?.schedule;
        let [derivation, initiator_encryption, responder_encryption] = schedule.export_keys();
        Some(ExportedIkeSaKeys {
            initiator_spi: self.initiator_spi,
            responder_spi: self.responder_spi,
            derivation,
            initiator_encryption,
            responder_encryption,
        })
    }
}
