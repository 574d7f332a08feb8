//! Tests of GSA_INBAND_REKEY, which delivers keys over the member's IKE SA as an ordinary IKEv2
//! request and response.

use std::time::Duration;

use gikev2::initiator::{Event, InbandRekey as Received};
use gikev2::responder::{self, IkeSaHandle, InbandRekey, InbandRekeyError};
use gikev2::wire::{Delete, GroupSecurityAssociation, GroupWidePolicy, RekeySpi, SaPolicy, Spi};

use crate::support::grants::{self, sequential_key};
use crate::support::group::{
    NO_FRAGMENTATION, SECOND_REKEY_SPI, delete_data, ed25519_private_key, example_rekey,
    expect_accepted, new_data_sa, registered_member, rekey_sa_keys,
};
use crate::support::{CapturedPacket, Pair, member_config, server_config};

/// Exchange type of GSA_INBAND_REKEY.
const EXCHANGE: u8 = 42;
const SPI: Spi = Spi(0xc0ff_ee02);

fn registered_pair() -> (Pair, IkeSaHandle) {
    let mut pair = Pair::new(member_config(), server_config());
    pair.expect_registration();
    let ike_sa = pair.open_registrations[0].0.ike_sa();
    (pair, ike_sa)
}

/// Returns an inband rekey that replaces the registered data SA with a new one.
fn new_key() -> InbandRekey {
    InbandRekey::Keys {
        gsa: new_data_sa(SPI),
        rekey: None,
        data: vec![(SPI, sequential_key(0xc0, 36))],
    }
}

fn send(pair: &mut Pair, ike_sa: IkeSaHandle, rekey: &InbandRekey) -> Result<(), InbandRekeyError> {
    pair.server.send_inband_rekey(pair.now, ike_sa, rekey, &mut pair.entropy)
}

fn expect_rekey(pair: &mut Pair) -> Box<Received> {
    match pair.run_until_event() {
        Event::Rekeyed(rekey) => rekey,
        other => panic!("{other:?}"),
    }
}

fn confirmations(pair: &Pair) -> usize {
    pair.server_events
        .iter()
        .filter(|event| matches!(event, responder::Event::InbandRekeyed { .. }))
        .count()
}

/// Returns the GSA_INBAND_REKEY packets sent in the given direction.
fn inband_packets(pair: &Pair, to_server: bool) -> Vec<CapturedPacket> {
    pair.wire
        .iter()
        .filter(|it| it.to_server == to_server && it.payload[18] == EXCHANGE)
        .cloned()
        .collect()
}

#[test]
fn member_confirms_inband_rekey_with_empty_response() {
    let (mut pair, ike_sa) = registered_pair();
    send(&mut pair, ike_sa, &new_key()).expect("sent");
    let rekey = expect_rekey(&mut pair);
    assert_eq!(rekey.gsa, Some(new_data_sa(SPI)));
    assert!(rekey.data == [(SPI, sequential_key(0xc0, 36))]);
    assert_eq!(confirmations(&pair), 1);

    let requests = inband_packets(&pair, false);
    let responses = inband_packets(&pair, true);
    assert_eq!((requests.len(), responses.len()), (1, 1));
    // The key server is the responder of this IKE SA, and this is its first request.
    assert_eq!(requests[0].payload[19..24], [0x00, 0, 0, 0, 0]);
    assert_eq!(responses[0].payload[19..24], [0x28, 0, 0, 0, 0]);
    // The response has only the IKE header, SK header, IV, Pad Length and ICV.
    assert_eq!(responses[0].payload[28], 0);
    assert_eq!(responses[0].payload.len(), 28 + 4 + 8 + 1 + 16);

    // A retransmitted request gets the same response and does not install the keys again.
    pair.inject_to_member(&requests[0].payload);
    pair.drain_outputs();
    let responses = inband_packets(&pair, true);
    assert_eq!(responses.len(), 2);
    assert_eq!(responses[0].payload, responses[1].payload);
    assert!(pair.member_events.is_empty());
    // A request that fails the integrity check gets no response and does not consume its Message
    // ID.
    let mut forged = requests[0].payload.clone();
    forged[23] = 1;
    pair.inject_to_member(&forged);
    pair.drain_outputs();
    assert_eq!(inband_packets(&pair, true).len(), 2);
    send(&mut pair, ike_sa, &new_key()).expect("sent");
    expect_rekey(&mut pair);
}

