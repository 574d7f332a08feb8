//! Tests what the feed does to real packets. Each test has its own network namespaces.

mod attempts;
mod containers;
mod network_policies;
mod pair_keys;
mod services;

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};

use crds::feed::MigrationStep::{InboundOnly, InboundOptional};
use crds::feed::{ExposureReason, FORMER_MEMBER_TIMEOUT, Flow, FlowDirection};
use crds::services::ServiceProtocol::{Tcp, Udp};
use gm_core::member::traffic_plan::RuleOrigin;
use gm_firewall::layout::TableId;
use test_support::wait_until;

use super::*;
use crate::kernel::netfilter::{conntrack, has_table};
use crate::kernel::open_connections::udp_flows::has_untranslated;
use crate::test_support::rules::{GROUP, between_members, protect};
use crate::test_support::test_netns::{in_new_netns, ip, nft, runtime};
use crate::test_support::test_pod::Fate::{Encrypted, Plaintext};
use crate::test_support::test_pod::{OWN, TestPod, address, socket};

const PEER: &str = "10.1.0.2";
const SERVICE: &str = "10.96.0.7";

fn remove_peers(items: &mut FeedState) {
    (items.members, items.steps) = ([address(OWN)].into(), BTreeMap::new());
}

#[test]
#[ignore = "needs root"]
fn an_encrypted_flow_outlasts_the_block_of_a_former_member() {
    type End = fn(&mut TestPod, IpAddr);
    let ends: [End; 3] = [
        |pod, peer| pod.change(|it| it.reassigned = [peer].into()),
        |pod, _| {
            _ = pod.feed.update(|it| it.feed.handle_timeout(clock::now() + FORMER_MEMBER_TIMEOUT))
        },
        |pod, peer| {
            pod.change(|it| {
                it.members.insert(peer);
                it.steps.insert(peer, InboundOnly);
            })
        },
    ];
    for (peer, end_block) in ends.into_iter().flat_map(|it| [(PEER, it), ("fd01::1", it)]) {
        in_new_netns(move || {
            let mut pod = TestPod::start(&[peer]);
            let old = socket();
            let new = socket();
            assert_eq!(pod.send(&old, peer), Encrypted);
            pod.change(remove_peers);
            assert_eq!([&old, &new].map(|it| pod.send(it, peer)), [Encrypted; 2]);
            end_block(&mut pod, address(peer));
            pod.flush();
            assert_eq!([&old, &new].map(|it| pod.send(it, peer)), [Encrypted, Plaintext]);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_new_process_blocks_members_that_left_before_it_started() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER]);
        for _ in 0..2 {
            pod.restart(remove_peers);
            assert_eq!(pod.send(&socket(), PEER), Encrypted);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_migration_step_of_either_pod_releases_an_idle_flow() {
    for migrating in [PEER, OWN] {
        in_new_netns(move || {
            let mut pod = TestPod::start(&[PEER]);
            let flow = socket();
            pod.change(|it| it.steps = [(address(migrating), InboundOptional)].into());
            assert_eq!(pod.send(&flow, PEER), Encrypted);
            pod.change(|it| it.steps = [(address(migrating), InboundOnly)].into());
            pod.change(|it| {
                remove_peers(it);
                it.reassigned = [address(PEER)].into();
            });
            assert_eq!(pod.send(&flow, PEER), Plaintext);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_datagram_from_the_address_of_a_service_does_not_keep_a_flow_unencrypted() {
    for is_translated in [false, true] {
        in_new_netns(move || {
            let mut pod = TestPod::start(&[PEER]);
            let flow = socket();
            let translate = |pod: &mut TestPod| {
                pod.set_service(Udp, Some(SERVICE), [(address(PEER), 53).into()])
            };
            if is_translated {
                translate(&mut pod);
            }
            // The second datagram shows that the first has arrived.
            let client = (OWN, flow.local_addr().expect("bound").port());
            for port in [53, 54] {
                let node = pod.far_away(|| UdpSocket::bind((SERVICE, port)));
                node.and_then(|it| it.send_to(b"", client)).expect("sent");
            }
            while flow.recv_from(&mut [0]).expect("received").1.port() != 54 {}
            if !is_translated {
                translate(&mut pod);
            }
            assert_eq!(pod.send(&flow, SERVICE), Encrypted, "{is_translated}");
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_plaintext_flow_follows_its_service_between_the_node_and_the_pod() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        let flow = socket();
        let goes_to_node = |pod: &TestPod| {
            assert_eq!(pod.send(&flow, SERVICE), Plaintext);
            has_untranslated(&[(address(SERVICE), 53).into()].into()).expect("listed")
        };
        assert!(goes_to_node(&pod));
        pod.set_service(Udp, Some(SERVICE), [(address(PEER), 53).into()]);
        assert!(!goes_to_node(&pod));
        pod.change(|it| it.ports.clear());
        assert!(goes_to_node(&pod));
    });
}

#[test]
#[ignore = "needs root"]
fn an_encrypted_flow_outlasts_its_service() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER]);
        let flow = socket();
        pod.set_service(Udp, Some(SERVICE), [(address(PEER), 53).into()]);
        assert_eq!(pod.send(&flow, SERVICE), Encrypted);
        pod.set_service(Udp, Some(SERVICE), []);
        pod.change(|it| it.ports.clear());
        assert_eq!(pod.send(&flow, SERVICE), Encrypted);
    });
}

/// Opens a connection from the pod to port 53 of `to`, and returns both ends.
fn connect(pod: &TestPod, to: &str) -> (TcpStream, TcpStream) {
    let listener = pod.far_away(|| TcpListener::bind((to, 53))).expect("a server");
    (TcpStream::connect((to, 53)).expect("connected"), listener.accept().expect("accepted").0)
}

fn finish_resets(pod: &TestPod) {
    if let Some(vacated) = pod.feed.read(MemberFeed::poll_listing) {
        pod.feed.reset_connections(&vacated);
    }
}

/// Waits for the reset of `client`, and asserts that `server` has received no data.
fn expect_reset(pod: &TestPod, (client, server): &(TcpStream, TcpStream)) {
    wait_until("the reset", || {
        finish_resets(pod);
        client.take_error().expect("a socket").is_some()
    });
    server.set_nonblocking(true).expect("a socket");
    assert_eq!(server.peek(&mut [0]).map_err(|it| it.kind()), Err(ErrorKind::WouldBlock));
}

#[test]
#[ignore = "needs root"]
fn connections_that_the_node_translates_are_reset_when_encryption_starts() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[PEER, "10.1.0.3"]);
        pod.change(|it| it.steps = [(address(PEER), InboundOnly)].into());
        let [idle, mut busy] = [(); 2].map(|()| connect(&pod, SERVICE));
        pod.set_service(Tcp, Some(SERVICE), [PEER, "10.1.0.3"].map(|it| (address(it), 53).into()));
        assert!(pod.feed.lock_state().elements.resets.is_empty());
        assert_eq!(pod.feed.poll_new_report(&mut None).expect("a report").problems.len(), 1);

        pod.change(|it| it.steps = [(address(PEER), InboundOptional)].into());
        busy.0.write_all(b"secret").expect("queued");
        expect_reset(&pod, &busy);
        expect_reset(&pod, &idle);
        finish_resets(&pod);
        assert!(pod.feed.lock_state().elements.resets.is_empty());
    });
}

