//! Tests the reconciler against the real kernel.

mod announcements;
mod chained_dnat;
mod drops;
mod firewall;
mod hosts;
mod peers;
mod redirect;
mod tracer;

use std::net::{IpAddr, UdpSocket};
use std::sync::mpsc::{self, TryRecvError};

use crds::feed::MigrationStep::{InboundOnly, InboundOptional};
use crds::services::ServiceProtocol::Udp;
use gm_core::member::TrafficPlan;
use gm_firewall::rules::EspFlow;
use test_support::wait_until;

use super::*;
use crate::kernel::netfilter::messages::{read_generation, read_packet_counts};
use crate::test_support::test_netns::{in_new_netns, ip, nft, nft_list, runtime};
use crate::test_support::test_pod::Fate::{Dropped, Encrypted, Plaintext};
use crate::test_support::test_pod::{OWN, TestPod, address, socket};

const MEMBER: &str = "10.1.0.2";
const OUTSIDER: &str = "10.1.0.3";
const SERVICE: &str = "10.96.0.7";

fn start_with_service() -> TestPod {
    let mut pod = TestPod::start(&[MEMBER]);
    pod.set_service(Udp, Some(SERVICE), [(address(MEMBER), 53).into()]);
    pod
}

/// Lists a table without its counter values. The words are sorted, because sets have no order.
fn list(table: TableId) -> Vec<String> {
    let listing = nft_list("--stateless", &format!("table {}", table.name("pod")));
    let mut words: Vec<_> =
        listing.replace(',', " ").split_whitespace().map(str::to_owned).collect();
    words.sort_unstable();
    words
}