#[test]
fn inband_rekey_is_applied_once_over_unreliable_link() {
    for seed in 1..30 {
        let mut pair = Pair::with_seed(member_config(), server_config(), seed);
        pair.expect_registration();
        let ike_sa = pair.open_registrations[0].0.ike_sa();
        (pair.link.loss_percent, pair.link.duplicate_percent) = (30, 30);
        pair.link.jitter = Duration::from_millis(200);
        send(&mut pair, ike_sa, &new_key()).expect("sent");
        let again = send(&mut pair, ike_sa, &new_key());
        assert_eq!(
            again,
            Err(InbandRekeyError::Unavailable),
            "only one inband rekey may be outstanding"
        );
        expect_rekey(&mut pair);
        pair.run_for(Duration::from_secs(60));
        let rekeyed = |event: &Event| matches!(event, Event::Rekeyed(_));
        assert!(!pair.member_events.iter().any(rekeyed), "seed {seed}");
        assert_eq!(confirmations(&pair), 1, "seed {seed}");
    }
}

#[test]
fn fragments_large_inband_rekey() {
    let mut config = server_config();
    config.fragment_size = 548;
    let mut pair = Pair::new(member_config(), config);
    pair.expect_registration();
    let ike_sa = pair.open_registrations[0].0.ike_sa();
    pair.link.jitter = Duration::from_millis(50);
    let spis: Vec<Spi> = (0..20).map(|number| Spi(0x1000 + number)).collect();
    let policy = |spi: &Spi| SaPolicy::Data(grants::data_policy(*spi));
    let rekey = InbandRekey::Keys {
        gsa: GroupSecurityAssociation {
            policies: spis.iter().map(policy).collect(),
            group_wide: Some(grants::group_wide(false)),
        },
        rekey: None,
        data: spis.iter().map(|spi| (*spi, sequential_key(7, 36))).collect(),
    };
    send(&mut pair, ike_sa, &rekey).expect("sent");
    assert_eq!(expect_rekey(&mut pair).data.len(), 20);
    let requests = inband_packets(&pair, false);
    assert!(requests.len() > 3 && requests.iter().all(|it| it.payload[16] == 53));
    // Only a duplicate of the first fragment triggers retransmission of the response.
    for (index, fragment) in requests.iter().enumerate() {
        let before = inband_packets(&pair, true).len();
        pair.inject_to_member(&fragment.payload);
        pair.drain_outputs();
        let response_count = inband_packets(&pair, true).len() - before;
        assert_eq!(response_count, usize::from(index == 0), "fragment {index}");
    }
}

#[test]
fn inband_deletes_behave_like_rekey_deletes() {
    let (mut pair, ike_sa) = registered_pair();
    let empty = send(&mut pair, ike_sa, &InbandRekey::Deletes(Vec::new()));
    assert!(matches!(empty, Err(InbandRekeyError::Content(_))));
    let named = InbandRekey::Deletes(vec![delete_data(grants::DATA_SPI)]);
    send(&mut pair, ike_sa, &named).expect("sent");
    let rekey = expect_rekey(&mut pair);
    assert!(rekey.gsa.is_none() && rekey.data.is_empty());
    assert_eq!(rekey.deletes.data, [grants::DATA_SPI]);
    pair.run_for(Duration::from_millis(100));
    let exclusion =
        InbandRekey::Deletes(vec![Delete::for_all_data_sas(), Delete::new_member_exclusion()]);
    send(&mut pair, ike_sa, &exclusion).expect("sent");
    let rekey = expect_rekey(&mut pair);
    assert!(rekey.deletes.all_data && rekey.deletes.excluded);
}

