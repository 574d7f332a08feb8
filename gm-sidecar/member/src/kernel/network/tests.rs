//! Tests routing plans against the real kernel, each in its own network namespace.

use std::process::Command;

use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
use gm_core::spd::{AddressRange, Selector};

use super::*;
use crate::test_support::rules::firewall;
use crate::test_support::test_netns::{in_new_netns, ip};

const PROTECT: FlowAction = FlowAction::Protect { outbound: true, inbound: true };

fn plan(entries: &[(FlowAction, &str)]) -> TrafficPlan {
    let entries = entries.iter().map(|(treatment, destination)| {
        let destination = AddressRange::from_network(destination.parse().expect("a network"));
        let everywhere = match Family::from_address(destination.start()) {
            Family::V4 => "0.0.0.0/0",
            Family::V6 => "::/0",
        };
        KernelPolicyEntry {
            origin: RuleOrigin::Group(1),
            treatment: *treatment,
            selector: Selector::from_address_ranges(
                AddressRange::from_network(everywhere.parse().expect("a network")),
                destination,
            ),
        }
    });
    TrafficPlan { entries: entries.collect(), ..TrafficPlan::default() }
}

fn ip_output(words: &str) -> String {
    let output = Command::new("ip").args(words.split(' ')).output();
    String::from_utf8_lossy(&output.expect("ip runs").stdout).into_owned()
}

/// Returns the output device that `ip route get` reports for the given arguments.
fn egress_device(words: &str) -> String {
    let text = ip_output(&format!("route get {words}"));
    let mut words = text.split_whitespace().skip_while(|word| *word != "dev");
    words.nth(1).unwrap_or_default().to_owned()
}

/// Sets up a gateway with the uplink `eth0` and the LAN interface `site`.
fn set_up_gateway() {
    for words in [
        "link set lo up",
        "link add eth0 type veth peer name far",
        "link add site type veth peer name near",
        "link set eth0 up",
        "link set far up",
        "link set site up",
        "link set near up",
        "address add 10.1.1.2/24 dev eth0",
        "address add 192.0.2.1/24 dev eth0",
        "address add 10.7.0.1/16 dev site",
        "address add 192.168.5.1/24 dev site",
        "address add fd00:1::2/64 dev eth0",
        "address add fd00:7::1/64 dev site",
        "address add 2001:db8:5::1/64 dev site",
        "route add default via 192.0.2.2",
        "route add default via fd00:1::1",
        "tuntap add mode tun getvpn0",
    ] {
        ip(words);
    }
    for sysctl in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
        std::fs::write(format!("/proc/sys/net/{sysctl}"), "1").expect("write sysctl");
    }
}

/// Runs `setup` in a new network namespace, then calls `work` with a `Network` that protects `eth0`
/// and the TUN device's index.
fn with_network(work: impl AsyncFnOnce(RoutingManager, u32) + Send + 'static, setup: fn()) {
    in_new_netns(move || {
        setup();
        let runtime = crate::test_support::test_netns::runtime();
        runtime.block_on(async {
            let network = RoutingManager::open(&NetworkConfig::default(), &firewall()).await;
            let network = network.expect("open rtnetlink");
            let device =
                network.kernel.interface_index("getvpn0").await.expect("TUN device exists");
            work(network, device).await;
        });
    });
}

fn between(source: &str, destination: &str) -> KernelPolicyEntry {
    let range = |text: &str| AddressRange::from_network(text.parse().expect("a network"));
    KernelPolicyEntry {
        origin: RuleOrigin::Group(1),
        treatment: PROTECT,
        selector: Selector::from_address_ranges(range(source), range(destination)),
    }
}

#[test]
#[ignore = "needs root"]
fn next_hops_come_from_main_table() {
    let work = async |network: RoutingManager, _| {
        ip("route add 10.8.0.0/16 nexthop via 10.1.1.9 nexthop via 10.1.1.8");
        ip("route add 10.9.0.0/16 via 10.1.1.7 table 100");
        ip("route add fd00:8::/64 via fe80::1 dev eth0");
        let found = network.kernel.next_hops().await.expect("list next hops");
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.1.1.8", "10.1.1.9", "192.0.2.2", "fd00:1::1"]);
    };
    with_network(work, set_up_gateway);
}

