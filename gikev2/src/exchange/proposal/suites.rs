//! The IKE SA algorithm suites that a policy can specify, and their string form.

use std::fmt;
use std::str::FromStr;

use crate::crypto::prf::Prf;
use crate::wire::KeyExchangeMethod;

/// The key exchange method, or hybrid of methods, for an IKE SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum KeyExchangeChoice {
    /// X25519 in IKE_SA_INIT and ML-KEM-768 in IKE_INTERMEDIATE (RFC 9370). Secure as long as
    /// either algorithm is unbroken.
    X25519MlKem768,
    /// X25519 with no additional key exchange.
    X25519,
    /// NIST P-256 with no additional key exchange.
    P256,
    /// NIST P-384 with no additional key exchange.
    P384,
}

impl KeyExchangeChoice {
    /// All key exchange choices, in order of preference.
    pub const PREFERENCE_ORDER: [Self; 4] =
        [Self::X25519MlKem768, Self::X25519, Self::P256, Self::P384];

    /// Returns the key exchange method used in IKE_SA_INIT (transform type 4).
    pub fn initial_key_exchange(self) -> KeyExchangeMethod {
        match self {
            Self::X25519MlKem768 | Self::X25519 => KeyExchangeMethod::CURVE25519,
            Self::P256 => KeyExchangeMethod::ECP_256,
            Self::P384 => KeyExchangeMethod::ECP_384,
        }
    }

    /// Returns the additional key exchange method (transform type 6), if any. This key exchange
    /// runs in IKE_INTERMEDIATE.
    pub fn additional_key_exchange(self) -> Option<KeyExchangeMethod> {
        match self {
            Self::X25519MlKem768 => Some(KeyExchangeMethod::ML_KEM_768),
            Self::X25519 | Self::P256 | Self::P384 => None,
        }
    }
}

/// An IKE SA proposal for registration. It consists of AES-256-GCM, a PRF and a key exchange.
///
/// The string form lists all three, as in `AES256GCM-SHA384-X25519MLKEM768`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct IkeProposal {
    /// The PRF that derives the IKE SA's keys.
    pub prf: Prf,
    /// The key exchange that establishes the shared secret.
    pub key_exchange: KeyExchangeChoice,
}

impl IkeProposal {
    /// The default proposals of members and key servers, in order of preference.
    pub const DEFAULT: [Self; 3] = [
        Self::from_key_exchange(KeyExchangeChoice::X25519MlKem768),
        Self::from_key_exchange(KeyExchangeChoice::X25519),
        Self::from_key_exchange(KeyExchangeChoice::P384),
    ];

    /// Creates a proposal with the given key exchange and the default PRF, HMAC-SHA-384.
    pub const fn from_key_exchange(key_exchange: KeyExchangeChoice) -> Self {
        Self { prf: Prf::HmacSha384, key_exchange }
    }

    /// Returns all supported proposals.
    pub fn all() -> impl Iterator<Item = Self> {
        KeyExchangeChoice::PREFERENCE_ORDER.into_iter().flat_map(|key_exchange| {
            [Prf::HmacSha256, Prf::HmacSha384, Prf::HmacSha512]
                .map(|prf| Self { prf, key_exchange })
        })
    }
}

impl fmt::Display for IkeProposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prf = match self.prf {
            Prf::HmacSha256 => "SHA256",
            Prf::HmacSha384 => "SHA384",
            Prf::HmacSha512 => "SHA512",
        };
        let key_exchange = match self.key_exchange {
            KeyExchangeChoice::X25519MlKem768 => "X25519MLKEM768",
            KeyExchangeChoice::X25519 => "X25519",
            KeyExchangeChoice::P256 => "ECP256",
            KeyExchangeChoice::P384 => "ECP384",
        };
        write!(formatter, "AES256GCM-{prf}-{key_exchange}")
    }
}

/// The error returned when a string is not a valid [`IkeProposal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid IKE proposal: expected \
     AES256GCM-<SHA256|SHA384|SHA512>-<X25519MLKEM768|X25519|ECP256|ECP384>"
)]
pub struct ParseProposalError;

impl FromStr for IkeProposal {
    type Err = ParseProposalError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::all().find(|proposal| proposal.to_string() == text).ok_or(ParseProposalError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proposal_strings_round_trip() {
        let texts: Vec<String> = IkeProposal::all().map(|it| it.to_string()).collect();
        assert_eq!(texts.len(), 12);
        assert_eq!(texts[1], "AES256GCM-SHA384-X25519MLKEM768");
        for (proposal, text) in IkeProposal::all().zip(&texts) {
            assert_eq!(text.parse(), Ok(proposal));
        }
        for wrong in ["", "AES256GCM-SHA384", "AES128GCM-SHA384-X25519"] {
            assert_eq!(wrong.parse::<IkeProposal>(), Err(ParseProposalError));
        }
    }
}
