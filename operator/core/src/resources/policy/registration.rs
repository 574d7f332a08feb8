//! Derives both the key server and the member settings from a group's `spec.registration`. Both
//! sides therefore get the same IKE proposals.

use crds::policy::{
    GdoiPolicy, IkeEncryption, IkeKeyExchange, IkePrf, IkeProposal, RegistrationPolicy,
};
use crds::v1alpha1::{
    GdoiAcknowledgements, GdoiMode, KeyExchange, Proposal, PseudorandomFunction, Registration,
    RegistrationEncryption,
};

use super::{BuildError, convert_int_field};

/// Builds the key servers' registration policy.
pub(crate) fn build_registration_policy(
    registration: &Registration,
) -> Result<RegistrationPolicy, BuildError> {
    let gdoi = &registration.gdoi;
    Ok(RegistrationPolicy {
        without_quorum: registration.without_quorum,
        proposals: match gdoi.mode {
            GdoiMode::Disabled | GdoiMode::Allowed => {
                registration.proposals.iter().map(to_ike_proposal).collect()
            }
            GdoiMode::Only => Vec::new(),
        },
        request_limit: convert_int_field("registration.requestLimit", registration.request_limit)?,
        resource_threshold_percent: convert_int_field(
            "registration.resourceThresholdPercent",
            registration.resource_threshold_percent,
        )?,
        gdoi: (gdoi.mode != GdoiMode::Disabled).then(|| GdoiPolicy {
            signature_hash: gdoi.signature_hash,
            signature_encoding: gdoi.signature_encoding,
            acknowledgements: gdoi.acknowledgements == GdoiAcknowledgements::Required,
        }),
    })
}

/// Returns the IKE proposals for `groups[].proposals` in a member's configuration.
pub fn format_ike_proposals(registration: &Registration) -> Vec<String> {
    let all = registration.proposals.iter();
    all.map(|it| to_ike_proposal(it).to_string()).collect()
}

fn to_ike_proposal(proposal: &Proposal) -> IkeProposal {
    IkeProposal {
        encryption: match proposal.encryption {
            RegistrationEncryption::Aes256Gcm => IkeEncryption::Aes256Gcm,
        },
        prf: match proposal.prf {
            PseudorandomFunction::Sha256 => IkePrf::Sha256,
            PseudorandomFunction::Sha384 => IkePrf::Sha384,
            PseudorandomFunction::Sha512 => IkePrf::Sha512,
        },
        key_exchange: match proposal.dh_group {
            KeyExchange::X25519MlKem768 => IkeKeyExchange::X25519MlKem768,
            KeyExchange::X25519 => IkeKeyExchange::X25519,
            KeyExchange::Ecp256 => IkeKeyExchange::Ecp256,
            KeyExchange::Ecp384 => IkeKeyExchange::Ecp384,
        },
    }
}
