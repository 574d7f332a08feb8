//! Tests for IKE SA proposal negotiation.

use super::*;

const PROPOSALS: [IkeProposal; 4] = [
    IkeProposal::from_key_exchange(KeyExchangeChoice::X25519MlKem768),
    IkeProposal::from_key_exchange(KeyExchangeChoice::X25519),
    IkeProposal::from_key_exchange(KeyExchangeChoice::P256),
    IkeProposal::from_key_exchange(KeyExchangeChoice::P384),
];

fn criteria_for(proposals: &[IkeProposal]) -> ProposalSelectionCriteria<'_> {
    ProposalSelectionCriteria { proposals, childless: false, intermediate: true }
}

fn single_proposal(key_exchange: KeyExchangeChoice) -> [IkeProposal; 1] {
    [IkeProposal::from_key_exchange(key_exchange)]
}

#[test]
fn the_hybrid_key_exchange_is_chosen_when_both_ends_have_it() {
    let offered = build_offer(&PROPOSALS, false);
    let (suite, response) = select_proposal(&offered, criteria_for(&PROPOSALS)).expect("a choice");
    assert_eq!(suite.method, KeyExchangeMethod::CURVE25519);
    assert_eq!(suite.additional_method, Some(KeyExchangeMethod::ML_KEM_768));
    assert!(suite.key_wrap);
    assert_eq!(validate_chosen_proposal(&offered, &[response]), Some(suite));
}

#[test]
fn accepts_additional_key_exchange_in_any_addke_slot() {
    const ML_KEM: u16 = KeyExchangeMethod::ML_KEM_768.0;
    let addke_type =
        |number: u8| TransformType(TransformType::ADDITIONAL_KEY_EXCHANGE_1.0 + number - 1);
    let select = |slots: &[(u8, u16)]| {
        let mut offered = build_offer(&single_proposal(KeyExchangeChoice::X25519), false);
        let more = slots.iter().map(|(slot, id)| Transform::new(addke_type(*slot), *id));
        offered[0].transforms.extend(more);
        let (suite, response) = select_proposal(&offered, criteria_for(&PROPOSALS))?;
        assert_eq!(suite.additional_method, Some(KeyExchangeMethod::ML_KEM_768));
        let in_slot =
            |slot| response.transforms_of_type(addke_type(slot)).map(move |it| (slot, it.id));
        Some((1..=7).flat_map(in_slot).collect::<Vec<_>>())
    };
    assert_eq!(select(&[(2, ML_KEM)]), Some(vec![(2, ML_KEM)]));
    assert_eq!(select(&[(1, 0), (7, ML_KEM), (7, 0)]), Some(vec![(1, 0), (7, ML_KEM)]));
    assert_eq!(select(&[(1, ML_KEM), (1, 0), (3, ML_KEM)]), Some(vec![(1, 0), (3, ML_KEM)]));
    assert_eq!(
        select(&[(1, ML_KEM), (2, ML_KEM)]),
        None,
        "only one additional key exchange is supported"
    );
}

#[test]
fn each_proposal_matches_only_itself() {
    for proposal in IkeProposal::all() {
        let offered = build_offer(&[proposal], false);
        let (suite, response) =
            select_proposal(&offered, criteria_for(&[proposal])).expect("a choice");
        assert_eq!(suite.ike_proposal(), Some(proposal));
        assert_eq!(validate_chosen_proposal(&offered, &[response]), Some(suite));
        let others: Vec<IkeProposal> = IkeProposal::all().filter(|it| *it != proposal).collect();
        assert!(select_proposal(&offered, criteria_for(&others)).is_none(), "{proposal}");
    }
}

#[test]
fn follows_initiator_preference_order() {
    let offered = build_offer(&[PROPOSALS[3], PROPOSALS[1]], false);
    let (suite, _) = select_proposal(&offered, criteria_for(&PROPOSALS)).expect("a choice");
    assert_eq!(suite.ike_proposal(), Some(PROPOSALS[3]));
}