/// An inband rekey can replace the group's Rekey SA. The new SA inherits the AUTH_KEY.
#[test]
fn an_inband_rekey_can_replace_the_rekey_sa() {
    let signer = ed25519_private_key();
    let (mut pair, mut receiver) = registered_member(&signer, 0);
    let ike_sa = pair.open_registrations[0].0.ike_sa();
    let gsa = GroupSecurityAssociation {
        policies: vec![SaPolicy::Rekey(grants::rekey_policy(SECOND_REKEY_SPI, None))],
        group_wide: Some(grants::group_wide(false)),
    };
    let material = sequential_key(0x55, 68);
    let rekey = InbandRekey::Keys {
        gsa,
        rekey: Some((SECOND_REKEY_SPI, material.clone_secret())),
        data: Vec::new(),
    };
    send(&mut pair, ike_sa, &rekey).expect("sent");
    let rekey = expect_rekey(&mut pair);
    let new = receiver.handle_inband_rekey(pair.now, &rekey).expect("usable");
    assert_eq!(new, Some(SECOND_REKEY_SPI));
    assert_eq!(receiver.active_spi(), Some(SECOND_REKEY_SPI));
    let gsa = new_data_sa(Spi(0xc0ff_ee03));
    let key = sequential_key(7, 36);
    let message = gikev2::rekey::sender::RekeyMessage {
        spi: SECOND_REKEY_SPI,
        message_id: 0,
        gsa: Some(&gsa),
        keys: gikev2::rekey::sender::KeyUpdate {
            data: vec![(Spi(0xc0ff_ee03), &key)],
            ..Default::default()
        },
        deletes: &[],
        notifies: &[],
    };
    let over_new = gikev2::rekey::sender::build(&message, &rekey_sa_keys(&material), &signer, None);
    expect_accepted(&mut receiver, pair.now, &over_new.expect("a message"));
    // The old Rekey SA stays valid for the deactivation delay (DTD), unless it is explicitly
    // deleted by SPI.
    expect_accepted(&mut receiver, pair.now, &example_rekey(0, &signer, NO_FRAGMENTATION));
    pair.run_for(Duration::from_millis(100));
    let delete = InbandRekey::Deletes(vec![Delete::Rekey(vec![grants::REKEY_SPI])]);
    send(&mut pair, ike_sa, &delete).expect("sent");
    let rekey = expect_rekey(&mut pair);
    receiver.handle_inband_rekey(pair.now, &rekey).expect("usable");
    let late = receiver.handle_rekey(pair.now, &example_rekey(1, &signer, NO_FRAGMENTATION)[0]);
    assert!(late.is_err(), "{late:?}");
}

#[test]
fn key_server_rejects_attributes_forbidden_in_inband_rekey() {
    let (mut pair, ike_sa) = registered_pair();
    let mutated_rekey = |change: fn(&mut GroupSecurityAssociation)| {
        let mut gsa = GroupSecurityAssociation {
            policies: vec![
                SaPolicy::Rekey(grants::rekey_policy(SECOND_REKEY_SPI, None)),
                SaPolicy::Data(grants::data_policy(SPI)),
            ],
            group_wide: Some(GroupWidePolicy::default()),
        };
        change(&mut gsa);
        InbandRekey::Keys {
            gsa,
            rekey: Some((SECOND_REKEY_SPI, sequential_key(0x55, 68))),
            data: vec![(SPI, sequential_key(7, 36))],
        }
    };
    type Mutation = fn(&mut GroupSecurityAssociation);
    let changes: [(&str, Mutation); 5] = [
        ("GSA_INITIAL_MESSAGE_ID", |gsa| rekey_policy_mut(gsa).initial_message_id = Some(4)),
        ("GSA_NEXT_SPI of the Rekey SA", |gsa| {
            rekey_policy_mut(gsa).next_spis = vec![RekeySpi([9; 16])];
        }),
        ("GSA_NEXT_SPI of a data SA", |gsa| {
            if let Some(SaPolicy::Data(policy)) = gsa.policies.last_mut() {
                policy.next_spis = vec![Spi(0x9999)];
            }
        }),
        ("GCAUTH", |gsa| {
            *rekey_policy_mut(gsa) = grants::rekey_policy(SECOND_REKEY_SPI, Some(grants::ED25519));
        }),
        ("GWP_SENDER_ID_BITS", |gsa| gsa.group_wide = Some(grants::group_wide(true))),
    ];
    for (label, change) in changes {
        let outcome = send(&mut pair, ike_sa, &mutated_rekey(change));
        assert!(matches!(outcome, Err(InbandRekeyError::Content(_))), "{label}: {outcome:?}");
    }
    assert!(inband_packets(&pair, false).is_empty());
    send(&mut pair, ike_sa, &mutated_rekey(|_| {})).expect("the unmodified rekey is valid");
    assert_eq!(expect_rekey(&mut pair).data.len(), 1);
}

