//! Tests the roster and Service tables against the real kernel, each in its own network namespace.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use crds::feed::{
    ExposureReason, Flow, FlowDirection, Frontend, PortMapping, SubscribedGroup, Update,
};
use crds::policy::MEMBERS;
use crds::services::ServiceProtocol::{self, Tcp, Udp};
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
use gm_core::spd::{AddressRange, Selector};

use super::*;
use crate::firewall::{apply_nft_script, run_nft_list};
use crate::test_support::test_netns::{in_new_netns, ip};

const GROUP: u32 = 7;
const CONFIG: &str = "name: pod
interfaces: [eth0]
identity: { type: FQDN, value: pod.example }
groups:
- groupID: 7
  keyServers: ['192.0.2.9:848']
  keyServerIdentities: [{ type: FQDN, value: server.example }]
  authentication: { preSharedKeyFile: key }
";

/// Test fixture whose tables receive one group's feed. All addresses in 10.244.0.0/24 are local.
struct TestPod {
    tables: NftablesTables,
    health: Health,
    items: FeedState,
}

impl TestPod {
    fn start(items: FeedState) -> Self {
        for command in [
            "link set lo up",
            "address add 10.244.0.99/24 dev lo",
            "route add default dev lo src 10.244.0.99",
        ] {
            ip(command);
        }
        let (tables, health) = (NftablesTables::default(), Health::new());
        let groups = vec![SubscribedGroup {
            group_id: GROUP,
            name: "shop/wan".to_owned(),
        }];
        tables.set_feed_settings(Some(SubscriptionSettings {
            groups,
            ..SubscriptionSettings::default()
        }));
        tables
            .handle_operator_update(GROUP, Response::Snapshot(items.clone()))
            .expect("handled");
        let config = Config::parse(CONFIG, Path::new("gm.yaml")).expect("a configuration");
        tables.start(&config, health.clone()).expect("installed");
        Self {
            tables,
            health,
            items,
        }
    }

    fn change(&mut self, change: impl FnOnce(&mut FeedState)) {
        let old = self.items.clone();
        change(&mut self.items);
        let update = Response::Update(Update::diff(&old, &self.items));
        assert!(
            self.tables
                .handle_operator_update(GROUP, update)
                .expect("written")
        );
    }

    /// Sets the endpoints for port 53 of `frontend`. Each endpoint is given as the last byte of its
    /// address.
    fn set_endpoints(
        &mut self,
        protocol: ServiceProtocol,
        frontend: Option<&str>,
        endpoints: &[u8],
    ) {
        let port = PortMapping {
            frontends: [Frontend::new(protocol, frontend.map(address), 53)].into(),
            endpoints: endpoints
                .iter()
                .map(|last| endpoint(*last).into())
                .collect(),
        };
        self.change(|items| {
            drop(
                items
                    .ports
                    .insert(format!("{protocol:?} {frontend:?}"), port),
            )
        });
    }
}

fn member_to_member_plan() -> TrafficPlan {
    let any = AddressRange::from_network(MEMBERS[0]);
    let mut plan = TrafficPlan::default();
    plan.entries.push(KernelPolicyEntry {
        origin: RuleOrigin::Group(GROUP),
        treatment: FlowAction::Protect {
            outbound: true,
            inbound: true,
        },
        selector: Selector::from_address_ranges(any, any),
    });
    plan
}

fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

fn endpoint(last: u8) -> SocketAddr {
    ([10, 244, 0, last], 5300).into()
}

/// Returns how many of 400 connections reach each endpoint.
fn distribution(listener: &TcpListener, to: &str) -> BTreeMap<SocketAddr, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..400 {
        let _client = TcpStream::connect((to, 53)).expect("connected");
        let served = listener.accept().and_then(|(it, _)| it.local_addr());
        *counts.entry(served.expect("accepted")).or_default() += 1;
    }
    counts
}

/// Returns the table's handle, which changes when the table is replaced.
fn table_handle() -> String {
    let output = crate::firewall::run_nft(
        &["-a", "list", "table", "inet", &services::table_name("pod")],
        "",
    );
    let text = String::from_utf8(output.expect("listed").stdout).expect("text");
    text.lines().next().expect("a line").to_owned()
}

