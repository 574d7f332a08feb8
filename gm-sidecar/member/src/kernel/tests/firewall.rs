use std::collections::BTreeSet;
use std::net::UdpSocket;

use gm_core::ip::Family;
use gm_core::member::TrafficPlan;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
use gm_core::spd::{AddressRange, Selector};
use gm_firewall::layout::{Mark, TableId};
use gm_firewall::{Firewall, Rules};
use socket2::SockRef;
use test_support::wait_until;

use crate::kernel::netfilter::{connect, messages};
use crate::kernel::{Statistics, install_table};
use crate::test_support::test_netns::{in_new_netns, ip};
use crate::test_support::test_pod::address;

fn test_firewall() -> Firewall {
    Firewall {
        interfaces: vec!["eth0".to_owned(), "eth1".to_owned()],
        rekey_groups: vec!["239.1.2.3:848".parse().expect("address")],
        operator: Some("10.96.0.9:9443".parse().expect("address")),
        is_pod: true,
        ..crate::test_support::rules::firewall()
    }
}

fn install(firewall: &Firewall, plan: &TrafficPlan) {
    install_table(&Rules::new(firewall.clone(), plan.clone()), TableId::Firewall).expect("rules");
}

fn between(source: &str, destination: &str) -> Selector {
    let range = |text: &str| AddressRange::from_network(text.parse().expect("network"));
    Selector::from_address_ranges(range(source), range(destination))
}

fn web(source: &str, destination: &str) -> Selector {
    Selector { protocol: Some(6), destination_ports: 443..=443, ..between(source, destination) }
}

const PROTECT_BOTH: FlowAction = FlowAction::Protect { outbound: true, inbound: true };

fn open_plan() -> TrafficPlan {
    let entry = |origin, treatment, selector| KernelPolicyEntry { origin, treatment, selector };
    let group = RuleOrigin::Group(7);
    TrafficPlan {
        closed: false,
        exposed: false,
        allow_plaintext: Vec::new(),
        entries: vec![
            entry(RuleOrigin::Local, FlowAction::Plaintext, web("0.0.0.0/0", "10.9.0.0/16")),
            entry(group, FlowAction::Plaintext, between("10.1.0.0/16", "10.1.9.0/24")),
            entry(group, PROTECT_BOTH, between("10.1.0.0/16", "10.1.0.0/16")),
            entry(group, PROTECT_BOTH, web("10.1.0.0/16", "10.2.0.0/16")),
            entry(
                group,
                FlowAction::Protect { outbound: false, inbound: false },
                between("fd00:1::/32", "fd00:1::/32"),
            ),
        ],
        inbound_only: Vec::new(),
    }
}

fn closed_plan() -> TrafficPlan {
    let mut ssh =
        Selector::from_address_ranges(Family::V4.address_range(), Family::V4.address_range());
    ssh.protocol = Some(6);
    ssh.source_ports = 22..=22;
    TrafficPlan::for_unregistered_member(true, vec![ssh])
}

#[test]
#[ignore = "needs root"]
fn the_kernel_accepts_the_rules_with_and_without_nat() {
    in_new_netns(|| {
        let exposed = TrafficPlan::for_unregistered_member(false, Vec::new());
        for plan in [closed_plan(), open_plan(), exposed] {
            for host_has_nat in [false, true] {
                install(&Firewall { host_has_nat, ..test_firewall() }, &plan);
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn only_the_default_mark_ignores_other_bits() {
    in_new_netns(|| {
        ip("link add eth0 up type veth peer name far");
        ip("address add 10.0.0.1/24 dev eth0");
        let passes = |configured| {
            install(&Firewall { mark: Mark::own(configured), ..test_firewall() }, &closed_plan());
            [0x47, 0x1_0047, 0x0f47].map(|mark| {
                let socket = UdpSocket::bind("10.0.0.1:0").expect("a socket");
                SockRef::from(&socket).set_mark(mark).expect("marked");
                socket.send_to(b"?", "10.0.0.2:53").is_ok()
            })
        };
        assert_eq!(passes(None), [true, true, false]);
        assert_eq!(passes(Some(0x47)), [true, false, false]);
    });
}

#[test]
#[ignore = "needs root"]
fn restricted_mark_exempts_only_esp_and_key_server_ports() {
    in_new_netns(|| {
        ip("link add eth0 type veth peer name far");
        ip("link set far up");
        ip("link set eth0 up");
        ip("address add 10.0.0.1/24 dev eth0");
        let sent = |restrict_mark_to_ports: Option<BTreeSet<u16>>| {
            let firewall = Firewall {
                interfaces: vec!["eth0".to_owned()],
                restrict_mark_to_ports,
                ..test_firewall()
            };
            let closed = TrafficPlan::for_unregistered_member(true, Vec::new());
            install(&firewall, &closed);
            let socket = UdpSocket::bind("10.0.0.1:0").expect("a socket");
            SockRef::from(&socket).set_mark(firewall.mark.value).expect("marked");
            [4500, 848, 53].map(|port| socket.send_to(b"?", ("10.0.0.2", port)).is_ok())
        };
        assert_eq!(sent(None), [true, true, true]);
        assert_eq!(sent(Some([848].into())), [true, true, false]);
        assert_eq!(sent(Some([].into())), [true, false, false]);
    });
}

#[test]
#[ignore = "needs root"]
fn drops_plaintext_icmp_error_quoting_protected_packet() {
    in_new_netns(|| {
        ip("link set lo up");
        let firewall = Firewall { interfaces: vec!["lo".to_owned()], ..test_firewall() };
        let plan = TrafficPlan {
            entries: vec![KernelPolicyEntry {
                origin: RuleOrigin::Group(7),
                treatment: PROTECT_BOTH,
                selector: Selector { protocol: Some(17), ..between("127.0.0.0/8", "127.0.0.0/8") },
            }],
            ..TrafficPlan::default()
        };
        install(&firewall, &plan);
        // Simulate a decrypted packet: it passes the firewall and reaches a closed port, which
        // triggers an ICMP error.
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let marked = socket2::SockRef::from(&socket).set_mark(firewall.mark.value);
        marked.expect("a mark");
        socket.send_to(b"secret", "127.0.0.9:848").expect("sent");
        wait_until("the drop", || {
            let counts = connect().and_then(|it| messages::read_packet_counts(&it, "getvpn_pod"));
            counts.expect("counters")["clear_outbound"] == 1
        });
    });
}

#[test]
#[ignore = "needs root"]
fn a_source_that_no_rule_covers_is_sampled() {
    in_new_netns(|| {
        ip("link add eth0 up type veth peer name far");
        ip("address add 192.0.2.2/24 dev eth0");
        ip("route add 10.1.0.0/16 dev eth0");
        install(&test_firewall(), &open_plan());
        let socket = UdpSocket::bind("192.0.2.2:0").expect("a socket");
        socket.send_to(b"?", "10.1.0.2:53").expect("sent");
        let mut statistics = Statistics::default();
        statistics.read(&connect().expect("a socket"), "pod").expect("counters");
        assert_eq!(statistics.unmatched, [(address("192.0.2.2"), address("10.1.0.2"))].into());
    });
}
