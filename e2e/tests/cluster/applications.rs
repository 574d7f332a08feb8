//! Compares what programs see of the network before, during and after `protect`.
//!
//! These tests run alone, because their broadcasts reach the pods of other tests.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::net::IpAddr;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use anyhow::ensure;
use e2e::cluster::{Cluster, ClusterCapture, Namespace, PodNetns, member_pod};
use e2e::traffic::CANARY;
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;

const TIMEOUT: Duration = Duration::from_secs(200);
const GROUP: [u8; 4] = [239, 1, 1, 1];
/// The experiments whose result may differ, each with its row in `docs/reference/pods.md`.
const DIFFERENCES: [(&str, &str); 4] = [
    ("1472 bytes without fragmentation", "`IP_PMTUDISC_DO`"),
    ("interfaces", "the list of interfaces"),
    ("received TTL", "`IP_RECVTTL`"),
    ("segment size", "`TCP_MAXSEG`"),
];

/// The result of each experiment in one round.
type Round = BTreeMap<String, Value>;

/// A run of `applications/sockets.py` in a pod's network.
struct Script {
    child: Child,
    rounds: Receiver<Round>,
}

impl Script {
    fn start(network: &PodNetns, arguments: &[&str]) -> Self {
        let mut child = Command::new("ip")
            .args(["netns", "exec", &network.name, "python3", "-c"])
            .arg(include_str!("applications/sockets.py"))
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let (sender, rounds) = mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let _ = sender.send(serde_json::from_str(&line).expect("JSON"));
            }
        });
        Self { child, rounds }
    }

    fn call(network: &PodNetns, addresses: &Value) -> Self {
        let canary = str::from_utf8(CANARY).expect("text");
        Self::start(network, &["call", canary, &addresses.to_string()])
    }

    fn next_round(&self) -> Round {
        self.rounds.recv_timeout(TIMEOUT).expect("a round")
    }

    /// Waits for a round in which only the experiments that expect an error have one.
    fn wait_until_served(&self) -> Round {
        Cluster::wait_for("the servers", TIMEOUT, || {
            let round = self.next_round();
            for (name, result) in &round {
                let expects_error =
                    ["error", "reset", "without endpoints"].iter().any(|word| name.contains(word));
                let is_error = result.as_str().is_some_and(|text| text.starts_with("error"));
                ensure!(is_error == expects_error, "{name}: {result}");
            }
            Ok(Some(round))
        })
        .expect("served")
    }

    /// Compares all rounds so far, and one that starts now, with `plain`. Returns the experiments
    /// that differ in that last round.
    fn compare(&self, plain: &Round, phase: &str) -> BTreeSet<String> {
        let mut rounds: Vec<_> = self.rounds.try_iter().collect();
        rounds.extend([self.next_round(), self.next_round()]);
        println!("{phase}: {} rounds of {} experiments", rounds.len(), plain.len());
        let mut different = Round::new();
        let mut unexpected = BTreeSet::new();
        for (number, round) in rounds.into_iter().enumerate() {
            different = round;
            different.retain(|name, result| plain[name] != *result);
            let is_known = |name: &String| DIFFERENCES.iter().any(|(known, _)| known == name);
            unexpected.extend(different.iter().filter(|(name, _)| !is_known(name)).map(
                |(name, result)| {
                    format!("{name}: {result} instead of {} in round {number}", plain[name])
                },
            ));
        }
        assert!(unexpected.is_empty(), "{phase}: {unexpected:#?}");
        println!("{phase}: {different:?}");
        different.into_keys().collect()
    }

    /// Stops the script and returns its last line.
    fn finish(mut self) -> Round {
        drop(self.child.stdin.take());
        self.rounds.iter().last().expect("a result")
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        // This closes stdin, which ends the script and its servers.
        let _ = self.child.wait();
    }
}