fn rekey_policy_mut(gsa: &mut GroupSecurityAssociation) -> &mut gikev2::wire::RekeySaPolicy {
    match gsa.policies.first_mut() {
        Some(SaPolicy::Rekey(policy)) => policy,
        other => panic!("{other:?}"),
    }
}

#[test]
fn delete_waits_for_inband_response_and_timeout_drops_ike_sa() {
    let (mut pair, ike_sa) = registered_pair();
    let started_at = pair.now;
    send(&mut pair, ike_sa, &new_key()).expect("sent");
    pair.server.delete_ike_sa(pair.now, ike_sa, &mut pair.entropy);
    expect_rekey(&mut pair);
    assert!(matches!(pair.run_until_event(), Event::Deleted));
    assert!(
        pair.now < started_at + Duration::from_secs(2),
        "the delete must not wait for the idle timeout"
    );
    assert_eq!(confirmations(&pair), 1);
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
    let gone = send(&mut pair, ike_sa, &new_key());
    assert_eq!(gone, Err(InbandRekeyError::Unavailable));

    let (mut pair, ike_sa) = registered_pair();
    pair.link.loss_percent = 100;
    send(&mut pair, ike_sa, &new_key()).expect("sent");
    pair.run_for(Duration::from_secs(200));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0));
    assert_eq!(confirmations(&pair), 0);
    let requests = inband_packets(&pair, false);
    assert!(requests.len() > 2);
    assert!(requests.iter().all(|it| it.payload == requests[0].payload));
}

#[test]
fn keep_ike_sa_deadline_survives_other_exchanges() {
    let (mut pair, ike_sa) = registered_pair();
    let end = pair.now + Duration::from_secs(100);
    pair.server.keep_ike_sa_open_until(ike_sa, end);
    let parameters = crate::support::registration_parameters();
    // This duration exceeds the normal idle timeout of an IKE SA.
    let idle = Duration::from_secs(15);

    send(&mut pair, ike_sa, &new_key()).expect("sent");
    expect_rekey(&mut pair);
    pair.run_for(idle);
    assert_eq!(pair.server.ike_sa_counts(), (1, 0), "after a rekey");

    let now = pair.now;
    let again = parameters.clone();
    assert!(pair.member.register(now, again, &mut pair.entropy));
    pair.expect_registration();
    pair.run_for(idle);
    assert_eq!(pair.server.ike_sa_counts(), (1, 0), "after a registration");

    let now = pair.now;
    let group = &parameters.group;
    assert!(pair.member.leave_group(now, group, false, &mut pair.entropy));
    assert!(matches!(pair.run_until_event(), Event::Left));
    pair.run_for(idle);
    assert_eq!(pair.server.ike_sa_counts(), (1, 0), "after leaving the group");

    let rejection = responder::RegistrationRejection::RegistrationFailed;
    pair.decide = Box::new(move |_| crate::support::Decision::Reject(rejection));
    let now = pair.now;
    assert!(pair.member.register(now, parameters, &mut pair.entropy));
    assert!(matches!(pair.run_until_event(), Event::Rejected(_)));
    pair.run_for(idle);
    assert_eq!(pair.server.ike_sa_counts(), (1, 0), "after a rejection");

    pair.run_for(Duration::from_secs(50));
    assert_eq!(pair.server.ike_sa_counts(), (0, 0), "the SA must close after the deadline");
}

#[test]
fn unregistered_member_ignores_inband_rekey() {
    let mut pair = Pair::new(member_config(), server_config());
    pair.decide = Box::new(|_| {
        crate::support::Decision::Reject(responder::RegistrationRejection::RegistrationFailed)
    });
    assert!(matches!(pair.run_until_event(), Event::Rejected(_)));
    let ike_sa = pair.open_registrations[0].0.ike_sa();
    send(&mut pair, ike_sa, &new_key()).expect("sent");
    pair.run_for(Duration::from_secs(3));
    assert!(pair.member_events.is_empty());
    assert!(inband_packets(&pair, true).is_empty());
}
