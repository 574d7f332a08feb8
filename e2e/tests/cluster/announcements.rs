//! With flow announcements, the network's own policy engine decides about encrypted flows. The
//! members enforce no NetworkPolicy here, so these tests need a cluster whose network does.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{Cluster, ClusterCapture, Namespace};
use e2e::traffic::CANARY;
use gm_core::announcements::MAGIC;
use serde_json::{Value, json};
use simulation::Rng;
use socket2::{Domain, Socket, Type};
use testbed::namespace::run_in;

use crate::load::{self, Load};
use crate::shared_group::{EchoPod, SharedGroup, TIMEOUT, wait_for_condition};
use crate::{NODES, send_signal};

/// Each pod's name and the index of its namespace. The last namespace is never protected.
const PODS: [(&str, usize); 4] = [("web", 0), ("api", 1), ("db", 1), ("outsider", 2)];
const SERVICES: [(&str, u16); 4] = [("TCP", 7001), ("TCP", 7002), ("UDP", 7001), ("UDP", 7002)];
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Indices of the client and the server in [`PODS`], and of the entry in [`SERVICES`].
type Flow = (usize, usize, usize);

fn all_flows() -> impl Iterator<Item = Flow> {
    let pairs = (0..PODS.len()).flat_map(|from| (0..PODS.len()).map(move |to| (from, to)));
    pairs
        .filter(|(from, to)| from != to)
        .flat_map(|(from, to)| (0..SERVICES.len()).map(move |service| (from, to, service)))
}

/// Conntrack would let a denied UDP flow pass if it had the ports of an earlier, allowed one.
fn unused_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    21_000 + NEXT.fetch_add(1, Ordering::Relaxed) % 11_000
}

fn inside<T: Send>(pod: &EchoPod, work: impl FnOnce() -> std::io::Result<T> + Send) -> T {
    let result = run_in(&pod.network.name, || Ok(work()));
    result.expect("the pod's network").expect("a socket")
}

fn run_inside(pod: &EchoPod, program: &str, arguments: &[&str]) -> String {
    let mut command = processes::build_netns_command(&pod.network.name, program);
    processes::run(command.args(arguments)).expect(program)
}

/// Serves the [`SERVICES`]. An empty datagram can only be an announcement, so it stops the server.
fn serve(pod: &EchoPod) {
    for (protocol, port) in SERVICES {
        if protocol == "TCP" {
            let listener = inside(pod, || TcpListener::bind(("0.0.0.0", port)));
            let echo = |stream: TcpStream| std::io::copy(&mut &stream, &mut &stream);
            std::thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    std::thread::spawn(move || echo(stream));
                }
            });
        } else {
            let socket = inside(pod, || UdpSocket::bind(("0.0.0.0", port)));
            let mut buffer = [0; 64];
            std::thread::spawn(move || {
                while let Ok((length @ 1.., client)) = socket.recv_from(&mut buffer) {
                    drop(socket.send_to(&buffer[..length], client));
                }
            });
        }
    }
}

/// Sends one request from `source_port`, and never repeats a datagram.
fn request(from: &EchoPod, source_port: u16, protocol: &str, to: SocketAddr, data: &[u8]) -> bool {
    let kind = if protocol == "TCP" { Type::STREAM } else { Type::DGRAM };
    let mut socket = inside(from, || Socket::new(Domain::IPV4, kind, None));
    let mut exchange = || {
        // A reset frees the port at once.
        socket.set_linger(Some(Duration::ZERO))?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.bind(&SocketAddr::new(from.address, source_port).into())?;
        socket.connect_timeout(&to.into(), RESPONSE_TIMEOUT)?;
        socket.write_all(data)?;
        socket.read_exact(&mut vec![0; data.len()])
    };
    exchange().is_ok()
}

struct Scenario<'a> {
    cluster: &'a Cluster,
    namespaces: [Namespace<'a>; 3],
    group: SharedGroup<'a>,
    pods: [EchoPod; 4],
}