pub(crate) fn create_namespace<'a>(
    cluster: &'a Cluster,
    name: &str,
    pods: &[(&str, usize)],
) -> Namespace<'a> {
    let namespace = Namespace::new(cluster, name).expect("a namespace");
    let unlabel = ["label", "namespace", name, "getvpn.dev/injection-"];
    cluster.kubectl(&unlabel).expect("labelled");
    for (pod, node) in pods {
        let manifest = member_pod(pod, pod, NODES[*node], &["sleep", "3600"], "");
        namespace.apply(&manifest).expect("applied");
    }
    namespace
}

pub(crate) fn attach(namespace: &Namespace<'_>, pod: &str) -> (PodNetns, IpAddr) {
    let address = namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready");
    let network = PodNetns::attach(namespace.cluster, &namespace.name, pod);
    (network.expect("its network"), address)
}

/// Creates a Service for the pod of the same name, and returns its cluster IP.
pub(crate) fn create_service(namespace: &Namespace<'_>, name: &str) -> String {
    let ports = ["TCP", "UDP"].map(|protocol| {
        json!({ "name": protocol.to_lowercase(), "protocol": protocol, "port": 80, "targetPort": 7000 })
    });
    let spec = json!({ "selector": { "app.kubernetes.io/part-of": name }, "ports": ports });
    let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec });
    namespace.apply(&service.to_string()).expect("applied");
    let service = namespace.json(&["service", name]).expect("the Service");
    service["spec"]["clusterIP"].as_str().expect("an address").to_owned()
}

/// Makes a pod forward its port 80 to `service`, as Tailscale's ingress proxy does.
fn start_proxy(network: &PodNetns, service: &str) {
    let rules = format!(
        "table ip proxy {{ \
         chain a {{ type nat hook prerouting priority dstnat; meta l4proto {{ tcp, udp }} th dport 80 dnat to {service}; }}; \
         chain b {{ type nat hook postrouting priority srcnat; oifname eth0 ct status dnat masquerade; }}; }}"
    );
    for command in [["sysctl", "net.ipv4.ip_forward=1"], ["nft", &rules]] {
        let mut inside = Command::new("ip");
        processes::run(inside.args(["netns", "exec", &network.name]).args(command)).expect("run");
    }
}