#[test]
#[ignore = "needs root"]
fn restores_every_table_after_it_is_deleted_flushed_or_edited() {
    in_new_netns(|| {
        let mut pod = start_with_service();
        let other = "table ip other { chain c { type nat hook postrouting priority 100; }; }";
        nft(other);
        pod.feed
            .set_network_policies(serde_json::from_str(r#"{"ingress": []}"#).expect("policies"));
        pod.kernel.update_rules(|it| {
            it.firewall.restrict_mark_to_ports = Some([848].into());
            it.has_fast_path = true;
        });
        let source = [10, 1, 0, 2].into();
        let destination = [10, 1, 0, 9].into();
        pod.kernel.update_elements(|it| {
            it.esp_flows = Arc::new([EspFlow { source, destination, spi: 300 }].into())
        });
        wait_until("the NAT chain to be seen", || pod.kernel.desired_rules().host_has_snat);
        pod.flush();
        let intact = TableId::ALL.map(list);
        for (table, intact) in TableId::ALL.iter().zip(&intact) {
            let name = table.name("pod");
            let built = pod.kernel.desired_rules().build(*table);
            let chain = &built.chains.last().expect("a chain").name;
            let mut commands = vec![
                format!("delete table {name}"),
                format!("flush table {name}"),
                format!("insert rule {name} {chain} accept"),
                format!("add chain {name} extra"),
                format!("add table {name} {{ flags dormant; }}"),
            ];
            commands.extend(match table {
                TableId::Firewall => {
                    Some(format!("add element {name} sends_plain_ipv4 {{ {MEMBER} }}"))
                }
                TableId::Roster => {
                    Some(format!("delete element {name} members_ipv4 {{ {MEMBER} }}"))
                }
                TableId::Services => Some(format!("flush map {name} service_ipv4_targets")),
                TableId::FastPath => Some(format!("flush set {name} flows")),
                _ => None,
            });
            for command in commands {
                nft(&command);
                wait_until(&format!("the repair of `{command}`"), || list(*table) == *intact);
            }
        }
        nft(&format!("flush ruleset; {other}"));
        wait_until("the repair of all tables", || TableId::ALL.map(list) == intact);

        pod.stop();
        runtime()
            .block_on(remove_kernel_state("pod", &Default::default(), "getvpn0"))
            .expect("removed");
        assert_eq!(run_nft_list("tables").expect("nft"), "table ip other\n");
    });
}

#[test]
#[ignore = "needs root"]
fn is_not_ready_while_another_program_owns_a_table() {
    use std::io::Write;
    use std::process::{Command, Stdio};

    in_new_netns(|| {
        let pod = start_with_service();
        let mut owner = Command::new("nft").arg("-i").stdin(Stdio::piped()).spawn().expect("nft");
        let mut input = owner.stdin.take().expect("a pipe");
        let name = TableId::Roster.name("pod");
        writeln!(input, "delete table {name}; add table {name} {{ flags owner; }}")
            .expect("written");
        let has_failed =
            || pod.health.check_readiness().is_err_and(|it| it.contains("firewall rules"));
        wait_until("the member to report the failure", has_failed);
        assert_eq!(pod.send(&socket(), MEMBER), Dropped);
        drop(input);
        owner.wait().expect("an exit");
        wait_until("the retry", || !has_failed());
        assert_eq!(pod.send(&socket(), MEMBER), Encrypted);
    });
}

#[test]
#[ignore = "needs root"]
fn damage_to_one_table_sends_no_plaintext_even_without_a_repair() {
    in_new_netns(|| {
        let mut pod = start_with_service();
        for (command, to_member, to_service) in [
            ("delete table inet getvpn_pod_roster", Dropped, Dropped),
            ("flush table inet getvpn_pod_roster", Dropped, Dropped),
            ("flush set inet getvpn_pod_roster members_ipv4", Dropped, Dropped),
            ("add element inet getvpn_pod_roster sends_plain_ipv4 { 10.1.0.2 }", Dropped, Dropped),
            ("delete table inet getvpn_pod_services", Encrypted, Dropped),
            ("delete table inet getvpn_pod", Encrypted, Encrypted),
        ] {
            pod.stop();
            nft(command);
            let fates =
                |pod: &TestPod| [MEMBER, SERVICE, OUTSIDER].map(|to| pod.send(&socket(), to));
            assert_eq!(fates(&pod), [to_member, to_service, Plaintext], "{command}");
            pod.restart(|_| {});
            assert_eq!(fates(&pod), [Encrypted, Encrypted, Plaintext], "{command}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn no_packet_is_dropped_when_encryption_starts_or_stops() {
    in_new_netns(|| {
        let mut pod = start_with_service();
        let output_chain_handle = || {
            let listing = nft_list("-a", "chain inet getvpn_pod output");
            listing.lines().nth(1).expect("a chain").to_owned()
        };
        let handle = output_chain_handle();
        let errors = [(MEMBER, 200), (OWN, 40)].map(|(migrating, rounds)| {
            let (socket, (running, stopped)) = (socket(), mpsc::channel::<()>());
            assert_eq!(pod.send(&socket, SERVICE), Encrypted);
            let sender = std::thread::spawn(move || {
                let mut errors = 0;
                while stopped.try_recv() == Err(TryRecvError::Empty) {
                    errors += usize::from(socket.send_to(b"", (SERVICE, 53)).is_err());
                }
                errors
            });
            for step in [InboundOnly, InboundOptional].repeat(rounds) {
                pod.change(|it| it.steps = [(address(migrating), step)].into());
            }
            drop(running);
            sender.join().expect("no panic")
        });
        assert_eq!(errors, [0, 0]);
        assert_eq!(output_chain_handle(), handle);
        assert!(pod.counts().iter().all(|it| *it > 0));
    });
}

#[test]
#[ignore = "needs root"]
fn during_a_migration_the_firewall_passes_only_open_flows_that_were_never_encrypted() {
    for migrating in [MEMBER, OWN] {
        in_new_netns(move || {
            let mut pod = start_with_service();
            let plain = socket();
            let encrypted = socket();
            pod.change(|it| it.steps = [(address(migrating), InboundOnly)].into());
            assert_eq!(pod.send(&plain, MEMBER), Plaintext);
            pod.change(|it| it.steps = [(address(migrating), InboundOptional)].into());
            assert_eq!(pod.send(&encrypted, MEMBER), Encrypted);
            pod.stop();
            nft("flush table inet getvpn_pod_roster");
            let fates = [&plain, &encrypted, &socket()].map(|it| pod.send(it, MEMBER));
            assert_eq!(fates, [Plaintext, Dropped, Dropped]);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_new_process_removes_old_rules_and_keeps_what_was_learned() {
    in_new_netns(|| {
        let mut pod = start_with_service();
        assert_eq!(pod.send(&socket(), OUTSIDER), Plaintext);
        pod.stop();
        nft(
            "table inet getvpn_pod_roster { set obsolete_set { type ipv4_addr; }; map obsolete_map { type ipv4_addr : mark; }; \
             chain obsolete { type filter hook output priority 0; ip daddr != @obsolete_set drop; }; }; table netdev getvpn_pod_esp",
        );
        pod.restart(|_| {});
        let listing = run_nft_list("ruleset").expect("nft");
        assert!(!listing.contains("obsolete") && !listing.contains("getvpn_pod_esp"), "{listing}");
        assert!(listing.contains("10.1.0.3 . udp . 53"), "{listing}");
    });
}

#[test]
#[ignore = "needs root"]
fn a_new_pod_gets_the_usual_tables_and_still_repairs_them() {
    in_new_netns(|| {
        let list = || {
            let listing = run_nft_list("ruleset").expect("nft");
            let rules = listing.lines().filter(|line| !line.contains("packets"));
            // The kernel lists the elements of a set in any order.
            let parts = rules.flat_map(|line| line.split([',', '{', '}']));
            parts.map(|part| part.trim().to_owned()).collect::<std::collections::BTreeSet<_>>()
        };
        let generation = || {
            let socket = netfilter::connect().expect("a socket");
            netfilter::messages::read_generation(&socket).expect("a generation")
        };
        let mut pod = start_with_service();
        // More elements than fit the default buffer of a socket.
        let many = (0..8000).map(|number| std::net::Ipv4Addr::from_bits(0xc612_0000 + number));
        pod.change(|it| it.members.extend(many.map(std::net::IpAddr::from)));
        let usual = list();

        let before = generation();
        pod.restart_as_new_pod();
        // The test has removed the tables, and closed the firewall. The member has created the
        // tables, filled their sets with at most 256 elements at a time, and opened it.
        assert_eq!(generation() - before, 2 + 1 + 68 + 1);
        let found = list();
        assert_eq!(found.symmetric_difference(&usual).collect::<Vec<_>>(), [""; 0]);
        assert_eq!([MEMBER, OUTSIDER].map(|to| pod.send(&socket(), to)), [Encrypted, Plaintext]);

        // The member did not listen for events while it filled the sets.
        nft("delete table inet getvpn_pod_roster");
        wait_until("the repair", || {
            run_nft_list("table inet getvpn_pod_roster").is_ok_and(|it| it.contains("198.18.0.1"))
        });
    });
}

#[test]
#[ignore = "needs root"]
fn marks_of_other_programs_neither_stop_nor_expose_traffic() {
    in_new_netns(|| {
        let pod = start_with_service();
        let marked = |mark| {
            let socket = socket();
            socket2::SockRef::from(&socket).set_mark(mark).expect("a mark");
            socket
        };
        let set_mark = |priority: i32, value: &str| {
            nft(&format!(
                "table inet other; delete table inet other; table inet other {{ chain c {{ type route hook output priority {priority}; meta mark set {value}; }}; }}"
            ));
        };
        // Calico, Tailscale, kube-proxy, Istio, and Cilium with the cluster ID 0x47.
        for mark in [0x1_0000, 0xffff_0000, 0x8_0000, 0x4000, 0x539, 0x111, 0x0e00, 0x1234_0f47] {
            set_mark(0, "meta mark");
            assert_eq!(pod.send(&marked(mark), MEMBER), Encrypted, "{mark:#x}");
            for priority in [-150, 0] {
                set_mark(priority, &mark.to_string());
                assert_ne!(pod.send(&socket(), MEMBER), Plaintext, "{mark:#x}");
                set_mark(priority, &format!("meta mark | {}", mark & !0xfff));
                assert_eq!(pod.send(&socket(), MEMBER), Encrypted, "{mark:#x}");
                assert_eq!(
                    pod.send(&marked(0x47), MEMBER),
                    Plaintext,
                    "ESP leaves beside {mark:#x}"
                );
            }
        }
        nft(
            "delete table inet other; table inet other { chain c { type filter hook postrouting priority 0; meta mark != 0x1004b drop; }; }",
        );
        assert_eq!(pod.send(&marked(0x1_0000), MEMBER), Encrypted, "other bits are kept");
    });
}

#[test]
#[ignore = "needs root"]
fn a_macvlan_device_inherits_the_protection_of_its_parent() {
    in_new_netns(|| {
        let pod = start_with_service();
        ip("link add vrrp.8 link eth0 up type macvlan");
        ip("address add 10.1.0.254/32 dev vrrp.8");
        ip("route add 10.1.0.2/31 dev vrrp.8");
        wait_until("the device to be seen", || {
            pod.kernel.desired_rules().firewall.uplinks.subnets.len() == 3
        });
        pod.flush();
        assert_eq!(pod.send(&socket(), MEMBER), Encrypted);

        let server = UdpSocket::bind((OWN, 53)).expect("a server");
        ip("link set vrrp.8 address 02:00:00:00:00:08");
        pod.far_away(|| {
            ip("neighbour replace 10.1.0.9 lladdr 02:00:00:00:00:08 dev far");
            for source in [MEMBER, OUTSIDER] {
                let sent = UdpSocket::bind((source, 0)).and_then(|it| it.send_to(b"", (OWN, 53)));
                sent.expect("sent");
            }
        });
        assert_eq!(server.recv_from(&mut []).expect("a datagram").1.ip(), address(OUTSIDER));
    });
}

#[test]
#[ignore = "needs root"]
fn an_update_beyond_the_netlink_buffers_is_not_mistaken_for_damage() {
    in_new_netns(|| {
        let mut pod = start_with_service();
        let socket_for_queries = crate::kernel::netfilter::connect().expect("a socket");
        let generation = || read_generation(&socket_for_queries).expect("a generation");
        // The observer counts as the pod's own firewall, for which a timer adds one more table.
        wait_until("the firewall check", || {
            let tables = run_nft_list("tables").expect("nft");
            tables.contains(gm_firewall::layout::FIREWALL_CHECK_TABLE)
        });
        let before = generation();
        let many = (0..50_000).map(|it| IpAddr::V4((0x0a02_0000 + it).into()));
        pod.change(|it| it.members.extend(many));
        for last in 1..=5 {
            pod.change(|it| it.members.extend([IpAddr::from([10, 3, 0, last])]));
        }
        assert_eq!(pod.send(&socket(), "10.2.195.0"), Encrypted);
        assert_eq!(generation() - before, 6, "one transaction for each update");
    });
}

#[test]
#[ignore = "needs root"]
fn the_firewall_keeps_its_roster_when_its_rules_change() {
    in_new_netns(|| {
        let pod = start_with_service();
        let set = format!("set {} members_ipv4", TableId::Firewall.name("pod"));
        let before = nft_list("--handle", &set);
        assert!(before.contains(MEMBER), "{before}");
        pod.kernel.update_rules(|it| it.firewall.ike_ports = vec![849]);
        pod.flush();
        assert!(list(TableId::Firewall).contains(&"849".to_owned()));
        assert_eq!(nft_list("--handle", &set), before);
    });
}

#[test]
#[ignore = "needs root"]
fn the_firewall_keeps_its_counters_when_its_rules_change() {
    in_new_netns(|| {
        let pod = start_with_service();
        nft("table ip other { chain c { type nat hook postrouting priority 100; }; }");
        wait_until("the NAT chain to be seen", || pod.kernel.desired_rules().host_has_snat);
        pod.flush();
        let intact = list(TableId::Firewall);
        let open = pod.kernel.desired_rules().plan.clone();
        for drops in 1..=2 {
            pod.set_policy(&TrafficPlan::for_unregistered_member(true, Vec::new()));
            assert!(socket().send_to(b"secret", (OUTSIDER, 53)).is_err());
            pod.set_policy(&open);
            // The sets of the old and the new rules have the same names.
            for port in [849, 848] {
                pod.kernel.update_rules(|it| it.firewall.ike_ports = vec![port]);
                pod.flush();
            }
            let in_kernel = crate::kernel::netfilter::connect()
                .and_then(|it| read_packet_counts(&it, "getvpn_pod"));
            assert_eq!(in_kernel.expect("counters")["closed_outbound"], drops);
            pod.read_statistics();
            assert_eq!(pod.kernel.status().statistics.counts["closed_outbound"], drops);
            assert_eq!(list(TableId::Firewall), intact);
        }
    });
}

mod beside_newer_nft {
    use super::*;

    #[test]
    #[ignore = "needs root and the nft of Debian 13"]
    fn a_pod_with_a_set_of_that_version_gets_all_its_rules() {
        in_new_netns(|| {
            let mut pod = start_with_service();
            let newer = std::env::var_os("GETVPN_NEWER_NFT").expect("`--only nft` sets it");
            let table = "table ip own { set banned { type ipv4_addr; }; }";
            let status = std::process::Command::new(newer).arg(table).status();
            assert!(status.expect("nft runs").success());

            // This changes the rules of one table together with the elements of another.
            let endpoints = (0..40).map(|port| (address(OUTSIDER), 100 + port).into());
            pod.change(|feed| {
                feed.members.insert(address(OUTSIDER));
                let port = feed.ports.values_mut().next().expect("a Service");
                port.endpoints =
                    endpoints.map(|endpoint: std::net::SocketAddr| endpoint.into()).collect();
            });
            assert_eq!(pod.send(&socket(), SERVICE), Encrypted);
            pod.deny_outsiders();
            pod.restart(|feed| _ = feed.members.remove(&address(MEMBER)));
            assert_eq!(pod.send(&socket(), OUTSIDER), Encrypted);
            let firewall = &pod.kernel.desired_rules().firewall;
            assert!(is_firewall_active(firewall).expect("listed"));
            for table in TableId::ALL {
                crate::kernel::netfilter::nft::remove_table(&table.name("pod")).expect("removed");
            }
        });
    }
}
