//! Layout of a Rekey SA's keying material.
//!
//! The G-IKEv2 keys come first. If GDOI is enabled, the current and previous GDOI KEKs follow. The
//! previous KEK is needed because members acknowledge a KEK change with the old key.
//!
//! Each GDOI KEK is generated independently. An excluded member therefore cannot derive it from the
//! G-IKEv2 keys.

use crds_base::policy::GroupPolicy;
use gikev2::crypto::aead::AeadAlgorithm;
use gikev2::keys::group::RekeySaKeys;
use gikev2::{Entropy, Secret};

use crate::error::PlanError;
use crate::secret::SecretBytes;
use crate::state::rekey_sa::RekeySa;

/// Length in bytes of a Rekey SA's keying material: GSK_e for AES-GCM-256 with its salt, and GSK_w
/// for KW_5649_256.
pub const REKEY_KEYING_MATERIAL_LEN: usize = 36 + 32;
/// Length in bytes of a GDOI KEK: the IV and key for AES-256-CBC.
const GDOI_KEK_LEN: usize = 16 + 32;

/// Generates the keying material for a new Rekey SA. If GDOI is enabled, the material also holds a
/// new GDOI KEK, followed by the KEK of the `previous` SA.
pub fn generate_for_rekey_sa(
    policy: &GroupPolicy,
    previous: Option<&RekeySa>,
    entropy: &mut dyn Entropy,
) -> SecretBytes {
    if policy.registration.gdoi.is_none() {
        return SecretBytes::random(REKEY_KEYING_MATERIAL_LEN, entropy);
    }
    let generated = SecretBytes::random(REKEY_KEYING_MATERIAL_LEN + GDOI_KEK_LEN, entropy);
    let previous = previous.and_then(|sa| extract_gdoi_keks(&sa.keying_material).next());
    SecretBytes::new([generated.as_bytes(), previous.unwrap_or_default()].concat())
}

pub fn extract_gikev2_keys(material: &SecretBytes) -> Secret {
    let bytes = material.as_bytes();
    Secret::from_slice(bytes.get(..REKEY_KEYING_MATERIAL_LEN).unwrap_or(bytes))
}

/// Returns the current GDOI KEK and then the previous KEK, each as IV ‖ key.
pub fn extract_gdoi_keks(material: &SecretBytes) -> impl Iterator<Item = &[u8]> {
    let bytes = material.as_bytes().get(REKEY_KEYING_MATERIAL_LEN..);
    bytes.unwrap_or_default().chunks_exact(GDOI_KEK_LEN)
}

/// Returns the keys that encrypt the messages of a Rekey SA. Fails with [`PlanError::RekeySa`] if
/// the keying material has the wrong length.
pub fn extract_rekey_sa_keys(material: &SecretBytes) -> Result<RekeySaKeys, PlanError> {
    RekeySaKeys::new(AeadAlgorithm::AesGcm256, &extract_gikev2_keys(material))
        .map_err(|_| PlanError::RekeySa)
}