/// Protects a namespace of programs called `name`, together with `others`. `check_others` is
/// called with whether they should be encrypted.
fn protect_programs(cluster: &Cluster, name: &str, others: &[&str], check_others: impl Fn(bool)) {
    let home = create_namespace(cluster, &format!("{name}-group"), &[("outsider", 0)]);
    let pods = [("client", 0), ("near", 0), ("far", 1), ("proxy", 1)];
    let namespace = create_namespace(cluster, name, &pods);
    let [service, empty] = ["far", "empty"].map(|name| create_service(&namespace, name));
    let [client, near, far, proxy] = pods.map(|(pod, _)| attach(&namespace, pod));
    let outsider = attach(&home, "outsider");
    start_proxy(&proxy.0, &service);
    let _servers =
        [Script::start(&near.0, &["serve", "programs"]), Script::start(&far.0, &["serve"])];
    let mut addresses = json!({ "near": near.1, "far": far.1, "proxy": proxy.1, "service": service, "empty": empty });
    let plain = Script::call(&client.0, &addresses).wait_until_served();
    let outside = Script::call(&outsider.0, &json!({ "proxy": proxy.1 }));
    let plain_outside = outside.wait_until_served();
    addresses["stream"] = json!(true);
    let inside = Script::call(&client.0, &addresses);

    let plugin = Plugin::new(&home);
    let group = format!("{}/all", home.name);
    let run = |command: &str, options: &[&str]| {
        let arguments = [&[command, "namespace", "--timeout=5m", name], others, options].concat();
        let (code, output, error) = plugin.run(&arguments, None);
        assert_eq!(code, 0, "{output}{error}");
        output
    };
    // Returns the differences, and how many packets of the stream a capture could read.
    let observe = |phase: &str, is_encrypted: bool| {
        let capture = ClusterCapture::start(cluster, &*NODES).expect("captures");
        capture.add_members([client.1, near.1, far.1, proxy.1]);
        let different = inside.compare(&plain, phase);
        assert!(outside.compare(&plain_outside, phase).is_empty());
        let counts = capture.finish().expect("a complete capture");
        assert_eq!(
            (counts.plaintext == 0, counts.esp > 0),
            (is_encrypted, is_encrypted),
            "{phase}: {counts:?}"
        );
        check_others(is_encrypted);
        let readable = counts.canary_by_hosts.get(&(client.1, GROUP.into()));
        println!("{phase}: {readable:?} readable packets of the stream");
        (different, readable.is_some())
    };
    let known = BTreeSet::from(DIFFERENCES.map(|(name, _)| name.to_owned()));
    assert_eq!(observe("before", false), (BTreeSet::new(), true));

    let output = run("protect", &["--group", &group, "--hold-seconds=3"]);
    assert!(output.contains("Multicast stays unencrypted"), "{output}");
    assert_eq!(observe("protect", true), (known.clone(), true));

    let options = ["--group", &group, "--keying=pairs", "--multicast=239.1.0.0/16,224.0.0.251"];
    let output = run("protect", &options);
    assert!(output.contains("Outsiders can no longer read it"), "{output}");
    assert!(!output.contains("InboundO"), "the migration stepped back: {output}");
    assert_eq!(observe("multicast", true), (known, false));
    let (code, output, error) = plugin.run(&["diagnose", "-n", name], None);
    assert_eq!(code, 0, "{output}{error}");
    Cluster::wait_for("the drop in `edges`", TIMEOUT, || {
        let (_, edges, _) = plugin.run(&["edges", "-n", name], None);
        ensure!(edges.contains("Service has no endpoints"), "{edges}");
        Ok(Some(()))
    })
    .expect("named");

    let patch = r#"{"spec": {"multicastDelivery": "HeadEndReplication"}}"#;
    home.kubectl(&["patch", "getvpngroup", "all", "--type=merge", "-p", patch]).expect("patched");
    let replicated = json!({ "near": near.1, "far": far.1, "proxy": proxy.1, "replicated": true });
    println!("{:?}", Script::call(&client.0, &replicated).wait_until_served());
    assert!(!observe("replication", true).1);

    run("unprotect", &[]);
    assert!(observe("unprotect", false).1);
    let stream = inside.finish();
    println!("{stream:?}");
    assert_eq!([&stream["received"], &stream["different"]], [&stream["sent"]; 2]);
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn programs_see_only_the_differences_that_the_manual_lists() {
        let page = include_str!("../../../docs/reference/pods.md");
        for (_, row) in DIFFERENCES {
            assert!(page.contains(&format!("| {row}")), "{row}");
        }
        let cluster = Cluster::connect().expect("a cluster");
        protect_programs(&cluster, "e2e-applications", &[], |_| {});
    }
}

mod quickstart {
    mod alone {
        use e2e::cluster::quickstart::{Quickstart, SHOP};

        use super::super::*;

        #[test]
        #[ignore = "needs a cluster"]
        fn the_quickstart_runs_together_with_the_programs() {
            let cluster = Cluster::connect().expect("a cluster");
            let quickstart = Quickstart::prepare(&cluster, SHOP).expect("prepared");
            quickstart.apply().expect("applied");
            protect_programs(
                &cluster,
                "e2e-beside-shop",
                &["front", "shop", "data"],
                |is_encrypted| {
                    let counts = quickstart.capture().expect("responses");
                    assert_eq!(
                        (counts.plaintext == 0, counts.esp > 0),
                        (is_encrypted, is_encrypted),
                        "{counts:?}"
                    );
                },
            );
            quickstart.delete().expect("deleted");
        }
    }
}