#[test]
fn non_hybrid_offer_selects_no_additional_key_exchange() {
    let offered = build_offer(&single_proposal(KeyExchangeChoice::P384), false);
    let (suite, response) = select_proposal(&offered, criteria_for(&PROPOSALS)).expect("a choice");
    assert_eq!((suite.method, suite.additional_method), (KeyExchangeMethod::ECP_384, None));
    assert_eq!(validate_chosen_proposal(&offered, &[response]), Some(suite));
}

#[test]
fn a_peer_without_the_intermediate_exchange_gets_a_plain_key_exchange() {
    let criteria = ProposalSelectionCriteria { intermediate: false, ..criteria_for(&PROPOSALS) };
    let (suite, _) = select_proposal(&build_offer(&PROPOSALS, false), criteria).expect("a choice");
    assert_eq!(suite.ike_proposal(), Some(PROPOSALS[1]));
    assert!(select_proposal(&build_offer(&PROPOSALS[..1], false), criteria).is_none());
}

#[test]
fn rejects_proposal_with_unknown_transform_type() {
    let mut offered = build_offer(&single_proposal(KeyExchangeChoice::X25519), false);
    offered[0].transforms.push(Transform::new(TransformType(200), 1));
    let criteria = ProposalSelectionCriteria { childless: true, ..criteria_for(&PROPOSALS) };
    assert!(select_proposal(&offered, criteria).is_none());
}

#[test]
fn an_unknown_id_rules_out_only_that_transform() {
    let mut offered = build_offer(&single_proposal(KeyExchangeChoice::X25519), false);
    offered[0].transforms.insert(0, Transform::new(TransformType::PSEUDORANDOM_FUNCTION, 999));
    assert!(select_proposal(&offered, criteria_for(&PROPOSALS)).is_some());
}

#[test]
fn requires_key_wrap_unless_childless() {
    let offered = build_offer(&single_proposal(KeyExchangeChoice::X25519), true);
    assert_eq!(offered.len(), 2);
    let standard = &offered[1..];
    assert!(select_proposal(standard, criteria_for(&PROPOSALS)).is_none());
    let criteria = ProposalSelectionCriteria { childless: true, ..criteria_for(&PROPOSALS) };
    let (suite, _) = select_proposal(standard, criteria).expect("a choice");
    assert!(!suite.key_wrap);
    let (suite, _) = select_proposal(&offered, criteria).expect("a choice");
    assert!(suite.key_wrap, "a key wrap algorithm is preferred");
}

#[test]
fn accepts_none_as_additional_key_exchange() {
    let mut offered = build_offer(&single_proposal(KeyExchangeChoice::X25519MlKem768), false);
    offered[0].transforms.push(Transform::new_additional_key_exchange(KeyExchangeMethod::NONE));
    let x25519 = single_proposal(KeyExchangeChoice::X25519);
    let (suite, response) = select_proposal(&offered, criteria_for(&x25519)).expect("a choice");
    assert_eq!(suite.additional_method, None);
    assert!(
        response
            .transforms
            .contains(&Transform::new_additional_key_exchange(KeyExchangeMethod::NONE))
    );
}

#[test]
fn rejects_selection_with_added_missing_or_duplicate_transform() {
    let offered = build_offer(&PROPOSALS, false);
    let (_, response) = select_proposal(&offered, criteria_for(&PROPOSALS)).expect("a choice");
    let mut added = response.clone();
    added.transforms.push(Transform::new(TransformType::INTEGRITY, 2));
    let mut dropped = response.clone();
    dropped.transforms.retain(|transform| transform.transform_type != TransformType::KEY_WRAP);
    let mut doubled = response.clone();
    doubled.transforms.push(Transform::new_prf(PrfId::HMAC_SHA2_512));
    for bad in [added, dropped, doubled] {
        assert_eq!(validate_chosen_proposal(&offered, &[bad]), None);
    }
    assert_eq!(validate_chosen_proposal(&offered, &[]), None);
    assert_eq!(validate_chosen_proposal(&offered, &[response.clone(), response]), None);
}
