//! Tests that a member rejects registration policies that violate RFC 9838.

use gikev2::initiator::{Event, InitiatorError};
use gikev2::rekey::RekeyError;
use gikev2::rekey::receiver::Receiver;
use gikev2::responder::RegistrationResponse;
use gikev2::wire::{
    DataSaPolicy, GroupControllerAuthenticationId, IntegrityId, KeyWrapId, ParseError, ProtocolId,
    RekeySaPolicy, RekeySpi, SaPolicy, Spi, Transform, TransformAttributeType, TransformType,
};

use crate::support::{Decision, Pair, grants, member_config, server_config};

/// Registers with a grant modified by `change` and returns the member's resulting event.
fn register_with_modified_grant(
    change: impl Fn(&mut RegistrationResponse) + 'static,
) -> (Pair, Event) {
    let mut pair = Pair::new(member_config(), server_config());
    pair.decide = Box::new(move |_| {
        let mut grant = grants::default_grant();
        change(&mut grant);
        Decision::accept(grant)
    });
    let event = pair.run_until_event();
    (pair, event)
}

/// Returns the rule that the member reports as violated by the modified grant.
fn violated_rule(change: impl Fn(&mut RegistrationResponse) + 'static) -> &'static str {
    match register_with_modified_grant(change).1 {
        Event::RegistrationUnusable(rule) => rule,
        other => panic!("{other:?}"),
    }
}

fn is_accepted(change: impl Fn(&mut RegistrationResponse) + 'static) -> bool {
    matches!(register_with_modified_grant(change).1, Event::Registered(_))
}

fn rekey_policy_mut(grant: &mut RegistrationResponse) -> &mut RekeySaPolicy {
    match grant.gsa.policies.first_mut() {
        Some(SaPolicy::Rekey(policy)) => policy,
        other => panic!("{other:?}"),
    }
}

fn data_policy_mut(grant: &mut RegistrationResponse) -> &mut DataSaPolicy {
    match grant.gsa.policies.get_mut(1) {
        Some(SaPolicy::Data(policy)) => policy,
        other => panic!("{other:?}"),
    }
}

const DUPLICATE_TRANSFORM_ERROR: &str = "an SA policy contains two transforms of the same type";
const FORBIDDEN_TRANSFORM_ERROR: &str =
    "an SA policy contains a transform type that is not allowed";

/// Returns the error from setting up the Rekey SA of the modified grant.
fn rekey_setup_error(change: impl Fn(&mut RegistrationResponse) + 'static) -> &'static str {
    let (pair, event) = register_with_modified_grant(change);
    let Event::Registered(mut registration) = event else {
        panic!("{event:?}");
    };
    match Receiver::from_registration(pair.now, &mut registration) {
        Err(RekeyError::Setup(rule)) => rule,
        other => panic!("{:?}", other.map(|receiver| receiver.is_some())),
    }
}

#[test]
fn registration_rekey_sa_requires_exactly_one_gcauth() {
    assert!(is_accepted(|_| {}));
    let none = violated_rule(|grant| {
        rekey_policy_mut(grant).transforms.pop();
    });
    assert_eq!(
        none,
        "invalid Rekey SA policy: the GCAUTH transform is required in registrations and forbidden in rekeys"
    );
    let two = violated_rule(|grant| {
        let implicit = Transform::new_implicit_rekey_authentication();
        rekey_policy_mut(grant).transforms.push(implicit);
    });
    assert_eq!(two, DUPLICATE_TRANSFORM_ERROR);
}

#[test]
fn gcauth_has_algorithm_attribute_only_for_signatures() {
    let signature = Transform::new_rekey_signature_authentication(grants::ED25519);
    assert_eq!(signature.id, GroupControllerAuthenticationId::DIGITAL_SIGNATURE.0);
    assert_eq!(TransformAttributeType::SIGNATURE_ALGORITHM_IDENTIFIER.0, 18);
    assert_eq!(signature.signature_algorithm(), Some(grants::ED25519));
    assert_eq!(signature.attributes.len(), 1);
    assert!(Transform::new_implicit_rekey_authentication().attributes.is_empty());
    let without = rekey_setup_error(|grant| {
        let gcauth = rekey_policy_mut(grant).transforms.last_mut();
        gcauth.expect("GCAUTH").attributes.clear();
    });
    assert_eq!(without, "the Rekey SA policy has no signature algorithm");
}

#[test]
fn rejects_group_with_unsigned_rekeys() {
    let implicit = rekey_setup_error(|grant| {
        let transforms = &mut rekey_policy_mut(grant).transforms;
        transforms.pop();
        transforms.push(Transform::new_implicit_rekey_authentication());
    });
    assert_eq!(implicit, "the Rekey SA policy does not specify signed rekeys");
}

#[test]
fn signed_rekeys_need_an_auth_key_at_registration() {
    assert_eq!(rekey_setup_error(|grant| grant.keys.auth_key = None), "no AUTH_KEY");
}

#[test]
fn rekey_sa_requires_same_key_wrap_as_ike_sa() {
    const KEY_WRAP_ERROR: &str = "the Rekey SA's key wrap algorithm is not KW_5649_256";
    let none = violated_rule(|grant| {
        rekey_policy_mut(grant)
            .transforms
            .retain(|transform| transform.transform_type != TransformType::KEY_WRAP);
    });
    assert_eq!(none, KEY_WRAP_ERROR);
    let two = violated_rule(|grant| {
        let second = Transform::new_key_wrap(KeyWrapId(1));
        rekey_policy_mut(grant).transforms.push(second);
    });
    assert_eq!(two, DUPLICATE_TRANSFORM_ERROR);
    // KW_5649_128, KW_5649_192 and KW_ARX.
    for id in [1, 2, 4] {
        let other = violated_rule(move |grant| {
            let transforms = &mut rekey_policy_mut(grant).transforms;
            transforms[1] = Transform::new_key_wrap(KeyWrapId(id));
        });
        assert_eq!(other, KEY_WRAP_ERROR);
    }
}

#[test]
fn aead_cipher_requires_absent_or_none_integrity() {
    let none = || Transform::new_integrity(IntegrityId(0));
    let real = || Transform::new_integrity(IntegrityId(12));
    assert!(is_accepted(move |grant| {
        rekey_policy_mut(grant).transforms.push(none());
        data_policy_mut(grant).transforms.push(none());
    }));
    let in_rekey_sa = violated_rule(move |grant| rekey_policy_mut(grant).transforms.push(real()));
    let in_data_sa = violated_rule(move |grant| data_policy_mut(grant).transforms.push(real()));
    assert_eq!((in_rekey_sa, in_data_sa), (FORBIDDEN_TRANSFORM_ERROR, FORBIDDEN_TRANSFORM_ERROR));
}

#[test]
fn data_sa_requires_sequence_numbers_transform() {
    let without = violated_rule(|grant| {
        data_policy_mut(grant)
            .transforms
            .retain(|transform| transform.transform_type != TransformType::SEQUENCE_NUMBERS);
    });
    assert_eq!(without, "a data SA does not specify 32-bit sequence numbers");
}

#[test]
fn rejects_second_rekey_sa_policy() {
    let (_, event) = register_with_modified_grant(|grant| {
        let second = grants::rekey_policy(RekeySpi([9; 16]), Some(grants::ED25519));
        grant.gsa.policies.push(SaPolicy::Rekey(second));
    });
    assert!(
        matches!(
            &event,
            Event::Failed(InitiatorError::Malformed(ParseError::Duplicate {
                field: "GIKE_UPDATE policy",
                ..
            }))
        ),
        "{event:?}"
    );
}

#[test]
fn rejects_ah_with_or_without_esp() {
    let with_esp = violated_rule(|grant| {
        let mut ah = data_policy_mut(grant).clone();
        (ah.protocol, ah.spi) = (ProtocolId::AH, Spi(0xc0ff_ee09));
        grant.gsa.policies.push(SaPolicy::Data(ah));
    });
    let alone = violated_rule(|grant| data_policy_mut(grant).protocol = ProtocolId::AH);
    assert_eq!(
        (with_esp, alone),
        ("a data SA's protocol is not ESP", "a data SA's protocol is not ESP")
    );
}