#[test]
#[ignore = "needs root"]
fn gateway_routes_to_tun_by_source_and_destination() {
    let work = async |mut network: RoutingManager, tun: u32| {
        let plan = TrafficPlan {
            entries: vec![between("10.0.0.0/8", "10.0.0.0/8"), between("fd00::/16", "fd00::/16")],
            ..TrafficPlan::default()
        };
        network.install_routing(&plan, tun).await.expect("a plan");
        for (packet, expected) in [
            // Local sockets, with and without a bound source address.
            ("10.9.0.5", "getvpn0"),
            ("10.9.0.5 from 10.1.1.2", "getvpn0"),
            ("10.9.0.5 from 192.0.2.1", "eth0"),
            ("fd00:9::5", "getvpn0"),
            ("fd00:9::5 from fd00:1::2", "getvpn0"),
            ("fd00:9::5 from 2001:db8:5::1", "eth0"),
            // Hosts behind the gateway.
            ("10.9.0.5 from 10.7.0.5 iif site", "getvpn0"),
            ("10.9.0.5 from 192.168.5.5 iif site", "eth0"),
            ("10.7.0.9 from 192.168.5.5 iif site", "site"),
            ("fd00:9::5 from fd00:7::5 iif site", "getvpn0"),
            ("fd00:9::5 from 2001:db8:5::5 iif site", "eth0"),
            // ESP for a host behind the gateway, and ESP in transit to another site.
            ("10.7.0.5 from 10.9.0.5 iif eth0 ipproto udp sport 4500 dport 4500", "lo"),
            ("10.8.0.5 from 10.9.0.5 iif eth0 ipproto udp sport 4500 dport 4500", "eth0"),
        ] {
            assert_eq!(egress_device(packet), expected, "{packet}: {}", ip_output("rule"));
        }
        // A next hop must resolve on the link even though a policy rule covers its address.
        ip("route add 192.168.77.0/24 via 10.1.1.1");
        assert_eq!(egress_device("192.168.77.1"), "eth0");

        // With too many rules for both lists, the per-source list is omitted.
        let mut many = plan.clone();
        let one = |port| {
            let mut entry = between("10.0.0.0/8", "10.0.0.0/8");
            entry.selector.protocol = Some(17);
            entry.selector.destination_ports = port..=port;
            entry
        };
        many.entries = (1..=1100).map(one).collect();
        network.install_routing(&many, tun).await.expect("many rules");
        assert_eq!(
            egress_device("10.9.0.5 from 10.7.0.5 iif site ipproto udp dport 1100"),
            "getvpn0"
        );

        // An empty plan removes all previous policy rules.
        network.install_routing(&TrafficPlan::default(), tun).await.expect("none");
        assert_eq!(egress_device("10.9.0.5 from 10.7.0.5 iif site"), "eth0");
        let rules = ip_output("rule");
        assert!(!rules.replace("goto 11000", "").contains("goto"), "{rules}");
    };
    with_network(work, set_up_gateway);
}

#[test]
#[ignore = "needs root"]
fn marked_fragments_route_to_tun_for_port_rules() {
    let work = async |mut network: RoutingManager, tun: u32| {
        let mut entry = between("10.0.0.0/8", "10.0.0.0/8");
        entry.selector.protocol = Some(17);
        entry.selector.destination_ports = 5004..=5004;
        let plan = TrafficPlan { entries: vec![entry], ..TrafficPlan::default() };
        network.install_routing(&plan, tun).await.expect("a plan");
        for (packet, expected) in [
            ("10.9.0.5 from 10.7.0.5 iif site ipproto udp dport 5004", "getvpn0"),
            ("10.9.0.5 from 10.7.0.5 iif site ipproto udp", "eth0"),
            ("10.9.0.5 from 10.7.0.5 iif site ipproto udp mark 0x48", "getvpn0"),
            ("10.7.0.9 from 192.168.5.5 iif site ipproto udp mark 0x48", "site"),
        ] {
            assert_eq!(egress_device(packet), expected, "{packet}: {}", ip_output("rule"));
        }
    };
    with_network(work, set_up_gateway);
}