#[test]
#[ignore = "needs root"]
fn an_address_based_rule_also_resets_connections_that_the_node_translates() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        pod.set_policy(&protect(&["10.2.0.0/24".parse().expect("a network")]));
        let connection = connect(&pod, SERVICE);
        pod.set_service(Tcp, Some(SERVICE), [(address(PEER), 53).into()]);
        assert!(pod.feed.lock_state().elements.resets.is_empty());
        pod.set_policy(&protect(&["10.1.0.0/24".parse().expect("a network")]));
        expect_reset(&pod, &connection);
    });
}

#[test]
#[ignore = "needs root"]
fn a_new_owner_can_connect_at_once_and_gets_nothing_from_old_connections() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        let mut old = connect(&pod, PEER);
        pod.change(|it| it.members.extend([address(PEER)]));
        pod.change(remove_peers);
        // Conntrack forgets a half-closed connection after a minute.
        conntrack::delete_matching(|_| true).expect("deleted");

        let listener = TcpListener::bind((OWN, 80)).expect("a server");
        let new = pod.far_away(|| {
            ip("route add 10.1.0.9 dev far src 10.1.0.2");
            TcpStream::connect((OWN, 80)).expect("connected")
        });
        let mut accepted = listener.accept().expect("accepted").0;
        pod.change(|it| it.reassigned = [address(PEER)].into());
        pod.restart(|_| {});
        old.0.write_all(b"secret").expect("queued");
        expect_reset(&pod, &old);
        accepted.write_all(b"1").expect("written");
        assert!(accepted.take_error().expect("a socket").is_none());
        assert_eq!(new.peek(&mut [0]).expect("a response"), 1);
        assert_eq!(pod.send(&socket(), PEER), Plaintext);
    });
}

