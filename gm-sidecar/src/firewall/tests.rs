use std::time::{Duration, Instant};

use super::*;
use gm_core::ip::Family;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
use gm_core::spd::{AddressRange, Selector};

use crate::test_support::test_netns::{in_new_netns, ip};

pub(super) fn test_firewall() -> Firewall {
    Firewall {
        member: "m-1".to_owned(),
        interfaces: vec!["eth0".to_owned(), "eth1".to_owned()],
        device: "getvpn0".to_owned(),
        mark: 0x47,
        ike_ports: vec![848],
        rekey_groups: vec!["239.1.2.3:848".parse().expect("address")],
        operator: Some("10.96.0.9:9443".parse().expect("address")),
        restrict_mark_to_ports: None,
        host_has_nat: false,
        uplinks: Default::default(),
    }
}

fn between(source: &str, destination: &str) -> Selector {
    let range = |text: &str| AddressRange::from_network(text.parse().expect("network"));
    Selector::from_address_ranges(range(source), range(destination))
}

fn web(source: &str, destination: &str) -> Selector {
    Selector {
        protocol: Some(6),
        destination_ports: 443..=443,
        ..between(source, destination)
    }
}

const PROTECT_BOTH: FlowAction = FlowAction::Protect {
    outbound: true,
    inbound: true,
};

