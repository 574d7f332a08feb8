//! Tests for IKE SA proposal negotiation.

use super::*;

const ALL: [IkeProposal; 4] = [
    IkeProposal::with(KeyExchangeChoice::X25519MlKem768),
    IkeProposal::with(KeyExchangeChoice::X25519),
    IkeProposal::with(KeyExchangeChoice::P256),
    IkeProposal::with(KeyExchangeChoice::P384),
];

fn accepting(proposals: &[IkeProposal]) -> Acceptance<'_> {
    Acceptance {
        proposals,
        childless: false,
        intermediate: true,
    }
}

fn of(key_exchange: KeyExchangeChoice) -> [IkeProposal; 1] {
    [IkeProposal::with(key_exchange)]
}

#[test]
fn the_hybrid_key_exchange_is_chosen_when_both_ends_have_it() {
    let offered = offer(&ALL, false);
    let (suite, answer) = choose(&offered, accepting(&ALL)).expect("a choice");
    assert_eq!(suite.method, KeyExchangeMethod::CURVE25519);
    assert_eq!(suite.additional, Some(KeyExchangeMethod::ML_KEM_768));
    assert!(suite.key_wrap);
    assert_eq!(chosen(&offered, &[answer]), Some(suite));
}

#[test]
fn the_additional_key_exchange_is_taken_in_whichever_place_it_is_offered() {
    const ML_KEM: u16 = KeyExchangeMethod::ML_KEM_768.0;
    let place = |number: u8| TransformType(TransformType::ADDITIONAL_KEY_EXCHANGE_1.0 + number - 1);
    let answered = |places: &[(u8, u16)]| {
        let mut offered = offer(&of(KeyExchangeChoice::X25519), false);
        let more = places
            .iter()
            .map(|(at, id)| Transform::new(place(*at), *id));
        offered[0].transforms.extend(more);
        let (suite, answer) = choose(&offered, accepting(&ALL))?;
        assert_eq!(suite.additional, Some(KeyExchangeMethod::ML_KEM_768));
        let of_place = |at| answer.of_type(place(at)).map(move |it| (at, it.id));
        Some((1..=7).flat_map(of_place).collect::<Vec<_>>())
    };
    assert_eq!(answered(&[(2, ML_KEM)]), Some(vec![(2, ML_KEM)]));
    assert_eq!(
        answered(&[(1, 0), (7, ML_KEM), (7, 0)]),
        Some(vec![(1, 0), (7, ML_KEM)])
    );
    assert_eq!(
        answered(&[(1, ML_KEM), (1, 0), (3, ML_KEM)]),
        Some(vec![(1, 0), (3, ML_KEM)])
    );
    assert_eq!(
        answered(&[(1, ML_KEM), (2, ML_KEM)]),
        None,
        "only one additional key exchange is supported"
    );
}

#[test]
fn each_proposal_is_itself_at_both_ends_and_no_other() {
    for proposal in IkeProposal::all() {
        let offered = offer(&[proposal], false);
        let (suite, answer) = choose(&offered, accepting(&[proposal])).expect("a choice");
        assert_eq!(suite.proposal(), Some(proposal));
        assert_eq!(chosen(&offered, &[answer]), Some(suite));
        let others: Vec<IkeProposal> = IkeProposal::all().filter(|it| *it != proposal).collect();
        assert!(choose(&offered, accepting(&others)).is_none(), "{proposal}");
    }
}

#[test]
fn the_order_of_the_initiator_decides() {
    let offered = offer(&[ALL[3], ALL[1]], false);
    let (suite, _) = choose(&offered, accepting(&ALL)).expect("a choice");
    assert_eq!(suite.proposal(), Some(ALL[3]));
}

#[test]
fn a_plain_offer_is_answered_without_an_additional_key_exchange() {
    let offered = offer(&of(KeyExchangeChoice::P384), false);
    let (suite, answer) = choose(&offered, accepting(&ALL)).expect("a choice");
    assert_eq!(
        (suite.method, suite.additional),
        (KeyExchangeMethod::ECP_384, None)
    );
    assert_eq!(chosen(&offered, &[answer]), Some(suite));
}

#[test]
fn a_peer_without_the_intermediate_exchange_gets_a_plain_key_exchange() {
    let acceptance = Acceptance {
        intermediate: false,
        ..accepting(&ALL)
    };
    let (suite, _) = choose(&offer(&ALL, false), acceptance).expect("a choice");
    assert_eq!(suite.proposal(), Some(ALL[1]));
    assert!(choose(&offer(&ALL[..1], false), acceptance).is_none());
}

#[test]
fn a_proposal_with_an_unknown_transform_type_is_refused_as_a_whole() {
    let mut offered = offer(&of(KeyExchangeChoice::X25519), false);
    offered[0]
        .transforms
        .push(Transform::new(TransformType(200), 1));
    let acceptance = Acceptance {
        childless: true,
        ..accepting(&ALL)
    };
    assert!(choose(&offered, acceptance).is_none());
}

#[test]
fn an_unknown_id_rules_out_only_that_transform() {
    let mut offered = offer(&of(KeyExchangeChoice::X25519), false);
    offered[0]
        .transforms
        .insert(0, Transform::new(TransformType::PSEUDORANDOM_FUNCTION, 999));
    assert!(choose(&offered, accepting(&ALL)).is_some());
}

#[test]
fn no_key_wrap_is_only_good_enough_for_childless_authentication() {
    let offered = offer(&of(KeyExchangeChoice::X25519), true);
    assert_eq!(offered.len(), 2);
    let stock = &offered[1..];
    assert!(choose(stock, accepting(&ALL)).is_none());
    let acceptance = Acceptance {
        childless: true,
        ..accepting(&ALL)
    };
    let (suite, _) = choose(stock, acceptance).expect("a choice");
    assert!(!suite.key_wrap);
    let (suite, _) = choose(&offered, acceptance).expect("a choice");
    assert!(suite.key_wrap, "a key wrap algorithm is preferred");
}

#[test]
fn an_additional_key_exchange_of_none_is_a_legal_plain_choice() {
    let mut offered = offer(&of(KeyExchangeChoice::X25519MlKem768), false);
    offered[0]
        .transforms
        .push(Transform::additional_key_exchange(KeyExchangeMethod::NONE));
    let x25519 = of(KeyExchangeChoice::X25519);
    let (suite, answer) = choose(&offered, accepting(&x25519)).expect("a choice");
    assert_eq!(suite.additional, None);
    assert!(
        answer
            .transforms
            .contains(&Transform::additional_key_exchange(KeyExchangeMethod::NONE))
    );
}

#[test]
fn an_answer_may_neither_add_drop_nor_double_a_transform() {
    let offered = offer(&ALL, false);
    let (_, answer) = choose(&offered, accepting(&ALL)).expect("a choice");
    let mut added = answer.clone();
    added
        .transforms
        .push(Transform::new(TransformType::INTEGRITY, 2));
    let mut dropped = answer.clone();
    dropped
        .transforms
        .retain(|transform| transform.transform_type != TransformType::KEY_WRAP);
    let mut doubled = answer.clone();
    doubled
        .transforms
        .push(Transform::prf(PrfId::HMAC_SHA2_512));
    for bad in [added, dropped, doubled] {
        assert_eq!(chosen(&offered, &[bad]), None);
    }
    assert_eq!(chosen(&offered, &[]), None);
    assert_eq!(chosen(&offered, &[answer.clone(), answer]), None);
}
