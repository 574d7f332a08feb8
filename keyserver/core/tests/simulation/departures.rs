//! Tests of members that terminate without deregistering and are removed through the admin API.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use keyserver_core::audit::AuditEvent;
use keyserver_core::server::{AdminRequest, AdminResponse};

use crate::world::{GROUP, GROUP_ID, World, policy};

/// Exchange type of GSA_REKEY.
const GSA_REKEY: u8 = 41;

fn report_departed(world: &mut World, registration_id: u64) {
    let request =
        AdminRequest::Departed { group: GROUP.to_owned(), registration_ids: vec![registration_id] };
    assert_eq!(world.admin(request), Ok(AdminResponse::Done));
}

/// Returns the number of departed members that know keys that are still in use.
fn departed_count(world: &mut World) -> usize {
    let group = world.primary().state().group(GROUP_ID).expect("the group");
    group.members.former_member_leaves().len()
}

#[test]
fn departed_member_is_not_sent_rekeys_or_reported_as_unresponsive() {
    let mut world = World::new(3, 180);
    world.put_policy(&policy()).expect("accepted");
    world.join(3);
    let gone = world.member(2);
    gone.online = false;
    let address = gone.address;
    let registration = gone.registration_id.expect("registered");
    let generation = world.status().generation;
    report_departed(&mut world, registration);
    let status = world.status();
    assert_eq!((status.members, status.generation), (2, generation));
    let left = world.audit.iter().filter(|event| {
        matches!(event, AuditEvent::Left { identity, .. } if identity == "FQDN:m-2.member.getvpn")
    });
    assert_eq!(left.count(), 1, "expected one Left audit event");

    let sent = Rc::new(Cell::new(0));
    let seen = sent.clone();
    world.should_drop = Box::new(move |datagram| {
        if datagram.remote == address && datagram.payload.get(18) == Some(&GSA_REKEY) {
            seen.set(seen.get() + 1);
        }
        false
    });
    world.advance(Duration::from_secs(60));
    assert!(!world.member(1).rekeys.is_empty());
    assert_eq!(sent.get(), 0);
    let missed = |event: &AuditEvent| matches!(event, AuditEvent::Delivered { unacknowledged: silent, .. } if *silent > 0);
    assert!(!world.audit.iter().any(missed));

    // The next KEK rekey excludes the departed member.
    assert_eq!(departed_count(&mut world), 1);
    let request =
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: false, key_encryption_key: true };
    world.admin(request).expect("a rekey");
    assert_eq!(departed_count(&mut world), 0);
}

#[test]
fn departure_of_old_registration_keeps_reregistered_member() {
    let mut world = World::new(1, 181);
    world.put_policy(&policy()).expect("accepted");
    world.join(2);
    let earlier = world.member(2).registration_id.expect("registered");
    world.reregister(2, 0);
    world.settle();
    assert_eq!(world.member(2).registrations, 2);
    report_departed(&mut world, earlier);
    assert_eq!(world.status().members, 2);
    let present = world.member(2).registration_id.expect("registered");
    report_departed(&mut world, present);
    assert_eq!(world.status().members, 1);
}
