//! Tests of rekey fragments forged by another member, which has the KEK but not the signing key.

use gikev2::exchange::encrypted::seal_fragment;
use gikev2::rekey::receiver::RekeyOutcome;
use gikev2::wire::fragment::FragmentNumber;
use gikev2::wire::{Message, PayloadType};

use crate::support::grants;
use crate::support::group::{
    ed25519_private_key, expect_accepted, fragmented_rekey, registered_member, rekey_sa_keys,
};

/// Forges fragment `number` of `total`, with the header of `genuine` and different content.
fn forge_fragment(genuine: &[u8], number: u16, total: u16) -> Vec<u8> {
    let header = Message::parse(genuine).expect("a message").header;
    let keys = rekey_sa_keys(&grants::rekey_material());
    let position = FragmentNumber { number, total };
    let content = [0; 100];
    let key = keys.encryption_key();
    seal_fragment(&header, key, [9; 8], PayloadType::DELETE, position, &content).expect("fits")
}

#[test]
fn earlier_forged_fragments_do_not_block_reassembly() {
    let (pair, mut receiver) = registered_member(&ed25519_private_key(), 5);
    let genuine = fragmented_rekey(5);
    let total = u16::try_from(genuine.len()).expect("few");
    assert!(total > 2);
    // Send forged fragments with several larger fragment counts, and finally with the genuine
    // count.
    for total in (total + 1..total + 9).chain([total]) {
        let forged = forge_fragment(&genuine[0], 1, total);
        let received = receiver.handle_rekey(pair.now, &forged);
        assert!(matches!(received, Ok(RekeyOutcome::Incomplete)), "{received:?}");
    }
    let message = expect_accepted(&mut receiver, pair.now, &genuine);
    assert_eq!(message.message_id, 5);
}

#[test]
fn forged_last_fragment_does_not_require_retransmission() {
    let (pair, mut receiver) = registered_member(&ed25519_private_key(), 5);
    let genuine = fragmented_rekey(5);
    let total = u16::try_from(genuine.len()).expect("few");
    let forged = forge_fragment(&genuine[0], total, total);
    let received = receiver.handle_rekey(pair.now, &forged);
    assert!(matches!(received, Ok(RekeyOutcome::Incomplete)), "{received:?}");
    let (last, others) = genuine.split_last().expect("fragments");
    let rejected =
        others.iter().filter(|datagram| receiver.handle_rekey(pair.now, datagram).is_err());
    assert_eq!(rejected.count(), 1, "only the reassembly with the forged fragment must fail");
    let message = expect_accepted(&mut receiver, pair.now, std::slice::from_ref(last));
    assert_eq!(message.message_id, 5);
    // Every fragment of a retransmission is recognized as a duplicate.
    for datagram in &genuine {
        let received = receiver.handle_rekey(pair.now, datagram);
        let duplicate = matches!(received, Ok(RekeyOutcome::Duplicate { .. }));
        assert!(duplicate, "{received:?}");
    }
}
