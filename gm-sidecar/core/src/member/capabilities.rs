//! The algorithms that this member advertises to the key server (SAg, RFC 9838 §2.3.3, §4.3).

use gikev2::crypto::SignatureAlgorithm;
use gikev2::wire::{EncryptionId, KeyWrapId, Proposal, ProtocolId, SequenceNumbersId, Transform};

/// Returns the proposals to advertise to third-party key servers (SAg payload). The list includes
/// extra transforms that getvpn key servers never select.
pub(super) fn third_party_proposals() -> Vec<Proposal> {
    let mut proposals = supported_proposals();
    for proposal in &mut proposals {
        proposal.transforms.retain(|it| *it != pair_keys());
        proposal.transforms.push(match proposal.protocol {
            ProtocolId::ESP => Transform::new_sequence_numbers(SequenceNumbersId::SEQUENTIAL_32),
            _ => Transform::new_encryption(EncryptionId::CHACHA20_POLY1305, None),
        });
    }
    proposals
}

/// Returns the ESP and Rekey SA algorithms that this member supports (SAg payload). Both proposals
/// have the same number, because any ESP choice works with any Rekey SA choice.
pub(super) fn supported_proposals() -> Vec<Proposal> {
    let aes_256 = Transform::new_encryption(EncryptionId::AES_GCM_16, Some(256));
    let aes_128 = Transform::new_encryption(EncryptionId::AES_GCM_16, Some(128));
    let chacha = Transform::new_encryption(EncryptionId::CHACHA20_POLY1305, None);
    let esp = vec![
        aes_256.clone(),
        aes_128.clone(),
        chacha,
        pair_keys(),
        Transform::new_sequence_numbers(SequenceNumbersId::UNSPECIFIED_32),
    ];
    let mut rekey = vec![aes_256, aes_128, Transform::new_key_wrap(KeyWrapId::KW_5649_256)];
    rekey.extend(SignatureAlgorithm::ALL.iter().map(|algorithm| {
        Transform::new_rekey_signature_authentication(algorithm.algorithm_identifier())
    }));
    vec![Proposal::new(1, ProtocolId::ESP, esp), Proposal::new(1, ProtocolId::GIKE_UPDATE, rekey)]
}

fn pair_keys() -> Transform {
    Transform::new_encryption(EncryptionId::AES_GCM_16_PAIRS, Some(256))
}
