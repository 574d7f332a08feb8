//! Tests that private-use values are exchanged only between peers that both sent the getvpn Vendor
//! ID.

use std::time::{Duration, Instant};

use gikev2::crypto::signature::Signer;
use gikev2::initiator::Registration;
use gikev2::rekey::receiver::Receiver;
use gikev2::rekey::sender::{KeyUpdate, NewRekeySaKey};
use gikev2::responder::RegistrationResponse;
use gikev2::wire::private::{PrivateUseMode, VENDOR_ID};
use gikev2::wire::{
    AccessList, Attribute, Direction, Encapsulation, GroupSecurityAssociation, GroupWidePolicy,
    RekeySpi, SaPolicy, Spi,
};

use crate::support::group::{
    build_rekey, delete_data, ed25519_private_key, expect_accepted, new_data_sa,
};
use crate::support::{Decision, Pair, grants, member_config, server_config};

const PRIVATE_ATTRIBUTE: Attribute = Attribute::Short { attribute_type: 20_000, value: 1 };

/// Sets every private attribute.
fn set_private_attributes(gsa: &mut GroupSecurityAssociation) {
    for policy in &mut gsa.policies {
        match policy {
            SaPolicy::Rekey(policy) => policy.unknown = vec![PRIVATE_ATTRIBUTE],
            SaPolicy::Data(policy) => {
                policy.activation_delay_ms = Some(1_000);
                policy.association = Some(1);
                policy.pseudotime_window_ms = Some(5_000);
                policy.encapsulation = Some(Encapsulation::Raw);
                policy.lifetime_kilobytes = Some(1 << 20);
                policy.unknown = vec![PRIVATE_ATTRIBUTE];
            }
        }
    }
    let group_wide = gsa.group_wide.get_or_insert_with(GroupWidePolicy::default);
    group_wide.pseudotime_ms = Some(1);
    group_wide.access_list = Some(AccessList::default());
    group_wide.direction = Some(Direction::ReceiveOnly);
    group_wide.policy_revision = Some(3);
    group_wide.unknown = vec![PRIVATE_ATTRIBUTE];
}

fn grant(signer: &dyn Signer) -> RegistrationResponse {
    let algorithm = signer.algorithm().algorithm_identifier();
    let mut grant = grants::with_auth_key(algorithm, signer.public_key_spki().to_vec());
    set_private_attributes(&mut grant.gsa);
    grant
}

fn vendor_id_sent(pair: &Pair, to_server: bool) -> bool {
    pair.wire
        .iter()
        .filter(|it| it.to_server == to_server)
        .any(|it| it.payload.windows(VENDOR_ID.len()).any(|bytes| bytes == VENDOR_ID))
}

#[test]
fn no_private_values_are_exchanged_without_vendor_id() {
    let mut member = member_config();
    member.private_extensions = false;
    let mut pair = Pair::new(member, server_config());
    pair.decide = Box::new(|request| {
        assert!(
            !request.supports_rekey_acks,
            "rekey acknowledgements require the private extensions"
        );
        Decision::accept(grant(&ed25519_private_key()))
    });
    let registration = pair.expect_registration();
    assert!(!vendor_id_sent(&pair, true) && !vendor_id_sent(&pair, false));
    // Any private attribute that was sent would appear among the member's unknown attributes.
    assert_eq!(registration.gsa, grants::default_grant().gsa);
    assert_eq!(registration.registration_id, None);

    // For comparison, repeat with a member that sends the Vendor ID.
    let mut pair = Pair::new(member_config(), server_config());
    pair.decide = Box::new(|_| Decision::accept(grant(&ed25519_private_key())));
    let registration = pair.expect_registration();
    assert!(vendor_id_sent(&pair, true) && vendor_id_sent(&pair, false));
    let mut filled = grants::default_grant().gsa;
    set_private_attributes(&mut filled);
    assert_eq!(registration.gsa, filled);
    assert_eq!(registration.registration_id, Some(grants::REGISTRATION_ID));
}

/// Registers with a key server that has private extensions enabled or disabled. Returns the current
/// time, the registration and the rekey receiver.
fn register(is_getvpn: bool) -> (Instant, Box<Registration>, Receiver) {
    let mut server = server_config();
    server.private_extensions = is_getvpn;
    let mut pair = Pair::new(member_config(), server);
    pair.decide = Box::new(|_| Decision::accept(grant(&ed25519_private_key())));
    let mut registration = pair.expect_registration();
    let receiver = Receiver::from_registration(pair.now, &mut registration)
        .expect("usable")
        .expect("a Rekey SA");
    (pair.now, registration, receiver)
}

/// All members receive the same GSA_REKEY, so rekeys in a mixed-vendor group contain private
/// attributes. A member must ignore them if its key server did not send the Vendor ID.
#[test]
fn ignores_private_values_in_third_party_rekeys() {
    for is_getvpn in [true, false] {
        let (now, registration, mut receiver) = register(is_getvpn);
        assert_eq!(registration.private, PrivateUseMode::for_peer(is_getvpn));
        let spi = Spi(0xc0ff_ee02);
        let mut gsa = new_data_sa(spi);
        set_private_attributes(&mut gsa);
        let key = grants::sequential_key(7, 36);
        let keys = KeyUpdate { data: vec![(spi, &key)], ..KeyUpdate::default() };
        let rekey = build_rekey(0, Some(&gsa), keys, &[], &ed25519_private_key());
        let message = expect_accepted(&mut receiver, now, &[rekey]);
        assert_eq!(message.acknowledgement.is_some(), is_getvpn);
        let received_gsa = message.gsa.expect("a policy");
        if is_getvpn {
            assert_eq!(received_gsa, gsa);
        } else {
            let policy = received_gsa.data_sa_policies().next().expect("a data SA");
            assert_eq!((policy.association, policy.activation_delay_ms), (None, None));
            assert_eq!((policy.encapsulation, policy.pseudotime_window_ms), (None, None));
            assert_eq!(received_gsa.without_private_attributes(), new_data_sa(spi));
        }
    }
}

/// A getvpn key server sends the deactivation delay whenever it changes, so the previous value
/// applies if it is absent. For third-party key servers, an absent delay means zero
/// (RFC 9838 §4.4.3.1.1).
#[test]
fn third_party_rekey_sa_retires_immediately_without_explicit_delay() {
    let signer = ed25519_private_key();
    for is_getvpn in [true, false] {
        let (now, _, mut receiver) = register(is_getvpn);
        let successor = RekeySpi([9; 16]);
        let gsa = GroupSecurityAssociation {
            policies: vec![SaPolicy::Rekey(grants::rekey_policy(successor, None))],
            group_wide: None,
        };
        let material = grants::sequential_key(0x55, 68);
        let keys = KeyUpdate {
            rekey: Some((successor, NewRekeySaKey::Plain(&material))),
            ..KeyUpdate::default()
        };
        let change = build_rekey(0, Some(&gsa), keys, &[], &signer);
        expect_accepted(&mut receiver, now, &[change]);
        let deletion = [delete_data(grants::DATA_SPI)];
        let rekey_on_old_sa = build_rekey(1, None, KeyUpdate::default(), &deletion, &signer);
        let later = now + Duration::from_secs(1);
        assert_eq!(receiver.handle_rekey(later, &rekey_on_old_sa).is_ok(), is_getvpn);
    }
}
