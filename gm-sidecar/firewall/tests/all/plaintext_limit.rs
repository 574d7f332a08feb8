//! A pod that limits its outgoing plaintext.

use std::sync::Arc;

use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use crds::plaintext::OutgoingPlaintext::{self, Allow, AllowPublic, Deny};
use gm_feed::Peer;
use gm_firewall::Reason::PlaintextForbidden;
use gm_firewall::layout::TableId;
use gm_firewall::trace::Fate::{Delivered, Dropped, Encrypted, Plaintext};
use gm_firewall::trace::Origin::Decrypted;

use crate::members::{network, plaintext_limit, pod};
use crate::traced::{Member, WIRE, address};

const ENCRYPTING: &str = "10.1.0.2";
const MIGRATING: &str = "10.1.0.3";
const OUTSIDER: &str = "10.1.0.4";

fn limited_pod(limit: OutgoingPlaintext) -> Member {
    let mut rules = pod();
    (rules.pod.announcements, rules.pod.network_policies) = (None, None);
    rules.pod.plaintext_limit = plaintext_limit(limit);
    rules.pod.hosts.networks.insert(network("198.51.100.128/25"), InboundOnly);
    let mut member = Member::new(rules);
    member.change(|_, elements| {
        elements.peers.set(address(ENCRYPTING), Some(Peer::Member(Bidirectional)));
        elements.peers.set(address(MIGRATING), Some(Peer::Member(InboundOnly)));
        elements.internal = Arc::new([address("198.51.100.9")].into());
    });
    member
}

#[test]
fn only_exceptions_and_public_addresses_get_plaintext() {
    // Each destination has the strictest limit that lets plaintext pass.
    for (destination, strictest) in [
        ("10.5.0.1", Deny),
        ("198.51.100.1", AllowPublic),
        (OUTSIDER, Allow),
        (MIGRATING, Allow),
        // A pod, a load balancer and a network behind a gateway, which all look public.
        ("203.0.113.7", Allow),
        ("198.51.100.9", Allow),
        ("198.51.100.200", Allow),
        // The pod networks of this family are unknown.
        ("2001:db8::1", Allow),
    ] {
        for limit in [Allow, AllowPublic, Deny] {
            let member = limited_pod(limit);
            let expected = if limit <= strictest { Plaintext } else { Dropped(PlaintextForbidden) };
            for mut member in [member.without(TableId::Roster), member] {
                assert_eq!(member.send(address(destination)), expected, "{destination} {limit:?}");
            }
        }
    }
    assert_eq!(limited_pod(Deny).send(address(ENCRYPTING)), Encrypted);
}

#[test]
fn a_response_travels_as_the_last_request_did() {
    let mut member = limited_pod(Deny);
    assert_eq!(member.receive(address(OUTSIDER), WIRE), Delivered);
    assert_eq!(member.send(address(OUTSIDER)), Plaintext);

    // This pod's roster is behind, and says that the caller still sends plaintext.
    let caller = address(MIGRATING);
    assert_eq!(member.receive(caller, Decrypted), Delivered);
    assert_eq!(member.send(caller), Encrypted);
    assert_eq!(member.without(TableId::Roster).send(caller), Dropped(PlaintextForbidden));
    assert_eq!(member.receive(caller, WIRE), Delivered);
    assert_eq!(member.send(caller), Plaintext);

    member.change(|rules, _| rules.pod.denies_outsiders = true);
    assert_eq!(member.send(address(OUTSIDER)), Dropped(PlaintextForbidden));
    assert_eq!(member.send(caller), Plaintext);
}

#[test]
fn a_pod_that_has_stopped_encrypting_has_no_limit() {
    let mut member = limited_pod(Deny);
    member.change(|rules, _| rules.pod.step = InboundOnly);
    assert_eq!(member.send(address(OUTSIDER)), Plaintext);
    assert_eq!(member.rules().outgoing_plaintext(), Allow);
}