#[test]
#[ignore = "needs root"]
fn connections_follow_the_endpoints_and_small_changes_keep_the_table() {
    in_new_netns(|| {
        let mut pod = TestPod::start(FeedState::default());
        let listener = TcpListener::bind(("0.0.0.0", 5300)).expect("a server");
        pod.change(|items| items.nodes = [address("192.0.2.1")].into());
        pod.set_endpoints(Tcp, None, &[9]);
        pod.set_endpoints(Tcp, Some("10.96.0.7"), &[1]);
        let first = table_handle();
        let many: Vec<u8> = (1..=17).collect();
        for endpoints in [&[1, 2, 3, 4, 5][..], &[2, 5, 6], &[7], &many] {
            assert_eq!(table_handle(), first);
            pod.set_endpoints(Tcp, Some("10.96.0.7"), endpoints);
            let counts = distribution(&listener, "10.96.0.7");
            assert!(
                counts
                    .keys()
                    .copied()
                    .eq(endpoints.iter().map(|it| endpoint(*it))),
                "{counts:?}"
            );
        }
        assert_ne!(table_handle(), first, "17 endpoints need more rules");
        assert_eq!(
            distribution(&listener, "192.0.2.1"),
            [(endpoint(9), 400)].into()
        );

        pod.set_endpoints(Tcp, Some("10.96.0.7"), &[]);
        let refused = TcpStream::connect(("10.96.0.7", 53)).expect_err("no endpoints");
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);

        apply_nft_script("flush ruleset").expect("flushed");
        pod.tables.reinstall_tables_if_needed();
        assert_eq!(
            distribution(&listener, "192.0.2.1"),
            [(endpoint(9), 400)].into()
        );
        assert_eq!(pod.health.check_readiness(), Ok(()));
    });
}

#[test]
#[ignore = "needs root"]
fn endpoint_removal_moves_udp_flow_and_keeps_tcp_connection() {
    in_new_netns(|| {
        let mut pod = TestPod::start(FeedState::default());
        let [removed, replacement] = [3, 4].map(|last| {
            let server = UdpSocket::bind(endpoint(last)).expect("a server");
            server
                .set_read_timeout(Some(Duration::from_secs(30)))
                .expect("set");
            server
        });
        let listener = TcpListener::bind(endpoint(3)).expect("a server");
        for protocol in [Udp, Tcp] {
            pod.set_endpoints(protocol, Some("10.96.0.7"), &[3]);
        }
        let client = UdpSocket::bind(("10.244.0.99", 0)).expect("a client");
        let mut stream = TcpStream::connect(("10.96.0.7", 53)).expect("connected");
        let (mut served, _) = listener.accept().expect("a connection");
        let mut byte = [0; 1];
        client.send_to(b"1", ("10.96.0.7", 53)).expect("sent");
        removed.recv(&mut byte).expect("the first datagram");

        for protocol in [Udp, Tcp] {
            pod.set_endpoints(protocol, Some("10.96.0.7"), &[4]);
        }
        client.send_to(b"2", ("10.96.0.7", 53)).expect("sent");
        replacement.recv(&mut byte).expect("the second datagram");
        assert_eq!(&byte, b"2");
        stream.write_all(b"3").expect("written");
        served.read_exact(&mut byte).expect("the old connection");
        assert_eq!(&byte, b"3");
    });
}

#[test]
#[ignore = "needs root"]
fn packets_to_a_cluster_ip_are_dropped_until_its_service_is_known() {
    in_new_netns(|| {
        let mut pod = TestPod::start(FeedState {
            service_networks: ["10.96.0.0/16".parse().expect("a network")].into(),
            ..FeedState::default()
        });
        let client = UdpSocket::bind(("10.244.0.99", 0)).expect("a client");
        let sent = || ["10.96.0.7", "10.96.0.8"].map(|to| client.send_to(b"", (to, 53)).is_ok());
        assert_eq!(sent(), [false, false]);
        pod.set_endpoints(Udp, Some("10.96.0.7"), &[3]);
        assert_eq!(sent(), [true, false]);
        pod.change(|items| items.passed = [address("10.96.0.8")].into());
        assert_eq!(sent(), [true, true]);
        // The kernel accepts the rules for IPv6 too.
        pod.set_endpoints(Udp, Some("fd00::7"), &[]);
    });
}