#[test]
#[ignore = "needs root"]
fn fail_close_routes_to_tun_and_prohibits_without_it() {
    let work = async |mut network: RoutingManager, tun: u32| {
        let mut ssh = between("0.0.0.0/0", "0.0.0.0/0").selector;
        ssh.protocol = Some(6);
        ssh.source_ports = 22..=22;
        let plan = TrafficPlan::for_unregistered_member(true, vec![ssh]);
        network.install_routing(&plan, tun).await.expect("a plan");
        let devices = || {
            [
                "203.0.113.1",
                "10.9.0.5",
                "10.9.0.5 from 192.168.5.5 iif site",
                "2001:db8:9::1",
                "203.0.113.1 ipproto tcp sport 22",
                "203.0.113.1 mark 0x47",
                "10.7.0.5",
                "239.1.2.3",
                "2001:db8:5::5",
            ]
            .map(egress_device)
        };
        let [plaintext, marked, behind, multicast, behind6] =
            ["eth0", "eth0", "site", "eth0", "site"];
        let open = [plaintext, marked, behind, multicast, behind6];
        assert_eq!(devices()[..4], ["getvpn0"; 4]);
        assert_eq!(devices()[4..], open);
        network.restore_rp_filters().await;
        ip("link delete getvpn0");
        assert_eq!(devices()[..4], [""; 4], "{}", ip_output("route show table all"));
        assert_eq!(devices()[4..], open);
        let gone = network.install_routing(&plan, tun).await.expect_err("no device");
        assert!(matches!(gone, NetworkError::DeviceGone(_)), "{gone}");
        // The fail-close routes outlive the device until they are removed explicitly.
        network.restore_rp_filters().await;
        remove_stale_routing(&NetworkConfig::default()).await.expect("remove routing");
        assert!(!ip_output("route show table all").contains("proto 179"));
        assert_eq!(devices()[..1], ["eth0"]);
    };
    with_network(work, set_up_gateway);
}

/// Returns whether packets to `destination` are routed into the TUN device.
fn routes_to_tun(destination: &str) -> bool {
    ip_output(&format!("route get {destination}")).contains("dev getvpn0")
}

#[test]
#[ignore = "needs root"]
fn new_plan_fully_replaces_previous_routing() {
    in_new_netns(|| {
        ip("link add eth0 type veth peer name far");
        ip("link set eth0 up");
        ip("link set far up");
        ip("address add 192.0.2.1/24 dev eth0");
        ip("address add 2001:db8::1/64 dev eth0");
        ip("route add default via 192.0.2.2");
        ip("route add default via 2001:db8::2");
        ip("tuntap add mode tun getvpn0");
        let runtime = crate::test_support::test_netns::runtime();
        runtime.block_on(async {
            let mut network = RoutingManager::open(&NetworkConfig::default(), &firewall())
                .await
                .expect("open rtnetlink");
            let device =
                network.kernel.interface_index("getvpn0").await.expect("TUN device exists");
            let first = plan(&[
                (FlowAction::Plaintext, "10.1.0.0/16"),
                (PROTECT, "10.0.0.0/8"),
                (FlowAction::Plaintext, "fd00:1::/32"),
                (PROTECT, "fd00::/16"),
            ]);
            network.install_routing(&first, device).await.expect("the first list");
            assert!(
                routes_to_tun("10.2.0.1")
                    && !routes_to_tun("10.1.0.1")
                    && !routes_to_tun("203.0.113.1")
            );
            assert!(
                routes_to_tun("fd00:2::1")
                    && !routes_to_tun("fd00:1::1")
                    && !routes_to_tun("2001:db8:7::1")
            );

            // Simulate the leftovers of an update that failed halfway.
            ip("route add 10.2.0.0/16 dev getvpn0 table 7851 proto 179");
            ip("rule add to 10.2.0.0/16 lookup 7851 pref 6000 proto 179");
            network.update_incomplete = true;
            let second = plan(&[
                (FlowAction::Plaintext, "10.2.0.0/16"),
                (FlowAction::Plaintext, "fd00:2::/32"),
                (PROTECT, "10.0.0.0/8"),
                (PROTECT, "fd00::/16"),
            ]);
            network.install_routing(&second, device).await.expect("the second");
            assert!(routes_to_tun("10.1.0.1") && !routes_to_tun("10.2.0.1"));
            assert!(routes_to_tun("fd00:1::1") && !routes_to_tun("fd00:2::1"));

            network.restore_rp_filters().await;
            remove_stale_routing(&NetworkConfig::default()).await.expect("remove routing");
            for what in ["rule", "-6 rule", "route show table all", "-6 route show table all"] {
                assert!(!ip_output(what).contains("proto 179"), "{}", ip_output(what));
            }
        });
    });
}

#[test]
#[ignore = "needs root"]
fn only_a_default_route_lowers_the_link_mtu() {
    let check = async |network: RoutingManager, _| {
        ip("route add 10.9.0.0/16 via 192.0.2.2 mtu 1400");
        assert_eq!(network.link_mtu().await.expect("an MTU"), 1500);
        ip("route replace default via 192.0.2.2 mtu 1450");
        assert_eq!(network.link_mtu().await.expect("an MTU"), 1450);
    };
    with_network(check, set_up_gateway);
}
