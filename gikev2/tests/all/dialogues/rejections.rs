//! Tests of rejected registrations and of messages that arrive in the wrong state.

use std::time::Duration;

use gikev2::initiator::{Event, InitiatorError};
use gikev2::responder::{self, RegistrationRejection, RejectReason};
use gikev2::wire::{AddressRange, Identification, Spi};

use crate::support::{Decision, Pair, grants, member_address, member_config, server_config};

#[test]
fn rejection_reaches_member_and_keeps_ike_sa() {
    for rejection in [
        RegistrationRejection::InvalidGroupId,
        RegistrationRejection::AuthorizationFailed,
        RegistrationRejection::RegistrationFailed,
        RegistrationRejection::NoProposalChosen,
    ] {
        let mut pair = Pair::new(member_config(), server_config());
        pair.decide = Box::new(move |_| Decision::Reject(rejection));
        match pair.run_until_event() {
            Event::Rejected(received) => assert_eq!(received, rejection),
            other => panic!("{other:?}"),
        }
        assert!(pair.rejections().contains(&&RejectReason::Registration(rejection)));
        // The IKE SA is still established, so the member can try another registration on it.
        pair.decide = Box::new(|_| Decision::accept(grants::default_grant()));
        let parameters = crate::support::registration_parameters();
        assert!(pair.member.register(pair.now, parameters, &mut pair.entropy));
        pair.expect_registration();
    }
}

#[test]
fn rejects_invalid_group_id_without_registration_event() {
    let mut member = member_config();
    if let gikev2::initiator::IkeSaPurpose::Registration(parameters) = &mut member.purpose {
        parameters.group = Identification::from_key_id(b"abc");
    }
    let mut pair = Pair::new(member, server_config());
    assert!(matches!(
        pair.run_until_event(),
        Event::Rejected(RegistrationRejection::InvalidGroupId)
    ));
    assert!(pair.open_registrations.is_empty());
}

