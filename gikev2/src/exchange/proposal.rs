//! Negotiation of IKE SA algorithms (RFC 7296 §2.7, §3.3.6, RFC 9370 §2.2.1).
//!
//! The weakest supported algorithms are AES-128, SHA-256 and key exchanges with 128-bit security. A
//! peer cannot negotiate anything weaker.

mod suites;
#[cfg(test)]
mod tests;

use crate::crypto::prf::Prf;
use crate::wire::{
    EncryptionId, KeyExchangeMethod, KeyWrapId, PrfId, Proposal, ProtocolId, Transform,
    TransformType,
};

pub use suites::{IkeProposal, KeyExchangeChoice, ParseProposalError};

/// Supported IKE SA ciphers and their Key Length attributes, in order of preference. Group
/// registration always uses the first cipher.
const SUPPORTED_CIPHERS: [(EncryptionId, Option<u16>); 3] = [
    (EncryptionId::AES_GCM_16, Some(256)),
    (EncryptionId::CHACHA20_POLY1305, None),
    (EncryptionId::AES_GCM_16, Some(128)),
];

/// Pseudorandom functions in order of preference.
const SUPPORTED_PRFS: [PrfId; 3] =
    [PrfId::HMAC_SHA2_256, PrfId::HMAC_SHA2_384, PrfId::HMAC_SHA2_512];

/// The algorithms of one IKE SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IkeSaAlgorithms {
    pub(crate) encryption: EncryptionId,
    /// The cipher's Key Length attribute, in bits.
    pub(crate) key_bits: Option<u16>,
    pub(crate) prf: PrfId,
    /// The key exchange method used in IKE_SA_INIT.
    pub(crate) method: KeyExchangeMethod,
    /// The additional key exchange method used in IKE_INTERMEDIATE, if any.
    pub(crate) additional_method: Option<KeyExchangeMethod>,
    /// Whether the key wrap algorithm KW_5649_256 was negotiated. Group keys cannot be sent without
    /// it.
    pub(crate) key_wrap: bool,
}

impl IkeSaAlgorithms {
    /// Converts these algorithms to an `IkeProposal`. Returns `None` if they are not supported for
    /// group registration.
    pub(crate) fn ike_proposal(&self) -> Option<IkeProposal> {
        let key_exchange = KeyExchangeChoice::PREFERENCE_ORDER.into_iter().find(|it| {
            (it.initial_key_exchange(), it.additional_key_exchange())
                == (self.method, self.additional_method)
        })?;
        let prf = Prf::from_id(self.prf)?;
        ((self.encryption, self.key_bits) == SUPPORTED_CIPHERS[0])
            .then_some(IkeProposal { prf, key_exchange })
    }
}

/// Builds the proposals for the initiator's SA payload.
///
/// G-IKEv2 needs a key wrap algorithm, so each entry of `proposals` gets a key wrap transform.
/// Standard IKEv2 peers do not know that transform type and reject such proposals. Set `childless`
/// to support those peers too. The same key exchanges are then also offered without key wrap.
pub(crate) fn build_offer(proposals: &[IkeProposal], childless: bool) -> Vec<Proposal> {
    let mut offered: Vec<Vec<Transform>> =
        proposals.iter().map(build_registration_transforms).collect();
    if childless {
        let (hybrid, plain): (Vec<_>, Vec<_>) = proposals
            .iter()
            .map(|proposal| proposal.key_exchange)
            .partition(|choice| choice.additional_key_exchange().is_some());
        let groups = [hybrid, plain];
        offered.extend(
            groups.iter().filter(|it| !it.is_empty()).map(|it| build_standard_ikev2_transforms(it)),
        );
    }
    offered
        .into_iter()
        .zip(1..=u8::MAX)
        .map(|(transforms, number)| Proposal::new(number, ProtocolId::IKE, transforms))
        .collect()
}

/// Returns the transforms of a registration proposal, exactly one of each type.
fn build_registration_transforms(proposal: &IkeProposal) -> Vec<Transform> {
    let [(encryption, key_bits), ..] = SUPPORTED_CIPHERS;
    let additional = proposal.key_exchange.additional_key_exchange();
    let mut transforms = vec![
        Transform::new_encryption(encryption, key_bits),
        Transform::new_prf(proposal.prf.id()),
        Transform::new_key_exchange(proposal.key_exchange.initial_key_exchange()),
    ];
    transforms.extend(additional.map(Transform::new_additional_key_exchange));
    transforms.push(Transform::new_key_wrap(KeyWrapId::KW_5649_256));
    transforms
}

