//! Tests of registration through NAT (RFC 3947).

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use gdoi::initiator::{self, Initiator};
use gdoi::responder::{self, PreSharedKeys, RegistrationRequest, Responder};
use gikev2::Secret;
use gikev2::wire::Identification;
use test_support::SeededEntropy;

use crate::support::{group, member_address, member_config, server_address, shared_key};

const NAT_ADDRESS: [u8; 4] = [198, 51, 100, 77];
const SERVICE_ADDRESS: [u8; 4] = [203, 0, 113, 9];

struct WildcardPsk(Secret);

impl PreSharedKeys for WildcardPsk {
    fn key(&self, _: IpAddr) -> Option<&Secret> {
        Some(&self.0)
    }
}

/// The address of each peer as seen by the other peer.
struct NatMapping {
    member: fn(SocketAddr) -> SocketAddr,
    server: IpAddr,
}

fn source_nat(inside: SocketAddr) -> SocketAddr {
    (NAT_ADDRESS, 40_000 + inside.port()).into()
}

/// Runs a registration to completion. Returns the initiator and, if the registration succeeded, the
/// request seen by the key server.
fn register(
    config: initiator::Config,
    mapping: &NatMapping,
) -> (Initiator, Option<RegistrationRequest>) {
    let now = Instant::now();
    let entropy = &mut SeededEntropy::new(3);
    let mut server = Responder::new(responder::Config::new(Box::new(WildcardPsk(shared_key()))));
    let remote = SocketAddr::new(mapping.server, 848);
    let mut member = Initiator::new(config, member_address(), remote, now, entropy);
    let mut seen_request = None;
    let mut registered = false;
    while let Some(sent) = member.poll_transmit() {
        assert_eq!(sent.payload.starts_with(&[0; 4]), sent.remote.port() == 4500);
        let local = SocketAddr::new(server_address().ip(), sent.remote.port());
        let source = (mapping.member)(sent.local);
        server.handle_datagram(now, local, source, &sent.payload, entropy);
        match server.poll_event() {
            Some(responder::Event::Registration { handle, request }) => {
                seen_request = Some(*request);
                server
                    .send_policy(handle, group::policy(), entropy)
                    .expect("a pending registration");
            }
            Some(responder::Event::Accepted { handle, .. }) => {
                server.send_keys(handle, &group::keys(), 0).expect("it waits");
            }
            _ => {}
        }
        let Some(response) = server.poll_transmit() else {
            break;
        };
        assert_eq!((response.local, response.remote), (local, source));
        member.handle_datagram(now, sent.local, sent.remote, &response.payload, entropy);
        match member.poll_event() {
            Some(initiator::Event::Policy(_)) => assert!(member.accept_policy(now, 1, entropy)),
            Some(initiator::Event::Registered(_)) => registered = true,
            other => assert!(other.is_none(), "{other:?}"),
        }
    }
    (member, seen_request.filter(|_| registered))
}

fn nat_traversal_config() -> initiator::Config {
    let mut config = member_config();
    config.nat_traversal_port = Some(4500);
    config
}

#[test]
fn keeps_ports_without_nat() {
    let mapping = NatMapping { member: |inside| inside, server: server_address().ip() };
    let (member, request) = register(nat_traversal_config(), &mapping);
    assert_eq!(request.expect("registered").remote, member_address());
    assert_eq!(member.socket_addresses(), (member_address(), server_address()));
    assert!(!member.is_behind_nat());
}

#[test]
fn member_behind_nat_uses_port_4500_and_is_identified_by_nat_address() {
    // The second NAT maps the initial source port to 4500, which normally implies a non-ESP marker.
    let to_4500 = |inside: SocketAddr| (NAT_ADDRESS, 4500 + inside.port() - 848).into();
    for member in [source_nat, to_4500] {
        let mapping = NatMapping { member, server: server_address().ip() };
        let mut config = nat_traversal_config();
        config.identity = Some(Identification::from_ip_address([192, 0, 2, 1].into()));
        let (initiator, request) = register(config, &mapping);
        let request = request.expect("registered");
        assert_eq!(request.identity, Identification::from_ip_address(NAT_ADDRESS.into()));
        let (local, remote) = initiator.socket_addresses();
        assert_eq!((local.port(), remote.port()), (4500, 4500));
        assert_eq!((request.local, request.remote), (remote, member(local)));
        assert!(initiator.is_behind_nat());
    }
}

#[test]
fn key_server_behind_nat_requires_nat_detection() {
    let mapping = NatMapping { member: |inside| inside, server: SERVICE_ADDRESS.into() };
    let (member, request) = register(nat_traversal_config(), &mapping);
    let identity = request.expect("registered").identity;
    assert_eq!(identity, Identification::from_ip_address(member_address().ip()));
    assert_eq!(member.socket_addresses().1, (SERVICE_ADDRESS, 4500).into());
    assert!(!member.is_behind_nat());
    assert_eq!(register(member_config(), &mapping).1, None);
}

#[test]
fn member_behind_nat_fails_without_nat_traversal() {
    let mapping = NatMapping { member: source_nat, server: server_address().ip() };
    let (member, request) = register(member_config(), &mapping);
    assert_eq!((member.socket_addresses().0, request), (member_address(), None));
}
