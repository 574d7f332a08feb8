use std::time::{Duration, Instant};

use super::*;
use gm_core::ip::Family;
use gm_core::member::traffic_plan::{Origin, PlanEntry, Treatment};
use gm_core::spd::{AddressRange, Selector};

use crate::test_netns::{in_own_network, ip};

pub(super) fn guard() -> Guard {
    Guard {
        member: "m-1".to_owned(),
        interfaces: vec!["eth0".to_owned(), "eth1".to_owned()],
        device: "getvpn0".to_owned(),
        mark: 0x47,
        ike_ports: vec![848],
        rekey_groups: vec!["239.1.2.3:848".parse().expect("address")],
        operator: Some("10.96.0.9:9443".parse().expect("address")),
        confined: None,
        host_translates: false,
    }
}

fn between(source: &str, destination: &str) -> Selector {
    let range = |text: &str| AddressRange::network(text.parse().expect("network"));
    Selector::between(range(source), range(destination))
}

fn web(source: &str, destination: &str) -> Selector {
    Selector {
        protocol: Some(6),
        destination_ports: 443..=443,
        ..between(source, destination)
    }
}

const BOTH: Treatment = Treatment::Protect {
    outbound: true,
    inbound: true,
};

fn open_plan() -> TrafficPlan {
    let entry = |origin, treatment, selector| PlanEntry {
        origin,
        treatment,
        selector,
    };
    let group = Origin::Group(7);
    TrafficPlan {
        closed: false,
        exposed: false,
        allow_clear: Vec::new(),
        entries: vec![
            entry(
                Origin::Local,
                Treatment::Clear,
                web("0.0.0.0/0", "10.9.0.0/16"),
            ),
            entry(
                group,
                Treatment::Clear,
                between("10.1.0.0/16", "10.1.9.0/24"),
            ),
            entry(group, BOTH, between("10.1.0.0/16", "10.1.0.0/16")),
            entry(group, BOTH, web("10.1.0.0/16", "10.2.0.0/16")),
            entry(
                group,
                Treatment::Protect {
                    outbound: false,
                    inbound: false,
                },
                between("fd00:1::/32", "fd00:1::/32"),
            ),
        ],
        received: Vec::new(),
    }
}

fn closed_plan() -> TrafficPlan {
    let mut ssh = Selector::between(Family::V4.addresses(), Family::V4.addresses());
    ssh.protocol = Some(6);
    ssh.source_ports = 22..=22;
    TrafficPlan::before_registration(true, vec![ssh])
}

/// Asserts that `text` equals the golden file, reporting the first line that differs.
fn assert_golden(text: &str, golden: &str) {
    for (number, (ours, expected)) in text.lines().zip(golden.lines()).enumerate() {
        assert_eq!(ours, expected, "line {}", number + 1);
    }
    assert_eq!(text, golden);
}

#[test]
fn the_closed_ruleset_is_as_reviewed() {
    assert_golden(
        &guard().ruleset(&closed_plan()),
        include_str!("golden_closed.nft"),
    );
}

#[test]
fn the_ruleset_of_a_registered_member_is_as_reviewed() {
    assert_golden(
        &guard().ruleset(&open_plan()),
        include_str!("golden_open.nft"),
    );
}

// GET VPN row 172
#[test]
fn what_may_be_clear_before_registration_and_the_drop_behind_it_are_gone_afterwards() {
    let ssh = closed_plan().allow_clear;
    let open = TrafficPlan {
        allow_clear: ssh,
        ..open_plan()
    };
    let (closed, open) = (guard().ruleset(&closed_plan()), guard().ruleset(&open));
    for rule in ["sport 22-22", "counter name closed_outbound drop"] {
        assert!(closed.contains(rule), "{closed}");
        assert!(!open.contains(rule), "{open}");
    }
    assert_golden(&open, include_str!("golden_open.nft"));
}

#[test]
fn what_goes_in_clear_for_want_of_a_policy_is_counted() {
    let exposed = guard().ruleset(&TrafficPlan::before_registration(false, Vec::new()));
    for way in ["outbound", "inbound"] {
        let rule = format!("\tchain {way}_policy {{\n\t\tcounter name exposed_{way}\n\t}}");
        assert!(exposed.contains(&rule), "{exposed}");
    }
    for plan in [closed_plan(), open_plan()] {
        let text = guard().ruleset(&plan);
        assert!(!text.contains("counter name exposed_"), "{text}");
    }
}

#[test]
#[ignore = "needs root"]
fn the_kernel_accepts_both_rulesets() {
    guard().check(&closed_plan()).expect("closed rules");
    guard().check(&open_plan()).expect("open rules");
    let exposed = TrafficPlan::before_registration(false, Vec::new());
    guard().check(&exposed).expect("exposed rules");
}

#[test]
#[ignore = "needs root"]
fn the_kernel_lists_every_verdict_and_an_emptied_table_shows_none() {
    in_own_network(|| {
        for (plan, host_translates) in [
            (closed_plan(), true),
            (open_plan(), true),
            (open_plan(), false),
        ] {
            let guard = Guard {
                host_translates,
                ..guard()
            };
            guard.install(&plan).expect("rules");
            let listed = guard.inspect().expect("nft").expect("a table");
            assert_eq!(listed.verdicts, guard.verdicts(&plan));
        }
        nft(&["flush", "table", "inet", "getvpn_m-1"], "").expect("nft");
        let emptied = guard().inspect().expect("nft").expect("a table");
        assert_eq!(emptied.verdicts, 0);
    });
}

