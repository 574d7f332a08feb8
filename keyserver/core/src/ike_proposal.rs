//! Converts the IKE proposals of a group policy to `gikev2` types.

use crds_base::policy::{self, IkeEncryption, IkeKeyExchange, IkePrf};
use gikev2::crypto::prf::Prf;
use gikev2::exchange::proposal::{IkeProposal, KeyExchangeChoice};

/// Converts an IKE proposal from a group policy to the `gikev2` type.
pub(crate) fn convert_ike_proposal(proposal: policy::IkeProposal) -> IkeProposal {
    let policy::IkeProposal { encryption: IkeEncryption::Aes256Gcm, prf, key_exchange } = proposal;
    IkeProposal {
        prf: match prf {
            IkePrf::Sha256 => Prf::HmacSha256,
            IkePrf::Sha384 => Prf::HmacSha384,
            IkePrf::Sha512 => Prf::HmacSha512,
        },
        key_exchange: match key_exchange {
            IkeKeyExchange::X25519MlKem768 => KeyExchangeChoice::X25519MlKem768,
            IkeKeyExchange::X25519 => KeyExchangeChoice::X25519,
            IkeKeyExchange::Ecp256 => KeyExchangeChoice::P256,
            IkeKeyExchange::Ecp384 => KeyExchangeChoice::P384,
        },
    }
}

#[cfg(test)]
mod tests {
    use crds_base::policy::RegistrationPolicy;

    use super::*;

    #[test]
    fn policy_and_protocol_proposals_display_identically() {
        let prfs = [IkePrf::Sha256, IkePrf::Sha384, IkePrf::Sha512];
        let key_exchanges = [
            IkeKeyExchange::X25519MlKem768,
            IkeKeyExchange::X25519,
            IkeKeyExchange::Ecp256,
            IkeKeyExchange::Ecp384,
        ];
        let all = key_exchanges.iter().flat_map(|key_exchange| {
            prfs.iter().map(|prf| policy::IkeProposal {
                encryption: IkeEncryption::Aes256Gcm,
                prf: *prf,
                key_exchange: *key_exchange,
            })
        });
        let texts: Vec<(String, String)> =
            all.map(|it| (it.to_string(), convert_ike_proposal(it).to_string())).collect();
        assert_eq!(texts.len(), IkeProposal::all().count());
        assert!(texts.iter().all(|(policy, protocol)| policy == protocol));
        let defaults = RegistrationPolicy::default().proposals;
        let defaults: Vec<IkeProposal> = defaults.into_iter().map(convert_ike_proposal).collect();
        assert_eq!(
            defaults,
            IkeProposal::DEFAULT,
            "policy defaults should match the members' default proposals"
        );
    }
}