/// Builds the transforms to offer to a standard IKEv2 peer. Includes the given key exchanges and
/// all supported ciphers and PRFs.
fn build_standard_ikev2_transforms(choices: &[KeyExchangeChoice]) -> Vec<Transform> {
    let ciphers = SUPPORTED_CIPHERS.map(|(id, key_bits)| Transform::new_encryption(id, key_bits));
    let mut transforms: Vec<Transform> =
        ciphers.into_iter().chain(SUPPORTED_PRFS.map(Transform::new_prf)).collect();
    let methods = choices.iter().map(|it| Transform::new_key_exchange(it.initial_key_exchange()));
    let additional = choices.iter().filter_map(|it| it.additional_key_exchange());
    for transform in methods.chain(additional.map(Transform::new_additional_key_exchange)) {
        if !transforms.contains(&transform) {
            transforms.push(transform);
        }
    }
    transforms
}

/// The responder's criteria for selecting a proposal.
#[derive(Clone, Copy)]
pub(crate) struct ProposalSelectionCriteria<'a> {
    /// The IKE proposals that are allowed for group registration, in order of preference.
    pub(crate) proposals: &'a [IkeProposal],
    /// Whether to accept standard IKEv2 peers that only authenticate and create no Child SA.
    ///
    /// These peers negotiate no key wrap algorithm, so they cannot join a group. They may use any
    /// supported algorithm, even one that is not in `proposals`.
    pub(crate) childless: bool,
    /// Whether the peer supports IKE_INTERMEDIATE, which an additional key exchange requires.
    pub(crate) intermediate: bool,
}

/// Selects one of the initiator's proposals. Returns the chosen algorithms and the proposal to send
/// back, or `None` for NO_PROPOSAL_CHOSEN.
///
/// Proposals with a key wrap algorithm take priority, because group keys cannot be sent without
/// one. The initiator's order breaks ties. The key server imposes no order, because each of its
/// groups may prefer different algorithms.
pub(crate) fn select_proposal(
    offered: &[Proposal],
    criteria: ProposalSelectionCriteria<'_>,
) -> Option<(IkeSaAlgorithms, Proposal)> {
    let possible = |choice: KeyExchangeChoice| {
        criteria.intermediate || choice.additional_key_exchange().is_none()
    };
    let registration = offered.iter().find_map(|proposal| {
        let accepted = criteria.proposals.iter();
        accepted.filter(|accepted| possible(accepted.key_exchange)).find_map(|accepted| {
            let ciphers = &SUPPORTED_CIPHERS[..1];
            let prf = [accepted.prf.id()];
            select_transforms(proposal, accepted.key_exchange, ciphers, &prf, true)
        })
    });
    registration.or_else(|| {
        KeyExchangeChoice::PREFERENCE_ORDER
            .into_iter()
            .filter(|choice| criteria.childless && possible(*choice))
            .find_map(|choice| {
                let mut offered = offered.iter();
                offered.find_map(|it| {
                    select_transforms(it, choice, &SUPPORTED_CIPHERS, &SUPPORTED_PRFS, false)
                })
            })
    })
}

