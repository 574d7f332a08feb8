//! Phase 1 proposals: encoding and selection of the supported algorithms (RFC 2409 Appendix A).

use gikev2::wire::reader::Reader;
use gikev2::wire::{ParseError, WriteError};

use crate::crypto::{AesKeyLength, HashAlgorithm, KeyExchangeGroup};
use crate::wire::attribute::{Attributes, EnumAttribute};
use crate::wire::error::expect_u8;
use crate::wire::{DOI_GDOI, PROTOCOL_ISAKMP, Phase1Offer, Phase1Proposal, Writer};

const TRANSFORM_ID_KEY_IKE: u8 = 1;

const ATTR_ENCRYPTION_ALGORITHM: EnumAttribute<()> =
    EnumAttribute::new(1, "encryption", "7 (AES-CBC)", &[(7, ())]);
const ATTR_HASH_ALGORITHM: EnumAttribute<HashAlgorithm> = EnumAttribute::new(
    2,
    "hash",
    "2 (SHA-1) or 4 (SHA-256)",
    &[(2, HashAlgorithm::Sha1), (4, HashAlgorithm::Sha256)],
);
const ATTR_AUTH_METHOD: EnumAttribute<AuthMethod> = EnumAttribute::new(
    3,
    "authentication",
    "1 (pre-shared key) or 3 (RSA signatures)",
    &[(1, AuthMethod::PreSharedKey), (3, AuthMethod::Signature)],
);
const ATTR_DH_GROUP: EnumAttribute<KeyExchangeGroup> = EnumAttribute::new(
    4,
    "group",
    "14 (MODP-2048) or 19 (P-256)",
    &[(14, KeyExchangeGroup::Modp2048), (19, KeyExchangeGroup::P256)],
);
const ATTR_LIFE_TYPE: u16 = 11;
const LIFE_TYPE_SECONDS: u16 = 1;
const ATTR_LIFE_DURATION: u16 = 12;
const ATTR_KEY_LENGTH: EnumAttribute<AesKeyLength> =
    EnumAttribute::new(14, "key length", "128 or 256", AesKeyLength::VARIANTS_BY_KEY_BITS);

/// Phase 1 authentication method, which applies to both peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthMethod {
    PreSharedKey,
    /// RSA signatures with certificates.
    Signature,
}

/// Algorithms of a phase 1 SA. The cipher is always AES-CBC.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Proposal {
    /// Length of the encryption key.
    pub key_length: AesKeyLength,
    /// Hash algorithm, also used for HMAC.
    pub hash: HashAlgorithm,
    /// The Diffie-Hellman group.
    pub group: KeyExchangeGroup,
}

impl Proposal {
    /// All supported proposals, in order of preference.
    pub const ALL: [Self; 8] = {
        use AesKeyLength::{Aes128, Aes256};
        use HashAlgorithm::{Sha1, Sha256};
        use KeyExchangeGroup::{Modp2048, P256};
        [
            Self::new(Aes256, Sha256, P256),
            Self::new(Aes256, Sha256, Modp2048),
            Self::new(Aes128, Sha256, P256),
            Self::new(Aes128, Sha256, Modp2048),
            Self::new(Aes256, Sha1, P256),
            Self::new(Aes256, Sha1, Modp2048),
            Self::new(Aes128, Sha1, P256),
            Self::new(Aes128, Sha1, Modp2048),
        ]
    };

    /// Creates a proposal from the given algorithms.
    pub const fn new(
        key_length: AesKeyLength,
        hash: HashAlgorithm,
        group: KeyExchangeGroup,
    ) -> Self {
        Self { key_length, hash, group }
    }

    /// Parses the body of a Transform payload.
    ///
    /// # Errors
    /// [`ParseError`] if the transform is malformed or uses an unsupported algorithm.
    fn parse(transform: &[u8]) -> Result<(Self, AuthMethod), ParseError> {
        let mut reader = Reader::new(transform);
        reader.read_u8("transform number")?;
        expect_u8(&mut reader, "transform ID", TRANSFORM_ID_KEY_IKE, "1 (KEY_IKE)")?;
        reader.take("transform reserved", 2)?;
        let attributes = Attributes::parse(&mut reader)?;
        ATTR_ENCRYPTION_ALGORITHM.decode_required(&attributes)?;
        let method = ATTR_AUTH_METHOD.decode_required(&attributes)?;
        let proposal = Self {
            key_length: ATTR_KEY_LENGTH.decode_required(&attributes)?,
            hash: ATTR_HASH_ALGORITHM.decode_required(&attributes)?,
            group: ATTR_DH_GROUP.decode_required(&attributes)?,
        };
        Ok((proposal, method))
    }

    /// Encodes this proposal as the body of a Transform payload.
    fn encode_transform(
        self,
        number: u8,
        method: AuthMethod,
        lifetime_seconds: u32,
    ) -> Result<Vec<u8>, WriteError> {
        let mut writer = Writer::new();
        writer.write_u8(number);
        writer.write_u8(TRANSFORM_ID_KEY_IKE);
        writer.write_u16(0);
        ATTR_ENCRYPTION_ALGORITHM.write(&mut writer, ());
        ATTR_KEY_LENGTH.write(&mut writer, self.key_length);
        ATTR_HASH_ALGORITHM.write(&mut writer, self.hash);
        ATTR_AUTH_METHOD.write(&mut writer, method);
        ATTR_DH_GROUP.write(&mut writer, self.group);
        writer.write_short_attribute(ATTR_LIFE_TYPE, LIFE_TYPE_SECONDS);
        writer.write_long_attribute(ATTR_LIFE_DURATION, &lifetime_seconds.to_be_bytes())?;
        Ok(writer.as_bytes().to_vec())
    }
}

/// Builds the member's phase 1 SA offer, with one transform per proposal.
pub(crate) fn build_offer(
    proposals: &[Proposal],
    method: AuthMethod,
    lifetime_seconds: u32,
) -> Result<Phase1Offer, WriteError> {
    let transforms = (1..=u8::MAX)
        .zip(proposals)
        .map(|(number, proposal)| proposal.encode_transform(number, method, lifetime_seconds))
        .collect::<Result<_, _>>()?;
    Ok(Phase1Offer {
        doi: DOI_GDOI,
        situation: 0,
        proposals: vec![Phase1Proposal {
            number: 1,
            protocol: PROTOCOL_ISAKMP,
            spi: Vec::new(),
            transforms,
        }],
    })
}

/// Selects the first proposal in `accepted` that the peer offers with authentication `method`.
///
/// Returns that proposal and the SA payload to send in the response. The payload contains an exact
/// copy of the peer's transform.
pub(crate) fn select_proposal(
    offer: &Phase1Offer,
    accepted: &[Proposal],
    method: AuthMethod,
) -> Option<(Proposal, Phase1Offer)> {
    accepted.iter().find_map(|candidate| {
        let proposals = offer.proposals.iter();
        proposals.filter(|proposal| proposal.protocol == PROTOCOL_ISAKMP).find_map(|proposal| {
            let mut transforms = proposal.transforms.iter();
            let transform =
                transforms.find(|it| Proposal::parse(it) == Ok((*candidate, method)))?;
            let response = Phase1Offer {
                proposals: vec![Phase1Proposal {
                    transforms: vec![transform.clone()],
                    ..proposal.clone()
                }],
                ..offer.clone()
            };
            Some((*candidate, response))
        })
    })
}
