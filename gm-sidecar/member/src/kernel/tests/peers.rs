//! Checks on the real kernel that a member drops exactly the plaintext that another would encrypt.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::{Config, RngSeed, TestRunner};
use socket2::SockRef;
use test_support::wait_until;

use crate::kernel::netfilter::{connect, messages};
use crate::test_support::rules::GROUP;
use crate::test_support::test_netns::{in_new_netns, ip, nft};
use crate::test_support::test_pod::{Fate, OWN, TestPod, address};

/// This pod and another member, by IP version.
const PAIRS: [[&str; 2]; 2] = [[OWN, "10.1.0.2"], ["fd01::9", "fd01::1"]];
/// Each destination as this pod sends to it, and its counterpart when the other member sends.
const DESTINATIONS: [[&str; 2]; 11] = [
    ["10.1.0.2", OWN],
    ["fd01::1", "fd01::9"],
    // Second addresses, which the roster lacks.
    ["10.1.0.3", "10.1.0.10"],
    ["10.1.0.255"; 2],
    ["255.255.255.255"; 2],
    ["224.0.0.251"; 2],
    ["239.1.1.1"; 2],
    ["239.2.2.2"; 2],
    ["ff02::fb"; 2],
    ["ff15::1"; 2],
    ["ff15::2"; 2],
];
/// Networks of rules. `None` stands for `between: Members`.
const NETWORKS: [Option<&str>; 5] =
    [None, Some("224.0.0.251/32"), Some("239.1.0.0/16"), Some("ff02::fb/128"), Some("ff15::1/128")];
/// Counts the datagrams that arrive, and those that pass the firewall.
const ARRIVALS: &str = "table inet arrivals { counter seen { }; counter passed { }; \
    chain a { type filter hook input priority -100; udp length 13 counter name seen; }; \
    chain b { type filter hook input priority 100; udp length 13 counter name passed; }; }";

/// A rule's network, whether it encrypts, and its port.
type Rule = (Option<&'static str>, bool, Option<u16>);

fn build_plan(rules: &[Rule]) -> TrafficPlan {
    let mut plan = TrafficPlan::default();
    for &(network, encrypts, port) in rules {
        let group = network.map(|text| text.parse().expect("a network"));
        for range in group.map_or(crds::policy::MEMBERS.to_vec(), |group| vec![group]) {
            let range = AddressRange::from_network(range);
            let mut selector = Selector::from_address_ranges(range, range);
            if group.is_some() {
                selector.source = selector.family().address_range();
            }
            if let Some(port) = port {
                (selector.protocol, selector.destination_ports) = (Some(17), port..=port);
            }
            plan.entries.push(KernelPolicyEntry {
                origin: RuleOrigin::Group(GROUP),
                treatment: if encrypts {
                    FlowAction::Protect { outbound: true, inbound: true }
                } else {
                    FlowAction::Plaintext
                },
                selector,
            });
        }
    }
    plan
}

/// Returns a socket that sends broadcast and multicast on `device`.
fn bind(source: &str, device: &str) -> UdpSocket {
    let socket = UdpSocket::bind((source, 0)).expect("a socket");
    let options = SockRef::from(&socket);
    let index = nix::net::if_::if_nametoindex(device);
    let result = match address(source) {
        IpAddr::V4(source) => options
            .set_multicast_if_v4(&source)
            .and(options.set_broadcast(true))
            .and(options.set_multicast_loop_v4(false)),
        IpAddr::V6(_) => options
            .set_multicast_if_v6(index.expect("an interface"))
            .and(options.set_multicast_loop_v6(false)),
    };
    result.expect("socket options");
    socket
}

fn join_if_multicast(group: IpAddr) -> Option<UdpSocket> {
    let index = nix::net::if_::if_nametoindex("eth0").expect("an interface");
    let socket = bind(PAIRS[usize::from(group.is_ipv6())][0], "eth0");
    let result = match group {
        _ if !group.is_multicast() => return None,
        IpAddr::V4(group) => socket.join_multicast_v4(&group, &[10, 1, 0, 9].into()),
        IpAddr::V6(group) => socket.join_multicast_v6(&group, index),
    };
    result.expect("joined");
    Some(socket)
}

fn accepts_plaintext(pod: &TestPod, source: &str, destination: SocketAddr) -> bool {
    let read = || {
        let counts = connect().and_then(|socket| messages::read_packet_counts(&socket, "arrivals"));
        counts.expect("counters")
    };
    let before = read();
    let socket = pod.far_away(|| bind(source, "far"));
    socket.send_to(b"clear", destination).expect("sent");
    wait_until("the datagram", || read()["seen"] > before["seen"]);
    read()["passed"] > before["passed"]
}

#[test]
#[ignore = "needs root"]
fn a_receiver_drops_exactly_the_plaintext_that_a_sender_encrypts() {
    in_new_netns(|| {
        let pod = TestPod::start(&[PAIRS[0][1], PAIRS[1][1], PAIRS[1][0]]);
        ip("address add 10.1.0.10/24 dev eth0");
        let _memberships =
            DESTINATIONS.map(|[_, destination]| join_if_multicast(address(destination)));
        wait_until("the second address to be seen", || {
            let subnets = &pod.kernel.desired_rules().firewall.uplinks.subnets;
            subnets.iter().any(|subnet| subnet.addr() == address("10.1.0.10"))
        });
        nft(ARRIVALS);
        let rule =
            (select(&NETWORKS[..]), prop::bool::weighted(0.7), prop::option::of(53..=54_u16));
        let last = subsequence(vec![(None, true, None)], 0..=1);
        let policies = (prop::collection::vec(rule, 0..5), last);
        let mut runner = TestRunner::new(Config {
            cases: 24,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            max_shrink_iters: 24,
            ..Config::default()
        });
        let result = runner.run(&policies, |(rules, last)| {
            pod.set_policy(&build_plan(&[rules, last].concat()));
            for [outbound, inbound] in DESTINATIONS {
                let [own, other] = PAIRS[usize::from(address(outbound).is_ipv6())];
                let fate = pod.send(&bind(own, "eth0"), outbound);
                let expected = if accepts_plaintext(&pod, other, (address(inbound), 53).into()) {
                    Fate::Plaintext
                } else {
                    Fate::Encrypted
                };
                prop_assert_eq!(fate, expected, "to {}", outbound);
            }
            Ok(())
        });
        assert!(result.is_ok(), "{result:?}");
    });
}
