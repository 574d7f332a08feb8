//! Tests of registration through NAT (RFC 3947).

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use gdoi::initiator::{self, Initiator};
use gdoi::responder::{self, PreSharedKeys, RegistrationRequest, Responder};
use gikev2::Secret;
use gikev2::wire::Identification;
use test_support::SeededEntropy;

use crate::support::{group, member_address, member_config, server_address, shared_key};

const TRANSLATOR: [u8; 4] = [198, 51, 100, 77];
const SERVICE: [u8; 4] = [203, 0, 113, 9];

struct AnyAddress(Secret);

impl PreSharedKeys for AnyAddress {
    fn key(&self, _: IpAddr) -> Option<&Secret> {
        Some(&self.0)
    }
}

/// The address of each peer as seen by the other peer.
struct Way {
    member: fn(SocketAddr) -> SocketAddr,
    server: IpAddr,
}

fn translated(inside: SocketAddr) -> SocketAddr {
    (TRANSLATOR, 40_000 + inside.port()).into()
}

/// Runs a registration to completion. Returns the initiator and, if the registration succeeded, the
/// request seen by the key server.
fn register(config: initiator::Config, way: &Way) -> (Initiator, Option<RegistrationRequest>) {
    let (now, entropy) = (Instant::now(), &mut SeededEntropy::new(3));
    let mut server = Responder::new(responder::Config::new(Box::new(AnyAddress(shared_key()))));
    let remote = SocketAddr::new(way.server, 848);
    let mut member = Initiator::new(config, member_address(), remote, now, entropy);
    let (mut asked, mut registered) = (None, false);
    while let Some(sent) = member.poll_transmit() {
        assert_eq!(
            sent.payload.starts_with(&[0; 4]),
            sent.remote.port() == 4500
        );
        let local = SocketAddr::new(server_address().ip(), sent.remote.port());
        let source = (way.member)(sent.local);
        server.handle_datagram(now, local, source, &sent.payload, entropy);
        match server.poll_event() {
            Some(responder::Event::Registration { handle, request }) => {
                asked = Some(*request);
                server
                    .offer(handle, group::policy(), entropy)
                    .expect("a pending registration");
            }
            Some(responder::Event::Accepted { handle, .. }) => {
                server.deliver(handle, &group::keys(), 0).expect("it waits");
            }
            _ => {}
        }
        let Some(answer) = server.poll_transmit() else {
            break;
        };
        assert_eq!((answer.local, answer.remote), (local, source));
        member.handle_datagram(now, sent.local, sent.remote, &answer.payload, entropy);
        match member.poll_event() {
            Some(initiator::Event::Policy(_)) => assert!(member.accept(now, 1, entropy)),
            Some(initiator::Event::Registered(_)) => registered = true,
            other => assert!(other.is_none(), "{other:?}"),
        }
    }
    (member, asked.filter(|_| registered))
}

fn traversing() -> initiator::Config {
    let mut config = member_config();
    config.nat_traversal_port = Some(4500);
    config
}

#[test]
fn without_a_nat_the_ports_stay() {
    let way = Way {
        member: |inside| inside,
        server: server_address().ip(),
    };
    let (member, request) = register(traversing(), &way);
    assert_eq!(request.expect("registered").remote, member_address());
    assert_eq!(member.addresses(), (member_address(), server_address()));
    assert!(!member.is_behind_nat());
}

#[test]
fn a_member_behind_a_nat_moves_to_port_4500_and_is_known_by_the_address_of_its_key() {
    // The second NAT maps the initial source port to 4500, which normally implies a non-ESP marker.
    let to_4500 = |inside: SocketAddr| (TRANSLATOR, 4500 + inside.port() - 848).into();
    for member in [translated, to_4500] {
        let way = Way {
            member,
            server: server_address().ip(),
        };
        let mut config = traversing();
        config.identity = Some(Identification::address([192, 0, 2, 1].into()));
        let (initiator, request) = register(config, &way);
        let request = request.expect("registered");
        assert_eq!(request.identity, Identification::address(TRANSLATOR.into()));
        let (local, remote) = initiator.addresses();
        assert_eq!((local.port(), remote.port()), (4500, 4500));
        assert_eq!((request.local, request.remote), (remote, member(local)));
        assert!(initiator.is_behind_nat());
    }
}

#[test]
fn a_key_server_behind_a_nat_is_accepted_by_members_that_find_the_nat() {
    let way = Way {
        member: |inside| inside,
        server: SERVICE.into(),
    };
    let (member, request) = register(traversing(), &way);
    let identity = request.expect("registered").identity;
    assert_eq!(identity, Identification::address(member_address().ip()));
    assert_eq!(member.addresses().1, (SERVICE, 4500).into());
    assert!(!member.is_behind_nat());
    assert_eq!(register(member_config(), &way).1, None);
}

#[test]
fn a_member_that_does_not_traverse_nat_must_name_the_address_that_it_comes_from() {
    let way = Way {
        member: translated,
        server: server_address().ip(),
    };
    let (member, request) = register(member_config(), &way);
    assert_eq!((member.addresses().0, request), (member_address(), None));
}