impl<'a> Scenario<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        let create = |name| Namespace::new(cluster, &format!("e2e-announce-{name}"));
        let namespaces = ["front", "back", "other"].map(|name| create(name).expect("a namespace"));
        let protected = [&namespaces[0], &namespaces[1]];
        let group = SharedGroup::new(cluster, "e2e-announce-keys", &protected);
        let place = |index: usize| (&namespaces[PODS[index].1], PODS[index].0, index % 2);
        let pods = EchoPod::start([0, 1, 2, 3].map(place));
        pods.iter().for_each(serve);
        Self { cluster, namespaces, group, pods }
    }

    fn protected(&self) -> [&Namespace<'a>; 2] {
        [&self.namespaces[0], &self.namespaces[1]]
    }

    fn passes(&self, (from, to, service): Flow, source_port: u16) -> bool {
        let (protocol, port) = SERVICES[service];
        let data: &[u8] = if from.max(to) < 3 { CANARY } else { b"public" };
        let to = (self.pods[to].address, port).into();
        request(&self.pods[from], source_port, protocol, to, data)
    }

    fn measure(&self) -> Vec<Flow> {
        std::thread::scope(|scope| {
            let attempt =
                |flow| scope.spawn(move || self.passes(flow, unused_port()).then_some(flow));
            let attempts = all_flows().map(attempt).collect::<Vec<_>>().into_iter();
            attempts.filter_map(|attempt| attempt.join().expect("no panic")).collect()
        })
    }

    fn wait_for_matrix(&self, phase: &str, expected: &[Flow]) {
        let matches = || {
            let found = self.measure();
            let differing =
                all_flows().filter(|flow| found.contains(flow) != expected.contains(flow));
            let differing: Vec<_> = differing.collect();
            ensure!(differing.is_empty(), "these differ: {differing:?}");
            Ok(Some(()))
        };
        Cluster::wait_for(phase, TIMEOUT, matches).expect(phase);
        println!("{phase}: {} of {} flows pass", expected.len(), all_flows().count());
    }

    fn apply_policy(&self, pod: usize, name: &str, direction: &str, rules: &[Value]) {
        let spec = json!({
            "podSelector": { "matchLabels": { "app": PODS[pod].0 } },
            "policyTypes": [direction],
            direction.to_lowercase(): rules,
        });
        let policy = json!({ "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": name }, "spec": spec });
        self.namespaces[PODS[pod].1].apply(&policy.to_string()).expect("applied");
    }

    fn delete_policies(&self) {
        for namespace in self.protected() {
            let arguments = ["delete", "networkpolicies", "-l", "!app.kubernetes.io/name"];
            namespace.kubectl(&arguments).expect("deleted");
        }
    }

    /// Replaces the policies by random ones, and returns the flows that they allow. With seed 0,
    /// they deny everything from `web` to `api`, but not the other way.
    fn generate_policies(&self, seed: u64) -> Vec<Flow> {
        self.delete_policies();
        let mut rng = Rng::new(seed, 0);
        let mut allowed: Vec<_> = all_flows().collect();
        for (direction, side) in [("Ingress", "from"), ("Egress", "to")] {
            let mut choose_rule = || (rng.below(PODS.len()), rng.below(SERVICES.len() + 2));
            let mut rules = Vec::from([(); 3].map(|()| choose_rule()));
            let mut subject = rng.below(3);
            if seed == 0 {
                (rules, subject) = match direction {
                    "Ingress" => (vec![(2, SERVICES.len())], 1),
                    _ => (vec![(0, 0), (0, 2)], 2),
                };
            }
            let render = |&(peer, service): &(usize, usize)| {
                let pods = json!({ "matchLabels": { "app": PODS[peer].0 } });
                let ports = SERVICES
                    .get(service)
                    .into_iter()
                    .map(|(protocol, port)| json!({ "protocol": protocol, "port": port }));
                json!({ side: [{ "namespaceSelector": {}, "podSelector": pods }], "ports": ports.collect::<Vec<_>>() })
            };
            let rendered: Vec<_> = rules.iter().map(render).collect();
            self.apply_policy(subject, &direction.to_lowercase(), direction, &rendered);
            allowed.retain(|&(from, to, used)| {
                let (local, remote) = if side == "from" { (to, from) } else { (from, to) };
                let allows = |&(peer, service): &(usize, usize)| {
                    peer == remote && (service == used || service >= SERVICES.len())
                };
                local != subject || rules.iter().any(allows)
            });
        }
        allowed
    }

    fn capture(&self) -> ClusterCapture {
        let capture = ClusterCapture::start(self.cluster, &*NODES).expect("a capture");
        capture.add_members(self.pods[..3].iter().map(|pod| pod.address));
        capture
    }

    /// Opens connections between the members, and a UDP flow.
    fn start_load(&self) -> Load {
        let mut load = Load::default();
        for (from, to) in [(0, 1), (1, 0), (0, 2)] {
            let from = &self.pods[from].network;
            let to = self.pods[to].server();
            load.add_persistent_client(from, to, false);
            load.add_persistent_client(from, to, true);
            load.add_reconnecting_client(from, to);
        }
        let socket = inside(&self.pods[0], || UdpSocket::bind("0.0.0.0:0"));
        let server = (self.pods[1].address, SERVICES[2].1);
        socket.connect(server).expect("connected");
        socket.set_read_timeout(Some(TIMEOUT)).expect("set");
        load.add_client("the UDP flow", move || {
            socket.send(CANARY)?;
            socket.recv(&mut [0; 64]).map(drop)
        });
        load
    }

    fn count_unannounced(&self, pod: usize) -> u64 {
        let counters = run_inside(&self.pods[pod], "nft", &["--json", "list", "counters"]);
        let counters: Value = serde_json::from_str(&counters).expect("JSON");
        let all = counters["nftables"].as_array().into_iter().flatten();
        let mut own = all.filter(|entry| entry["counter"]["name"] == "not_announced");
        let packets = own.next().and_then(|entry| entry["counter"]["packets"].as_u64());
        packets.expect("a counter")
    }

    fn protect_keeps_the_matrix(&self, allowed: &[Flow]) {
        let is_done = AtomicBool::new(false);
        let (code, output) = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    assert_eq!(self.measure(), allowed, "during `protect`");
                }
            });
            let result = self.group.run(
                "protect",
                &self.protected(),
                &["--announce-flows", "--timeout=90s"],
            );
            is_done.store(true, Ordering::Relaxed);
            result
        });
        assert_eq!(code, 0, "{output}");
        assert_eq!(self.measure(), allowed);
        for pod in &self.pods[..3] {
            assert!(!run_inside(pod, "nft", &["list", "tables"]).contains("network_policies"));
        }
    }

    fn a_reused_port_follows_a_new_deny(&self) {
        let flow = (0, 1, 0);
        self.delete_policies();
        self.wait_for_matrix("no policies", &all_flows().collect::<Vec<_>>());
        assert!(self.passes(flow, 20_000) && self.passes(flow, 20_000));
        self.apply_policy(1, "deny", "Ingress", &[]);
        let allowed: Vec<_> = all_flows().filter(|(_, to, _)| *to != 1).collect();
        self.wait_for_matrix("a new deny", &allowed);
        assert!(!self.passes(flow, 20_000));
        self.delete_policies();
        self.wait_for_matrix("no policies", &all_flows().collect::<Vec<_>>());
    }

    /// Takes the announcements away from a policy that only they enforce, and then gives them back.
    fn a_policy_applies_throughout_the_way_back(&self) {
        self.apply_policy(1, "deny", "Ingress", &[]);
        let allowed: Vec<_> = all_flows().filter(|(_, to, _)| *to != 1).collect();
        self.wait_for_matrix("a new deny", &allowed);
        let wait_for_group = |is_reached: &dyn Fn(&Value) -> bool| {
            let check = || {
                assert_eq!(self.measure(), allowed);
                let group = self.group.home.json(&["getvpngroup/g"])?;
                Ok(is_reached(&group["status"]).then_some(()))
            };
            Cluster::wait_for("the group's status", TIMEOUT, check).expect("reached");
        };
        let set_mode = |mode: &str| {
            let patch = json!({ "spec": { "networkPolicies": mode } }).to_string();
            let patch = ["patch", "groupmember/protected", "--type=merge", "-p", &patch];
            self.namespaces[PODS[1].1].kubectl(&patch).expect("patched");
        };
        self.group.patch(&json!({ "flowAnnouncements": null }));
        wait_for_group(&|status| status.to_string().contains("set `networkPolicies: Enforce`"));
        set_mode("Enforce");
        wait_for_group(&|status| status["flowAnnouncements"].is_null());
        self.group.patch(&json!({ "flowAnnouncements": {} }));
        set_mode("Ignore");
        wait_for_group(&|status| status["flowAnnouncements"] == "Enforced");
        self.delete_policies();
        self.wait_for_matrix("no policies", &all_flows().collect::<Vec<_>>());
    }

    /// Makes `web` omit its announcements, and then sends one late.
    fn a_flow_waits_for_its_announcement(&self) {
        let client = &self.pods[0];
        let server = &self.pods[1];
        let omit = format!(
            "table ip omit {{ chain c {{ type filter hook output priority 0; \
             ip ttl 64 ip id {MAGIC} ip length <= 40 drop; }}; }}"
        );
        run_inside(client, "nft", &[&omit]);
        let before = self.count_unannounced(1);
        for flow in [(0, 1, 0), (0, 1, 2)] {
            assert!(!self.passes(flow, unused_port()));
        }
        Cluster::wait_for("the drops to be counted", TIMEOUT, || {
            Ok((self.count_unannounced(1) >= before + 2).then_some(()))
        })
        .expect("counted");

        let raw = Some(nix::libc::IPPROTO_RAW.into());
        let raw = inside(client, || Socket::new(Domain::IPV4, Type::RAW, raw));
        raw.set_mark(0x47).expect("set");
        let (IpAddr::V4(source), IpAddr::V4(destination)) = (client.address, server.address) else {
            panic!("the cluster has no IPv4");
        };
        let words = [0x4500, 28, MAGIC, 0x4000, 63 << 8 | 17, 0].map(u16::to_be_bytes);
        let ports = [20_001, SERVICES[2].1, 8, 0].map(u16::to_be_bytes);
        let addresses = [source.octets(), destination.octets()];
        let announcement = [words.as_flattened(), addresses.as_flattened(), ports.as_flattened()];
        let capture = self.capture();
        std::thread::scope(|scope| {
            let request = scope.spawn(|| self.passes((0, 1, 2), 20_001));
            while capture.counts().esp == 0 {
                std::thread::yield_now();
            }
            // The ESP is on its way. Let it arrive well before its announcement.
            std::thread::sleep(Duration::from_millis(50));
            raw.send_to(&announcement.concat(), &server.server().into()).expect("sent");
            assert!(request.join().expect("no panic"), "the datagram was lost");
        });
        run_inside(client, "nft", &["delete table ip omit"]);
    }

    fn open_connections_survive(&self) {
        let load = self.start_load();
        self.group.patch(&json!({ "flowAnnouncements": null }));
        Cluster::wait_for("the mode to be off", TIMEOUT, || {
            let group = self.group.home.json(&["getvpngroup/g"])?;
            Ok(group["status"]["flowAnnouncements"].is_null().then_some(()))
        })
        .expect("off");
        let unannounced = self.start_load();
        self.group.patch(&json!({ "flowAnnouncements": {} }));
        wait_for_condition(&self.group.home, "getvpngroup/g", "FlowsChecked", "Enforced");
        load.check("turned off and on");
        unannounced.check("turned on");
        drop((load, unannounced));

        // A datagram to a member that restarts is lost, as it is without announcements.
        let client = &self.pods[0].network.name;
        let server = self.pods[1].server();
        let stream = load::connect(client, server).expect("connected");
        send_signal(self.pods[1].network.member_pid().expect("a member"), "-9");
        load::request(&stream).expect("a response");
        self.wait_for_matrix("after a restart", &all_flows().collect::<Vec<_>>());

        let load = self.start_load();
        load.check("opened");
        // The node would take the next packet of a connection in this state for invalid.
        for node in *NODES {
            let mut list = self.cluster.command_on_machine(node, "conntrack");
            let port = stream.local_addr().expect("an address").port().to_string();
            let entries = processes::run(list.args(["-L", "-p", "tcp", "--sport", &port]));
            assert!(!entries.expect("conntrack").contains("SYN_SENT"));
        }
        self.group.expect("unprotect", &self.protected(), &[], (0, ""));
        load.check("unprotected");
    }

    /// The rehearsal must stop for a protocol that works today and would be dropped.
    fn ping_must_be_allowed(&self) {
        let ping = || {
            let address = self.pods[1].address.to_string();
            run_inside(&self.pods[0], "ping", &["-c1", "-W5", &address])
        };
        let rehearsal = ["--announce-flows", "--rehearse"];
        self.group.expect("protect", &self.protected(), &rehearsal, (0, "found nothing"));
        ping();
        let problem = "to `api` ICMP";
        wait_for_condition(&self.namespaces[1], "groupmember/protected", "Migrated", problem);
        let flags = ["--announce-flows", "--allow-protocol=icmp"];
        self.group.expect("protect", &self.protected(), &flags, (0, "is encrypted"));
        ping();
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn the_network_decides_about_encrypted_flows_as_it_did_about_plain_ones() {
        const SEEDS: [u64; 4] = [1, 2, 3, 0];
        let cluster = Cluster::connect().expect("a cluster");
        let scenario = Scenario::new(&cluster);
        let control = scenario.capture();
        let mut allowed = Vec::new();
        for seed in SEEDS {
            allowed = scenario.generate_policies(seed);
            scenario.wait_for_matrix(&format!("seed {seed}, plain"), &allowed);
        }
        assert!(control.finish().expect("a capture").canary > 0);
        scenario.protect_keeps_the_matrix(&allowed);

        let capture = scenario.capture();
        for seed in SEEDS {
            let allowed = scenario.generate_policies(seed);
            scenario.wait_for_matrix(&format!("seed {seed}, encrypted"), &allowed);
        }
        scenario.a_reused_port_follows_a_new_deny();
        scenario.a_policy_applies_throughout_the_way_back();
        let counts = capture.finish().expect("a capture");
        println!("{counts:?}");
        assert!(counts.esp > 0 && counts.announcements > 0);
        assert_eq!((counts.plaintext, counts.canary), (0, 0));
        Cluster::wait_for("the verdict", TIMEOUT, || {
            let plugin = crate::command_line::Plugin::new(&scenario.namespaces[1]);
            let (code, output, errors) = plugin.run(&["report", "--check=members"], None);
            ensure!(code == 0, "{output}{errors}");
            Ok(Some(()))
        })
        .expect("no plaintext");

        scenario.a_flow_waits_for_its_announcement();
        scenario.open_connections_survive();
        scenario.ping_must_be_allowed();
    }
}