/// Selects one transform of each type from `proposal`. Returns `None` if the proposal has no
/// acceptable key exchange, cipher or PRF.
fn select_transforms(
    proposal: &Proposal,
    choice: KeyExchangeChoice,
    ciphers: &[(EncryptionId, Option<u16>)],
    prfs: &[PrfId],
    key_wrap: bool,
) -> Option<(IkeSaAlgorithms, Proposal)> {
    if proposal.protocol != ProtocolId::IKE || !proposal.spi.is_empty() {
        return None;
    }
    let pick = |transform_type: TransformType, id: u16| {
        proposal
            .transforms_of_type(transform_type)
            .find(|transform| transform.id == id && transform.attributes.is_empty())
    };
    let has = |transform_type: TransformType| {
        proposal.transforms_of_type(transform_type).next().is_some()
    };
    let &(encryption, key_bits) = ciphers
        .iter()
        .find(|(id, bits)| proposal.transforms.contains(&Transform::new_encryption(*id, *bits)))?;
    let prf =
        *prfs.iter().find(|prf| pick(TransformType::PSEUDORANDOM_FUNCTION, prf.0).is_some())?;
    let method = choice.initial_key_exchange();
    pick(TransformType::KEY_EXCHANGE, method.0)?;
    let mut chosen = vec![
        Transform::new_encryption(encryption, key_bits),
        Transform::new_prf(prf),
        Transform::new_key_exchange(method),
    ];
    let mut transform_types: Vec<TransformType> =
        proposal.transforms.iter().map(|transform| transform.transform_type).collect();
    transform_types.sort();
    transform_types.dedup();
    // A proposal has seven slots for additional key exchanges: the transform types ADDKE1 to ADDKE7
    // (RFC 9370 §2.2.1). We select the chosen method in one slot, and must select NONE in all
    // others. Several slots may offer the method. Prefer one that does not offer NONE, because such
    // a slot cannot be left unused.
    let additional = match choice.additional_key_exchange() {
        None => None,
        Some(method) => {
            let slots = transform_types.iter().copied();
            let slots = slots.filter(|slot| slot.additional_key_exchange_number().is_some());
            let slot = slots
                .filter(|slot| pick(*slot, method.0).is_some())
                .min_by_key(|slot| pick(*slot, 0).is_some())?;
            Some((slot, method.0))
        }
    };
    for transform_type in transform_types {
        match transform_type {
            TransformType::ENCRYPTION
            | TransformType::PSEUDORANDOM_FUNCTION
            | TransformType::KEY_EXCHANGE => {}
            TransformType::KEY_WRAP if key_wrap => {
                chosen.push(pick(transform_type, KeyWrapId::KW_5649_256.0)?.clone());
            }
            // Select NONE (ID 0) for integrity, because the cipher is AEAD. Also select NONE for
            // every additional key exchange except the one chosen above.
            TransformType::INTEGRITY => chosen.push(pick(transform_type, 0)?.clone()),
            other if other.additional_key_exchange_number().is_some() => {
                let selected = additional.filter(|(slot, _)| *slot == other);
                chosen.push(pick(other, selected.map_or(0, |(_, id)| id))?.clone());
            }
            _ => return None,
        }
    }
    let complete = has(TransformType::KEY_WRAP) == key_wrap;
    let suite = IkeSaAlgorithms {
        encryption,
        key_bits,
        prf,
        method,
        additional_method: choice.additional_key_exchange(),
        key_wrap,
    };
    let response = Proposal::new(proposal.number, ProtocolId::IKE, chosen);
    complete.then_some((suite, response))
}

/// Validates the responder's choice against the offered proposals. Returns the chosen suite, or
/// `None` if the choice is invalid.
pub(crate) fn validate_chosen_proposal(
    offered: &[Proposal],
    response: &[Proposal],
) -> Option<IkeSaAlgorithms> {
    let [response] = response else { return None };
    let offer = offered.iter().find(|offer| offer.number == response.number)?;
    if response.protocol != ProtocolId::IKE || !response.spi.is_empty() {
        return None;
    }
    if !response.transforms.iter().all(|transform| offer.transforms.contains(transform)) {
        return None;
    }
    let at_most_one = |transform_type: TransformType| {
        let mut found = response.transforms_of_type(transform_type);
        let first = found.next();
        found.next().is_none().then_some(first)
    };
    let encryption = at_most_one(TransformType::ENCRYPTION)??;
    let prf = at_most_one(TransformType::PSEUDORANDOM_FUNCTION)??;
    let method = at_most_one(TransformType::KEY_EXCHANGE)??;
    let additional = at_most_one(TransformType::ADDITIONAL_KEY_EXCHANGE_1)?;
    let key_wrap = at_most_one(TransformType::KEY_WRAP)?;
    let was_offered = |transform_type| offer.transforms_of_type(transform_type).next().is_some();
    if was_offered(TransformType::ADDITIONAL_KEY_EXCHANGE_1) != additional.is_some()
        || was_offered(TransformType::KEY_WRAP) != key_wrap.is_some()
    {
        return None;
    }
    Some(IkeSaAlgorithms {
        encryption: EncryptionId(encryption.id),
        key_bits: encryption.key_length(),
        prf: PrfId(prf.id),
        method: KeyExchangeMethod(method.id),
        additional_method: additional.map(|transform| KeyExchangeMethod(transform.id)),
        key_wrap: key_wrap.is_some(),
    })
}
