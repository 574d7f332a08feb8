//! Tests of when key servers and members send datagrams and when they stay idle.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use crds::policy::{GroupPolicy, RekeyTransport};
use keyserver_core::server::AdminRequest;

use crate::world::{GROUP, Member, World, multicast, policy};

/// Exchange type of IKE_SA_INIT (RFC 7296).
const IKE_SA_INIT: u8 = 34;
const GSA_REKEY: u8 = 41;
const REKEY_ACK: u8 = 240;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Returns a policy with a traffic key lifetime of one hour.
fn long_lived_policy() -> GroupPolicy {
    let mut policy = policy();
    policy.security_associations[0].lifetime_ms = 3_600_000;
    policy.rekey.kek_lifetime_seconds = 86_400;
    policy
}

fn rekey(world: &mut World) {
    let request =
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: false, key_encryption_key: false };
    world.admin(request).expect("a rekey");
}

// GET VPN row 73
#[test]
fn between_two_rekeys_key_servers_and_members_send_nothing_to_each_other() {
    let mut world = World::new(3, 140);
    world.put_policy(&long_lived_policy()).expect("accepted");
    world.join(8);
    let sent: Rc<RefCell<Vec<u8>>> = Rc::default();
    let seen = sent.clone();
    world.should_drop = Box::new(move |datagram| {
        seen.borrow_mut().push(datagram.payload[18]);
        false
    });
    // Wait for the registration IKE SAs to close. No messages are expected for most of an hour
    // after that.
    world.advance(seconds(60));
    sent.borrow_mut().clear();
    world.member(8).online = false;
    world.advance(seconds(3_000));
    assert_eq!(*sent.borrow(), Vec::<u8>::new(), "no datagrams should be sent between rekeys");
    assert_eq!(
        world.status().members,
        8,
        "an offline member should stay registered until it misses rekeys"
    );
    rekey(&mut world);
    world.advance(seconds(10));
    let rekeying = [GSA_REKEY, REKEY_ACK];
    assert!(sent.borrow().len() > 8);
    assert!(sent.borrow().iter().all(|kind| rekeying.contains(kind)));
    world.reregister(1, 0);
    world.settle();
    assert!(sent.borrow().contains(&IKE_SA_INIT), "the capture should record a new registration");
}

/// Returns the time between the first and the last installation of a rekey among 100 members that
/// send no acknowledgements.
fn measure_install_spread(transport: RekeyTransport) -> Duration {
    let mut world = World::new(3, 141);
    let mut policy = long_lived_policy();
    policy.rekey.transport = transport;
    policy.rekey.batch_size = 1;
    world.put_policy(&policy).expect("accepted");
    for number in 1..=100 {
        let mut member = Member::with_number(number);
        member.acknowledges = false;
        world.add_member(member, usize::from(number) % 3);
    }
    world.settle();
    world.submit_admin(
        0,
        AdminRequest::Rekey { group: GROUP.to_owned(), replace: false, key_encryption_key: false },
    );
    let start = world.now;
    let mut installed: BTreeMap<IpAddr, Instant> = BTreeMap::new();
    loop {
        world.settle();
        for member in world.members.values() {
            if !member.rekeys.is_empty() {
                installed.entry(member.ip()).or_insert(world.now);
            }
        }
        if installed.len() == world.members.len() {
            break;
        }
        assert!(world.now < start + seconds(60), "{}", installed.len());
        world.advance(Duration::from_millis(5));
    }
    let first = installed.values().min().expect("at least one member installed the rekey");
    let last = installed.values().max().expect("at least one member installed the rekey");
    *last - *first
}

// GET VPN row 84
#[test]
fn a_hundred_members_install_a_multicast_rekey_at_nearly_the_same_time() {
    let multicast_spread = measure_install_spread(multicast());
    assert!(multicast_spread < seconds(1), "{multicast_spread:?}");
    // Unicast takes longer, because the rekey is sent to one member at a time.
    let unicast_spread = measure_install_spread(RekeyTransport::Unicast);
    assert!(unicast_spread > seconds(2), "{unicast_spread:?}");
}