fn open_plan() -> TrafficPlan {
    let entry = |origin, treatment, selector| KernelPolicyEntry {
        origin,
        treatment,
        selector,
    };
    let group = RuleOrigin::Group(7);
    TrafficPlan {
        closed: false,
        exposed: false,
        allow_plaintext: Vec::new(),
        entries: vec![
            entry(
                RuleOrigin::Local,
                FlowAction::Plaintext,
                web("0.0.0.0/0", "10.9.0.0/16"),
            ),
            entry(
                group,
                FlowAction::Plaintext,
                between("10.1.0.0/16", "10.1.9.0/24"),
            ),
            entry(group, PROTECT_BOTH, between("10.1.0.0/16", "10.1.0.0/16")),
            entry(group, PROTECT_BOTH, web("10.1.0.0/16", "10.2.0.0/16")),
            entry(
                group,
                FlowAction::Protect {
                    outbound: false,
                    inbound: false,
                },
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

/// Asserts that `text` equals the golden file, reporting the first line that differs.
/// `GETVPN_BLESS=1` rewrites the file.
fn assert_golden(text: &str, file: &str) {
    let path = format!("{}/src/firewall/{file}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("GETVPN_BLESS").is_some() {
        std::fs::write(&path, text).expect("written");
    }
    let golden = std::fs::read_to_string(path).expect("the golden file");
    for (number, (ours, expected)) in text.lines().zip(golden.lines()).enumerate() {
        assert_eq!(ours, expected, "line {}", number + 1);
    }
    assert_eq!(text, golden);
}

#[test]
fn closed_ruleset_matches_golden_file() {
    assert_golden(
        &test_firewall().build_ruleset(&closed_plan()),
        "golden_closed.nft",
    );
}

#[test]
fn registered_ruleset_matches_golden_file() {
    assert_golden(
        &test_firewall().build_ruleset(&open_plan()),
        "golden_open.nft",
    );
}

// GET VPN row 172
#[test]
fn registration_removes_fail_close_rules() {
    let ssh = closed_plan().allow_plaintext;
    let open = TrafficPlan {
        allow_plaintext: ssh,
        ..open_plan()
    };
    let (closed, open) = (
        test_firewall().build_ruleset(&closed_plan()),
        test_firewall().build_ruleset(&open),
    );
    for rule in ["sport 22-22", "counter name closed_outbound drop"] {
        assert!(closed.contains(rule), "{closed}");
        assert!(!open.contains(rule), "{open}");
    }
    assert_golden(&open, "golden_open.nft");
}

#[test]
fn counts_plaintext_while_failing_open() {
    let exposed =
        test_firewall().build_ruleset(&TrafficPlan::for_unregistered_member(false, Vec::new()));
    for direction in ["outbound", "inbound"] {
        let rule =
            format!("\tchain {direction}_policy {{\n\t\tcounter name exposed_{direction}\n\t}}");
        assert!(exposed.contains(&rule), "{exposed}");
    }
    for plan in [closed_plan(), open_plan()] {
        let text = test_firewall().build_ruleset(&plan);
        assert!(!text.contains("counter name exposed_"), "{text}");
    }
}

#[test]
#[ignore = "needs root"]
fn the_kernel_accepts_both_rulesets() {
    test_firewall()
        .validate_ruleset(&closed_plan())
        .expect("closed rules");
    test_firewall()
        .validate_ruleset(&open_plan())
        .expect("open rules");
    let exposed = TrafficPlan::for_unregistered_member(false, Vec::new());
    test_firewall()
        .validate_ruleset(&exposed)
        .expect("exposed rules");
}

#[test]
#[ignore = "needs root"]
fn the_kernel_lists_every_verdict_and_an_emptied_table_shows_none() {
    in_new_netns(|| {
        for (plan, host_has_nat) in [
            (closed_plan(), true),
            (open_plan(), true),
            (open_plan(), false),
        ] {
            let firewall = Firewall {
                host_has_nat,
                ..test_firewall()
            };
            firewall.install(&plan).expect("rules");
            let listed = firewall
                .read_installed_table()
                .expect("nft")
                .expect("a table");
            assert_eq!(listed.verdict_count, firewall.verdict_count(&plan));
        }
        run_nft(&["flush", "table", "inet", "getvpn_m-1"], "").expect("nft");
        let emptied = test_firewall()
            .read_installed_table()
            .expect("nft")
            .expect("a table");
        assert_eq!(emptied.verdict_count, 0);
    });
}

#[test]
#[ignore = "needs root"]
fn drops_plaintext_icmp_error_quoting_protected_packet() {
    in_new_netns(|| {
        ip("link set lo up");
        let firewall = Firewall {
            interfaces: vec!["lo".to_owned()],
            ..test_firewall()
        };
        let plan = TrafficPlan {
            entries: vec![KernelPolicyEntry {
                origin: RuleOrigin::Group(7),
                treatment: PROTECT_BOTH,
                selector: Selector {
                    protocol: Some(17),
                    ..between("127.0.0.0/8", "127.0.0.0/8")
                },
            }],
            ..TrafficPlan::default()
        };
        firewall.install(&plan).expect("rules");
        // Simulate a decrypted packet: it passes the firewall and reaches a closed port, which
        // triggers an ICMP error.
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let marked = socket2::SockRef::from(&socket).set_mark(firewall.mark);
        marked.expect("a mark");
        socket.send_to(b"secret", "127.0.0.9:848").expect("sent");
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let listed = firewall
                .read_installed_table()
                .expect("nft")
                .expect("a table");
            if listed.counters.get("clear_outbound") == Some(&1) {
                break;
            }
            assert!(Instant::now() < deadline, "{listed:?}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn records_senders_of_plaintext_protected_traffic() {
    in_new_netns(|| {
        ip("link set lo up");
        let firewall = Firewall {
            interfaces: vec!["lo".to_owned()],
            ..test_firewall()
        };
        let plan = TrafficPlan {
            entries: vec![KernelPolicyEntry {
                origin: RuleOrigin::Group(7),
                treatment: FlowAction::Protect {
                    outbound: false,
                    inbound: true,
                },
                selector: between("127.0.0.0/8", "127.0.0.0/8"),
            }],
            ..TrafficPlan::default()
        };
        firewall.install(&plan).expect("rules");
        let inspect = || {
            firewall
                .read_installed_table()
                .expect("nft")
                .expect("a table")
        };
        let before = inspect();
        assert!(before.plaintext_sources.is_empty());
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        for _ in 0..3 {
            socket.send_to(b"clear", "127.0.0.9:9").expect("sent");
        }
        let deadline = Instant::now() + Duration::from_secs(60);
        let after = loop {
            let listed = inspect();
            if listed
                .plaintext_sources
                .iter()
                .any(|seen| seen.packets == 3)
            {
                break listed;
            }
            assert!(Instant::now() < deadline, "{listed:?}");
        };
        let [seen] = after.plaintext_sources.as_slice() else {
            panic!("one source: {after:?}");
        };
        assert_eq!((seen.group_id, seen.source), (7, [127, 0, 0, 1].into()));
        assert_eq!(after.rules, before.rules);
    });
}

#[test]
fn snapshot_rules_ignore_set_element_count() {
    let rules = |size: &str| {
        let listing = format!(
            "table inet getvpn_m-1 {{\n\tset unmatched_ipv4 {{\n\t\ttype ipv4_addr . ipv4_addr\n\t\tsize {size}\n\t}}\n}}\n"
        );
        TableSnapshot::parse(&listing).rules
    };
    assert_eq!(rules("16\t# count 3"), rules("16"));
    assert_ne!(rules("17"), rules("16"));
}

#[test]
fn snapshot_separates_samples_from_rules() {
    let listing = |elements: &str| {
        format!(
            "table inet getvpn_m-1 {{\n\tset unmatched_ipv4 {{\n\t\ttype ipv4_addr . ipv4_addr\n\t\tsize 16\n\t\tflags dynamic\n{elements}\t}}\n}}\n"
        )
    };
    let none = TableSnapshot::parse(&listing(""));
    let some = TableSnapshot::parse(&listing(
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
fn snapshot_separates_counters_from_rules() {
    let listing = |packets: u32| {
        format!(
            "table inet getvpn_m-1 {{\n\tcounter clear_outbound {{\n\t\tpackets {packets} bytes 84\n\t}}\n\n\
             \tchain output {{\n\t\tmeta mark 0x00000047 accept\n\t}}\n}}\n"
        )
    };
    let (before, after) = (
        TableSnapshot::parse(&listing(1)),
        TableSnapshot::parse(&listing(7)),
    );
    assert_eq!(before.rules, after.rules);
    assert_eq!(after.counters.get("clear_outbound"), Some(&7));
    let flushed = TableSnapshot::parse("table inet getvpn_m-1 {\n}\n");
    assert_ne!(before.rules, flushed.rules);
}
