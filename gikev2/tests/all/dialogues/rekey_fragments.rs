//! Tests of rekey fragments forged by another member, which has the KEK but not the signing key.

use gikev2::exchange::encrypted::seal_fragment;
use gikev2::rekey::receiver::Received;
use gikev2::wire::fragment::FragmentNumber;
use gikev2::wire::{Message, PayloadType};

use crate::support::grants;
use crate::support::group::{accepted, ed25519_private_key, long_rekey, member, rekey_sa_keys};

/// Forges fragment `number` of `total`, with the header of `genuine` and different content.
fn forged(genuine: &[u8], number: u16, total: u16) -> Vec<u8> {
    let header = Message::parse(genuine).expect("a message").header;
    let keys = rekey_sa_keys(&grants::rekey_material());
    let place = FragmentNumber { number, total };
    let content = [0; 100];
    let key = keys.encryption();
    seal_fragment(&header, key, [9; 8], PayloadType::DELETE, place, &content).expect("fits")
}

#[test]
fn what_another_member_sent_before_does_not_keep_a_rekey_from_being_put_together() {
    let (pair, mut receiver) = member(&ed25519_private_key(), 5);
    let genuine = long_rekey(5);
    let total = u16::try_from(genuine.len()).expect("few");
    assert!(total > 2);
    // Send forged fragments with several larger fragment counts, and finally with the genuine
    // count.
    for total in (total + 1..total + 9).chain([total]) {
        let forged = forged(&genuine[0], 1, total);
        let received = receiver.handle(pair.now, &forged);
        assert!(matches!(received, Ok(Received::Incomplete)), "{received:?}");
    }
    let message = accepted(&mut receiver, pair.now, &genuine);
    assert_eq!(message.message_id, 5);
}

#[test]
fn a_forged_last_fragment_costs_no_copy_of_the_rekey() {
    let (pair, mut receiver) = member(&ed25519_private_key(), 5);
    let genuine = long_rekey(5);
    let total = u16::try_from(genuine.len()).expect("few");
    let forged = forged(&genuine[0], total, total);
    let received = receiver.handle(pair.now, &forged);
    assert!(matches!(received, Ok(Received::Incomplete)), "{received:?}");
    let (last, others) = genuine.split_last().expect("fragments");
    let refused = others
        .iter()
        .filter(|datagram| receiver.handle(pair.now, datagram).is_err());
    assert_eq!(
        refused.count(),
        1,
        "only the reassembly with the forged fragment must fail"
    );
    let message = accepted(&mut receiver, pair.now, std::slice::from_ref(last));
    assert_eq!(message.message_id, 5);
    // Every fragment of a retransmission is recognized as a duplicate.
    for datagram in &genuine {
        let received = receiver.handle(pair.now, datagram);
        let duplicate = matches!(received, Ok(Received::Duplicate { .. }));
        assert!(duplicate, "{received:?}");
    }
}