#[test]
fn rejects_unlisted_key_server_identity_despite_valid_psk() {
    let mut server = server_config();
    server.identity = Identification::from_fqdn("ks-0.somewhere.else");
    let mut pair = Pair::new(member_config(), server);
    match pair.run_until_event() {
        Event::Failed(InitiatorError::Authentication(error)) => {
            assert_eq!(
                error,
                gikev2::exchange::authentication::AuthenticationError::IdentityNotAllowed
            );
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn unencodable_grant_results_in_registration_failed() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.decide = Box::new(|_| Decision::Wait);
    pair.run_for(Duration::from_millis(300));
    let handle = pair.open_registrations[0].0;
    let mut grant = grants::default_grant();
    grant.keys.auth_key = Some(vec![0; 70_000]);
    let outcome = pair.server.accept(pair.now, handle, grant, &mut pair.entropy);
    assert_eq!(outcome, Err(responder::RegistrationResponseError::Encoding));
    assert!(matches!(
        pair.run_until_event(),
        Event::Rejected(RegistrationRejection::RegistrationFailed)
    ));
}

/// Simulates a malicious or faulty key server whose keys do not match its policy.
#[test]
fn member_rejects_grant_with_mismatched_keys() {
    type Case = (&'static str, fn() -> responder::RegistrationResponse);
    let broken: Vec<Case> = vec![
        ("a data key is missing", || {
            let mut grant = grants::default_grant();
            grant.keys.data.clear();
            grant
        }),
        ("a key without policy", || {
            let mut grant = grants::default_grant();
            grant.keys.data.push((Spi(0xdead_beef), grants::data_material()));
            grant
        }),
        ("a data key given twice", || {
            let mut grant = grants::default_grant();
            grant.keys.data.push((grants::DATA_SPI, grants::data_material()));
            grant
        }),
        ("a data key without its salt", || {
            let mut grant = grants::default_grant();
            grant.keys.data[0].1 = grants::sequential_key(0, 32);
            grant
        }),
        ("a Rekey SA key of the wrong length", || {
            let mut grant = grants::default_grant();
            let spi = grants::REKEY_SPI;
            let key = responder::RekeySaKeyMaterial::Plain(grants::sequential_key(0, 36));
            grant.keys.rekey = Some(responder::RekeySaSpiAndKey { spi, key });
            grant
        }),
        ("a Rekey SA key for another SPI", || {
            let mut grant = grants::default_grant();
            let spi = gikev2::wire::RekeySpi([9; 16]);
            let key = responder::RekeySaKeyMaterial::Plain(grants::rekey_material());
            grant.keys.rekey = Some(responder::RekeySaSpiAndKey { spi, key });
            grant
        }),
        ("no Rekey SA key", || {
            let mut grant = grants::default_grant();
            grant.keys.rekey = None;
            grant
        }),
        ("more Sender-IDs than asked for", || {
            let mut grant = grants::default_grant();
            grant.keys.sender_ids = vec![5, 6];
            grant
        }),
        ("a Sender-ID wider than announced", || {
            let mut grant = grants::default_grant();
            grant.keys.sender_ids = vec![1 << 24];
            grant
        }),
        ("Sender-IDs without a width", || {
            let mut grant = grants::default_grant();
            grant.gsa.group_wide = None;
            grant
        }),
        ("no SA at all", || {
            let mut grant = grants::default_grant();
            grant.gsa.policies.clear();
            grant.keys = responder::RegistrationResponseKeys::default();
            grant
        }),
        ("64-bit sequence numbers", || {
            let mut grant = grants::default_grant();
            if let Some(gikev2::wire::SaPolicy::Data(policy)) = grant.gsa.policies.get_mut(1) {
                policy.transforms[1].id = 1;
            }
            grant
        }),
        ("a data SA with a cipher that is not authenticated", || {
            let mut grant = grants::default_grant();
            if let Some(gikev2::wire::SaPolicy::Data(policy)) = grant.gsa.policies.get_mut(1) {
                policy.transforms[0].id = 12;
            }
            grant
        }),
        ("two data SAs with one SPI", || {
            let mut grant = grants::default_grant();
            let double = grant.gsa.policies[1].clone();
            grant.gsa.policies.push(double);
            grant
        }),
        ("a reserved SPI", || {
            let mut grant = grants::default_grant();
            if let Some(gikev2::wire::SaPolicy::Data(policy)) = grant.gsa.policies.get_mut(1) {
                policy.spi = Spi(255);
            }
            grant.keys.data[0].0 = Spi(255);
            grant
        }),
        ("selectors of two address families", || {
            let mut grant = grants::default_grant();
            if let Some(gikev2::wire::SaPolicy::Data(policy)) = grant.gsa.policies.get_mut(1) {
                policy.source.addresses = AddressRange::ANY_V6;
            }
            grant
        }),
    ];
    for (label, grant) in broken {
        let mut pair = Pair::new(member_config(), server_config());
        pair.decide = Box::new(move |_| Decision::accept(grant()));
        match pair.run_until_event() {
            Event::RegistrationUnusable(_)
            | Event::Failed(InitiatorError::InvalidPayloads(_) | InitiatorError::Malformed(_)) => {}
            // The key server itself rejects a grant that it cannot encode.
            Event::Rejected(RegistrationRejection::RegistrationFailed) => {}
            other => panic!("{label}: {other:?}"),
        }
    }
}

#[test]
fn member_reports_unusable_policy_with_no_proposal_chosen() {
    const GSA_REGISTRATION: u8 = 40;
    for reregister in [false, true] {
        let mut pair = Pair::new(member_config(), server_config());
        if reregister {
            // Also test a registration on an already established IKE SA.
            pair.decide = Box::new(|_| Decision::accept(grants::default_grant()));
            pair.expect_registration();
        }
        pair.decide = Box::new(|_| {
            let mut grant = grants::default_grant();
            if let Some(gikev2::wire::SaPolicy::Data(policy)) = grant.gsa.policies.get_mut(1) {
                // AES-CBC.
                policy.transforms[0].id = 12;
            }
            Decision::accept(grant)
        });
        if reregister {
            let parameters = crate::support::registration_parameters();
            assert!(pair.member.register(pair.now, parameters, &mut pair.entropy));
        }
        match pair.run_until_event() {
            Event::RegistrationUnusable(rule) => {
                assert_eq!(rule, "a data SA's cipher is not supported")
            }
            other => panic!("{other:?}"),
        }
        assert!(
            matches!(pair.run_until_event(), Event::Left),
            "the key server must confirm the notification"
        );
        let group = Identification::from_group_id(crate::support::GROUP);
        let notified = pair.server_events.iter().any(|event| {
            matches!(event, responder::Event::Left { group: left, reason, .. }
                if *left == group && *reason == gikev2::wire::NotifyType::NO_PROPOSAL_CHOSEN)
        });
        assert!(notified, "{:?}", pair.server_events);
        let last = |to_server| {
            let found = pair.wire.iter().rfind(|it| it.to_server == to_server);
            found.expect("a message").payload.clone()
        };
        let request = last(true);
        let response = last(false);
        assert_eq!((request[18], response[18]), (GSA_REGISTRATION, GSA_REGISTRATION));
        assert_eq!(response[28], 0, "the response must be empty");
        assert_eq!(pair.server.ike_sa_counts(), (1, 0), "the IKE SA is up");
    }
}

#[test]
fn a_receiver_only_member_gets_no_sender_ids() {
    let mut member = member_config();
    if let gikev2::initiator::IkeSaPurpose::Registration(parameters) = &mut member.purpose {
        parameters.sender_ids = None;
    }
    let mut pair = Pair::new(member, server_config());
    pair.decide = Box::new(|request| {
        assert_eq!(request.sender_ids, None);
        let mut grant = grants::default_grant();
        grant.keys.sender_ids.clear();
        Decision::accept(grant)
    });
    assert!(pair.expect_registration().sender_ids.is_empty());
}

#[test]
fn ignores_message_in_wrong_state() {
    // Record a registration. Then replay its GSA_AUTH, with patched SPIs, against another IKE SA
    // that has completed only IKE_SA_INIT.
    let mut recorded = Pair::new(member_config(), server_config());
    recorded.expect_registration();
    let gsa_auth = recorded
        .wire
        .iter()
        .find(|s| s.to_server && s.payload[18] == 39)
        .expect("GSA_AUTH")
        .clone();

    let mut pair = Pair::with_seed(member_config(), server_config(), 2);
    pair.run_for(Duration::from_millis(8));
    let response =
        pair.wire.iter().find(|s| !s.to_server).expect("IKE_SA_INIT response").payload.clone();
    let before = pair.wire.len();
    for message_id in 0..4u32 {
        for exchange in [34, 35, 36, 37, 39, 40, 41, 42, 43, 44, 240] {
            let mut forged = gsa_auth.payload.clone();
            forged[..16].copy_from_slice(&response[..16]);
            forged[18] = exchange;
            forged[20..24].copy_from_slice(&message_id.to_be_bytes());
            pair.inject_to_server(member_address(), &forged);
        }
    }
    assert_eq!(pair.server.poll_transmit(), None);
    assert!(pair.server.poll_event().is_none());
    assert_eq!(pair.wire.len(), before);
    pair.expect_registration();
}

#[test]
fn ignores_wrong_response_or_initiator_flag() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    let request = pair.wire.iter().rfind(|s| s.to_server).expect("GSA_AUTH").payload.clone();
    for flags in [0x00, 0x20, 0x28] {
        let mut forged = request.clone();
        forged[19] = flags;
        pair.inject_to_server(member_address(), &forged);
    }
    assert!(pair.server.poll_transmit().is_none());
    // Reflect the member's own request back to the member.
    pair.inject_to_member(&request);
    assert!(pair.member.poll_transmit().is_none() && pair.member.poll_event().is_none());
}