#[test]
#[ignore = "needs root"]
fn connections_to_former_members_are_reset_when_the_pod_stops_encrypting() {
    for leaves_earlier in [true, false] {
        in_new_netns(move || {
            let mut pod = TestPod::start(&[]);
            let dead = connect(&pod, PEER);
            let alive = connect(&pod, SERVICE);
            pod.change(|it| _ = it.members.insert(address(PEER)));
            (&dead.0).write_all(b"secret").expect("queued");
            if leaves_earlier {
                pod.change(remove_peers);
            }
            pod.change(|it| {
                remove_peers(it);
                it.steps = [(address(OWN), InboundOnly)].into();
            });
            expect_reset(&pod, &dead);
            (&alive.0).write_all(b"public").expect("sent");
            assert_eq!(alive.1.peek(&mut [0]).ok(), Some(1));
        });
    }
}

#[test]
#[ignore = "needs root"]
fn an_unencrypted_connection_to_an_address_that_the_feed_blocks_sends_no_more_plaintext() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&[]);
        let dead = connect(&pod, PEER);
        pod.change(|it| it.former_members = [address(PEER)].into());
        (&dead.0).write_all(b"secret").expect("queued");
        pod.change(|it| it.former_members.clear());
        expect_reset(&pod, &dead);
        assert_eq!(pod.send(&socket(), PEER), Plaintext);
    });
}

#[test]
#[ignore = "needs root"]
fn roster_is_installed_only_while_a_rule_needs_it() {
    in_new_netns(|| {
        let pod = TestPod::start(&[PEER]);
        let mut plan = between_members();
        pod.health.check_readiness().expect_err("the pod is not admitted yet");
        let feed = pod.feed.clone();
        std::thread::spawn(|| runtime().block_on(feed.run_timers()));
        pod.feed
            .handle_response(GROUP, Response::Admitted { pod: String::new(), behind: Vec::new() });
        wait_until("readiness", || pod.health.check_readiness().is_ok());

        pod.set_policy(&TrafficPlan::default());
        assert!(!has_table(&TableId::Roster.name("pod")));
        assert_eq!(pod.send(&socket(), PEER), Plaintext);
        assert!(pod.feed.prepare_policy(&plan));
        plan.entries[0].origin = RuleOrigin::Group(GROUP + 1);
        assert!(!pod.feed.prepare_policy(&plan), "this group has no feed");
    });
}

#[test]
#[ignore = "needs root"]
fn reports_plaintext_flows_and_outsider_overflow_keeps_member_flows() {
    in_new_netns(|| {
        let mut pod = TestPod::start(&["10.1.0.1"]);
        let member = address("10.1.0.1");
        pod.change(|it| it.steps = [(member, InboundOnly)].into());
        let client = UdpSocket::bind("0.0.0.0:0").expect("a client");
        let send = |to: IpAddr, ports: std::ops::Range<u16>| {
            for port in ports {
                client.send_to(b"", (to, port)).expect("sent");
            }
            pod.feed.update_report(true);
            pod.feed.poll_new_report(&mut None).expect("a report")
        };
        let report = send(member, 7..8);
        let flow = Flow {
            reason: ExposureReason::Migrating,
            direction: FlowDirection::Outbound,
            peer: member,
            protocol: 17,
            port: 7,
        };
        assert_eq!(
            (report.flows.len(), report.flows[0].0, report.seconds_since_overflow),
            (1, flow, None)
        );
        let report = send(address("10.1.0.2"), 1..2000);
        assert_eq!(report.flows[0].0.reason, ExposureReason::Outsider);
        assert!(report.seconds_since_overflow.is_some());
        assert_eq!(report.flows.len() + report.omitted_flows as usize, 512 + 1);
        assert_eq!(send(member, 8..9).omitted_flows, report.omitted_flows + 1);
    });
}