#[test]
#[ignore = "needs root"]
fn roster_is_installed_only_while_a_rule_needs_it() {
    in_new_netns(|| {
        let mut pod = TestPod::start(FeedState {
            members: ["10.1.0.1", "fd00::1"].map(address).into(),
            ..FeedState::default()
        });
        let mut plan = member_to_member_plan();
        let listed = || {
            let text = run_nft_list(&["table", "inet", &member_addresses::table_name("pod")])
                .unwrap_or_default();
            ["10.1.0.1", "10.1.0.2", "fd00::1"].map(|it| text.contains(it))
        };
        assert_eq!(listed(), [false; 3]);
        // A running pod that joins a group allows plaintext until it has a policy.
        pod.tables
            .finish_policy_update(&TrafficPlan::default(), 1400);
        assert!(pod.tables.install_member_addresses(&plan, Vec::new()));
        assert_eq!(listed(), [true, false, true]);
        assert!(
            !pod.tables.lock_state().can_send_control_datagrams,
            "hellos would be unencrypted"
        );
        pod.health
            .check_readiness()
            .expect_err("the pod is not admitted yet");
        let admitted = Response::Admitted {
            pod: String::new(),
            behind: Vec::new(),
        };
        pod.tables
            .handle_operator_update(GROUP, admitted)
            .expect("handled");
        assert_eq!(pod.health.check_readiness(), Ok(()));

        pod.change(|items| items.members = ["10.1.0.2", "fd00::1"].map(address).into());
        assert_eq!(listed(), [false, true, true]);
        // A snapshot from a new leader may be incomplete, so it must not remove members
        // immediately.
        pod.tables
            .handle_operator_update(GROUP, Response::Snapshot(FeedState::default()))
            .expect("handled");
        assert_eq!(listed(), [false, true, true]);

        plan.entries[0].origin = RuleOrigin::Group(GROUP + 1);
        assert!(
            !pod.tables.install_member_addresses(&plan, Vec::new()),
            "this group has no feed"
        );
        pod.tables
            .finish_policy_update(&TrafficPlan::default(), 1400);
        assert_eq!(listed(), [false; 3]);
    });
}

#[test]
#[ignore = "needs root"]
fn reports_plaintext_flows_and_outsider_overflow_keeps_member_flows() {
    in_new_netns(|| {
        let member = address("10.1.0.1");
        let pod = TestPod::start(FeedState {
            members: [member].into(),
            steps: [(member, MigrationStep::InboundOnly)].into(),
            ..FeedState::default()
        });
        ip("link add eth0 up arp off type veth peer other");
        ip("address add 10.1.0.9/24 dev eth0");
        assert!(
            pod.tables
                .install_member_addresses(&member_to_member_plan(), Vec::new())
        );
        let client = UdpSocket::bind("0.0.0.0:0").expect("a client");
        let send = |to: IpAddr, ports: std::ops::Range<u16>| {
            for port in ports {
                client.send_to(b"", (to, port)).expect("sent");
            }
            pod.tables.lock_state().update_report(true);
            pod.tables.poll_new_report(&mut None).expect("a report")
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
            (
                report.flows.len(),
                report.flows[0].0,
                report.seconds_since_overflow
            ),
            (1, flow, None)
        );
        let report = send(address("10.1.0.2"), 1..2000);
        assert_eq!(report.flows[0].0.reason, ExposureReason::Outsider);
        assert!(report.seconds_since_overflow.is_some());
        assert_eq!(report.flows.len() + report.omitted_flows as usize, 512 + 1);
        assert_eq!(send(member, 8..9).omitted_flows, report.omitted_flows + 1);
    });
}
