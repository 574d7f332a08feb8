//! Pair keys between sidecars and members of node agents.

use std::net::{TcpListener, UdpSocket};
use std::time::Instant;

use anyhow::ensure;
use e2e::cluster::{Cluster, member_pod};
use e2e::traffic::{Traffic, TrafficConfig};
use serde_json::json;
use testbed::namespace::run_in;

use crate::command_line::Plugin;
use crate::outages::fixture::{AGENTS, Fixture, OnDrop, Pod, TIMEOUT};
use crate::{NODES, send_signal};

impl Fixture<'_> {
    /// Waits until a member holds only keys of that kind, and returns their SPIs.
    fn wait_for_keys(&self, keying: &str, not: &[String]) -> Vec<String> {
        let check = || {
            let state = self.namespace.member_state("wan-client")?;
            let keys: Vec<_> =
                state["groups"][0]["trafficKeys"].as_array().into_iter().flatten().collect();
            let spis: Vec<_> = keys.iter().map(|it| it["spi"].to_string()).collect();
            let has_keying =
                keys.iter().all(|it| (it["algorithm"] == "Aes256GcmPairs") == (keying == "Pairs"));
            ensure!(
                !spis.is_empty() && has_keying && spis.iter().all(|it| !not.contains(it)),
                "{state}"
            );
            Ok(Some(spis))
        };
        Cluster::wait_for(keying, TIMEOUT, check).expect("keys")
    }

    fn set_keying(&self, keying: &str) -> Vec<String> {
        let patch = json!({ "spec": { "transform": { "keying": keying } } }).to_string();
        self.namespace
            .kubectl(&["patch", "gvsa", "pods", "--type=merge", "-p", &patch])
            .expect("patched");
        self.wait_for_keys(keying, &[])
    }

    /// Sends 500 packets a second each way between a sidecar and a member of an agent.
    pub(crate) fn under_traffic(&self, work: impl FnOnce()) {
        let ends = [&self.copies()[1].client, &self.on_node.servers[0]]
            .map(|it| (it.network.name.clone(), it.address.ip()));
        let streams = [0, 1].map(|it| {
            Traffic::start(&TrafficConfig {
                from: ends[it].clone(),
                to: ends[1 - it].clone(),
                port: 7000,
                rate: 500,
                size: 200,
            })
            .expect("traffic")
        });
        work();
        for stream in streams {
            stream.wait_for_packets(500).expect("packets");
            let report = stream.stop().expect("a report");
            println!("{report:?}");
            assert_eq!(report.lost(), 0);
        }
    }

    /// Returns how many packets a member has dropped because it had no key, or a wrong one.
    fn count_key_errors(pod: &Pod) -> u64 {
        let metrics = pod.member_metrics().expect("metrics");
        let lines = metrics.lines().filter(|it| {
            it.contains("\"no_peer_key\"") || it.contains("\"authentication_failed\"")
        });
        let counts: Vec<_> = lines
            .filter_map(|it| it.rsplit(' ').next()?.trim_end_matches(".0").parse::<u64>().ok())
            .collect();
        assert!(!counts.is_empty(), "{metrics}");
        counts.iter().sum()
    }
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn switching_rekeys_upgrades_and_outages_lose_nothing() {
        let cluster = Cluster::connect().expect("a cluster");
        let fixture = Fixture::new(&cluster, "e2e-pairs");
        let capture = fixture.capture();
        let plugin = Plugin::new(&fixture.namespace);
        fixture.under_traffic(|| {
            let mut spis = fixture.set_keying("Pairs");
            for _ in 0..3 {
                plugin.run_until_ok(&["rekey", "wan", "--replace"]);
                spis = fixture.wait_for_keys("Pairs", &spis);
            }
            assert_eq!(plugin.json(&["status"])["encryption"]["keying"], json!(["Pairs"]));
            let edges = || Ok(plugin.run(&["edges"], None).1.contains("pair keys").then_some(()));
            Cluster::wait_for("an edge with pair keys", TIMEOUT, edges).expect("counted");
            fixture.system(&["rollout", "restart", AGENTS]).expect("restarted");
            fixture.wait_for_agents();
            let operator = fixture.stop_operator();
            for copy in fixture.copies() {
                send_signal(copy.servers[1].member_pid(), "-KILL");
                copy.client.wait_until_it_reaches(copy.servers[1].address);
            }
            drop(operator);
            fixture.set_keying("Group");
        });
        fixture.check(capture);
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn the_first_packet_of_a_new_pod_arrives() {
        let cluster = Cluster::connect().expect("a cluster");
        let fixture = Fixture::new(&cluster, "e2e-pair-starts");
        let server = &fixture.copies()[1].servers[0];
        let listener = run_in(&server.network.name, || Ok(TcpListener::bind("0.0.0.0:7000")))
            .expect("its network")
            .expect("a socket");
        // The pod connects at once, and sends its TCP statistics. Only retransmitted SYNs count,
        // because the member's own connections are in the same network namespace.
        let address = server.address.ip().to_string();
        let command =
            ["sh", "-c", "nc $0 7000 -e grep ^TcpExt: /proc/net/netstat; exec sleep 60", &address];
        for (keying, count) in [("Group", 20), ("Pairs", 100)] {
            fixture.set_keying(keying);
            let start = |number| {
                let name = format!("new-{count}-{number}");
                let started = Instant::now();
                fixture
                    .namespace
                    .apply(&member_pod(&name, "on-nodes", NODES[0], &command, ""))
                    .expect("applied");
                let text = std::io::read_to_string(listener.accept().expect("accepted").0)
                    .expect("statistics");
                let (elapsed, (names, values)) =
                    (started.elapsed(), text.split_once('\n').expect("two lines"));
                assert!(
                    names.split(' ').zip(values.split(' ')).any(|it| it == ("TCPSynRetrans", "0")),
                    "{name}: {text}"
                );
                fixture
                    .namespace
                    .kubectl(&["delete", "pod", &name, "--wait=false"])
                    .expect("deleted");
                elapsed
            };
            let mut times: Vec<_> = (0..count).map(start).collect();
            times.sort();
            println!("{keying}: the median of {count} starts is {:?}", times[count / 2]);
        }
        assert_eq!(Fixture::count_key_errors(server), 0);
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn a_node_without_the_feed_drops_only_the_traffic_of_new_pods() {
        let cluster = Cluster::connect().expect("a cluster");
        let fixture = Fixture::new(&cluster, "e2e-pair-lag");
        fixture.set_keying("Pairs");
        let capture = fixture.capture();
        let lagging = &fixture.on_node.servers[0];
        fixture.under_traffic(|| {
            // The agent would replace a worker that hangs.
            let worker = fixture.find_worker(NODES[1]).expect("a worker");
            let processes = [fixture.agent_pid(NODES[1]), worker];
            let signal = |name| processes.iter().for_each(|pid| send_signal(*pid, name));
            signal("-STOP");
            let resume = OnDrop::new(|| signal("-CONT"));
            let names: Vec<_> = (0..10).map(|it| format!("new-{it}")).collect();
            for name in &names {
                fixture
                    .namespace
                    .apply(&member_pod(name, "on-nodes", NODES[0], &["sleep", "600"], ""))
                    .expect("applied");
            }
            let pods: Vec<_> =
                names.into_iter().map(|it| Pod::attach(&fixture.namespace, it, NODES[0])).collect();
            capture.add_members(pods.iter().map(|it| it.address.ip()));
            let socket = run_in(&lagging.network.name, || Ok(UdpSocket::bind("0.0.0.0:0")))
                .expect("its network")
                .expect("a socket");
            for pod in &pods {
                socket.send_to(b"secret", pod.address).expect("sent");
            }
            let are_dropped = || Ok((Fixture::count_key_errors(lagging) == 10).then_some(()));
            Cluster::wait_for("ten drops", TIMEOUT, are_dropped).expect("dropped");
            drop(resume);
            let resumed = Instant::now();
            pods.iter().for_each(|it| lagging.wait_until_it_reaches(it.address));
            println!("recovered after {:?}", resumed.elapsed());
        });
        fixture.check(capture);
    }
}
