use test_support::wait_until;

use super::*;
use gm_core::ip::Family;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
use gm_core::spd::{AddressRange, Selector};

use gm_core::member::TrafficPlan;
use socket2::SockRef;
use std::net::UdpSocket;

use crate::kernel::netfilter::layout::TableId;
use crate::kernel::netfilter::nft::FirewallError;
use crate::kernel::netfilter::{connect, messages};
use crate::kernel::nftables::Rules;
use crate::test_support::test_netns::{in_new_netns, ip};

fn test_firewall() -> Firewall {
    Firewall {
        interfaces: vec!["eth0".to_owned(), "eth1".to_owned()],
        rekey_groups: vec!["239.1.2.3:848".parse().expect("address")],
        operator: Some("10.96.0.9:9443".parse().expect("address")),
        is_pod: true,
        ..crate::test_support::rules::firewall()
    }
}

impl Firewall {
    fn build_ruleset(&self, plan: &TrafficPlan) -> String {
        render(&Rules::new(self.clone(), plan.clone()))
    }

    fn install(&self, plan: &TrafficPlan) -> Result<(), FirewallError> {
        crate::kernel::install_table(&Rules::new(self.clone(), plan.clone()), TableId::Firewall)
    }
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

/// Asserts that `text` equals the golden file, reporting the first line that differs.
/// `GETVPN_BLESS=1` rewrites the file.
fn assert_golden(text: &str, file: &str) {
    let path = format!("{}/src/kernel/nftables/firewall/{file}", env!("CARGO_MANIFEST_DIR"));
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
    assert_golden(&test_firewall().build_ruleset(&closed_plan()), "golden_closed.nft");
}

#[test]
fn registered_ruleset_matches_golden_file() {
    assert_golden(&test_firewall().build_ruleset(&open_plan()), "golden_open.nft");
}

// GET VPN row 172
#[test]
fn registration_removes_fail_close_rules() {
    let ssh = closed_plan().allow_plaintext;
    let open = TrafficPlan { allow_plaintext: ssh, ..open_plan() };
    let (closed, open) =
        (test_firewall().build_ruleset(&closed_plan()), test_firewall().build_ruleset(&open));
    for rule in ["sport 22 ", "goto drop_closed_outbound"] {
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
fn the_kernel_accepts_the_rules_with_and_without_nat() {
    in_new_netns(|| {
        let exposed = TrafficPlan::for_unregistered_member(false, Vec::new());
        for plan in [closed_plan(), open_plan(), exposed] {
            for host_has_nat in [false, true] {
                Firewall { host_has_nat, ..test_firewall() }.install(&plan).expect("rules");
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
            Firewall { mark: Mark::own(configured), ..test_firewall() }
                .install(&closed_plan())
                .expect("rules");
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
            firewall.install(&closed).expect("installed");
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
        firewall.install(&plan).expect("rules");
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
fn parses_the_samples_of_unmatched_sources() {
    let listing = |elements: &str| {
        format!(
            "table inet getvpn_m-1 {{\n\tset unmatched_ipv4 {{\n\t\ttype ipv4_addr . ipv4_addr\n\t\tsize 16\n\t\tflags dynamic\n{elements}\t}}\n}}\n"
        )
    };
    let none = parse_unmatched_sources(&listing(""));
    let some = parse_unmatched_sources(&listing(
        "\t\telements = { 192.0.2.2 . 10.1.0.2,\n\t\t\t     192.0.2.9 . 10.1.0.3 }\n",
    ));
    assert_eq!(none, []);
    let pair = |source: &str, destination: &str| {
        (source.parse().expect("address"), destination.parse().expect("address"))
    };
    assert_eq!(some, [pair("192.0.2.2", "10.1.0.2"), pair("192.0.2.9", "10.1.0.3")]);
}

/// NetworkPolicies and the check for announcements accept only untracked probes.
#[test]
fn probes_are_untracked_for_a_member_on_a_node() {
    let on_node = Firewall { operator: None, ..test_firewall() };
    let text = on_node.build_ruleset(&open_plan());
    let probes = (text.lines()).filter(|line| line.contains("tcp sport 61009 tcp dport 61009"));
    let (untracked, others): (Vec<_>, Vec<_>) =
        probes.partition(|line| line.ends_with("notrack accept"));
    assert_eq!(untracked.len(), 2, "{text}");
    assert_eq!(others.len(), 2, "{text}");
    assert!(others.iter().all(|line| line.contains("drop_reserved")));
}