#[test]
#[ignore = "needs root"]
fn an_error_that_quotes_what_came_encrypted_does_not_leave_in_clear() {
    in_own_network(|| {
        ip("link set lo up");
        let guard = Guard {
            interfaces: vec!["lo".to_owned()],
            ..guard()
        };
        let plan = TrafficPlan {
            entries: vec![PlanEntry {
                origin: Origin::Group(7),
                treatment: BOTH,
                selector: Selector {
                    protocol: Some(17),
                    ..between("127.0.0.0/8", "127.0.0.0/8")
                },
            }],
            ..TrafficPlan::default()
        };
        guard.install(&plan).expect("rules");
        // Simulate a decrypted packet: it passes the firewall and reaches a closed port, which
        // triggers an ICMP error.
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let marked = socket2::SockRef::from(&socket).set_mark(guard.mark);
        marked.expect("a mark");
        socket.send_to(b"secret", "127.0.0.9:848").expect("sent");
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let listed = guard.inspect().expect("nft").expect("a table");
            if listed.counters.get("clear_outbound") == Some(&1) {
                break;
            }
            assert!(Instant::now() < deadline, "{listed:?}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn the_kernel_names_who_sends_in_clear_what_a_group_protects() {
    in_own_network(|| {
        ip("link set lo up");
        let guard = Guard {
            interfaces: vec!["lo".to_owned()],
            ..guard()
        };
        let plan = TrafficPlan {
            entries: vec![PlanEntry {
                origin: Origin::Group(7),
                treatment: Treatment::Protect {
                    outbound: false,
                    inbound: true,
                },
                selector: between("127.0.0.0/8", "127.0.0.0/8"),
            }],
            ..TrafficPlan::default()
        };
        guard.install(&plan).expect("rules");
        let inspect = || guard.inspect().expect("nft").expect("a table");
        let before = inspect();
        assert!(before.clear.is_empty());
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        for _ in 0..3 {
            socket.send_to(b"clear", "127.0.0.9:9").expect("sent");
        }
        let deadline = Instant::now() + Duration::from_secs(60);
        let after = loop {
            let listed = inspect();
            if listed.clear.iter().any(|seen| seen.packets == 3) {
                break listed;
            }
            assert!(Instant::now() < deadline, "{listed:?}");
        };
        let [seen] = after.clear.as_slice() else {
            panic!("one source: {after:?}");
        };
        assert_eq!((seen.group_id, seen.source), (7, [127, 0, 0, 1].into()));
        assert_eq!(after.rules, before.rules);
    });
}

#[test]
fn how_many_elements_a_set_has_is_no_matter_of_its_rules() {
    let rules = |size: &str| {
        let listing = format!(
            "table inet getvpn_m-1 {{\n\tset unmatched_ipv4 {{\n\t\ttype ipv4_addr . ipv4_addr\n\t\tsize {size}\n\t}}\n}}\n"
        );
        Inspection::parse(&listing).rules
    };
    assert_eq!(rules("16\t# count 3"), rules("16"));
    assert_ne!(rules("17"), rules("16"));
}

#[test]
fn an_inspection_tells_examples_from_rules() {
    let listing = |elements: &str| {
        format!(
            "table inet getvpn_m-1 {{\n\tset unmatched_ipv4 {{\n\t\ttype ipv4_addr . ipv4_addr\n\t\tsize 16\n\t\tflags dynamic\n{elements}\t}}\n}}\n"
        )
    };
    let none = Inspection::parse(&listing(""));
    let some = Inspection::parse(&listing(
        "\t\telements = { 192.0.2.2 . 10.1.0.2,\n\t\t\t     192.0.2.9 . 10.1.0.3 }\n",
    ));
    assert_eq!(some.rules, none.rules);
    let pair = |source: &str, destination: &str| {
        (
            source.parse().expect("address"),
            destination.parse().expect("address"),
        )
    };
    assert_eq!(
        some.unmatched,
        [pair("192.0.2.2", "10.1.0.2"), pair("192.0.2.9", "10.1.0.3")]
    );
}

#[test]
fn an_inspection_tells_rules_from_counts() {
    let listing = |packets: u32| {
        format!(
            "table inet getvpn_m-1 {{\n\tcounter clear_outbound {{\n\t\tpackets {packets} bytes 84\n\t}}\n\n\
             \tchain output {{\n\t\tmeta mark 0x00000047 accept\n\t}}\n}}\n"
        )
    };
    let (before, after) = (
        Inspection::parse(&listing(1)),
        Inspection::parse(&listing(7)),
    );
    assert_eq!(before.rules, after.rules);
    assert_eq!(after.counters.get("clear_outbound"), Some(&7));
    let flushed = Inspection::parse("table inet getvpn_m-1 {\n}\n");
    assert_ne!(before.rules, flushed.rules);
}
