//! Tests `spec.migration`, `exposure` and `outsiders: Deny` with an application that keeps 200
//! connections open.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::ensure;
use e2e::cluster::{Cluster, ClusterCapture, Namespace, PacketCounts, PodNetns, member_pod};
use serde_json::{Value, json};

use crate::NODES;
use crate::command_line::Plugin;
use crate::load::{self, Load, PORT};
use crate::node_filter::NodeFilter;

const TIMEOUT: Duration = Duration::from_secs(200);
/// Namespaces of the application tiers. The pods of each tier call the pods of the next tier.
const TIERS: [&str; 3] = ["e2e-running-web", "e2e-running-api", "e2e-running-db"];
/// The namespace that contains the group and the outsider pods.
const GROUP_NAMESPACE: &str = "e2e-running";

/// A namespace with three pods and a Service.
struct Tier<'a> {
    namespace: Namespace<'a>,
    pods: Vec<(PodNetns, SocketAddr)>,
    service: SocketAddr,
}

impl<'a> Tier<'a> {
    fn create(cluster: &'a Cluster, name: &str) -> Namespace<'a> {
        let namespace = Namespace::new(cluster, name).expect("a namespace");
        cluster.kubectl(&["label", "namespace", name, "getvpn.dev/injection-"]).expect("labelled");
        let ports = ["TCP", "UDP"].map(|it| json!({ "name": it.to_lowercase(), "protocol": it, "port": 80, "targetPort": PORT }));
        let spec = json!({ "selector": { "app.kubernetes.io/part-of": "app" }, "ports": ports });
        let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": "app" }, "spec": spec });
        let pods = [0, 1, 2].map(|it| {
            member_pod(&format!("pod-{it}"), "app", NODES[it % 2], &["sleep", "3600"], "")
        });
        namespace.apply(&format!("{}---\n{service}", pods.join("---\n"))).expect("applied");
        namespace
    }

    fn start(namespace: Namespace<'a>) -> Self {
        let pods = ["pod-0", "pod-1", "pod-2"].map(|name| {
            let address = namespace.wait_for_pod_ready(name, TIMEOUT).expect("ready");
            let network =
                PodNetns::attach(namespace.cluster, &namespace.name, name).expect("its network");
            load::serve(&network);
            load::serve_name(&network);
            (network, (address, PORT).into())
        });
        let service =
            namespace.json(&["service", "app"]).expect("the Service")["spec"]["clusterIP"].take();
        let service = (serde_json::from_value::<IpAddr>(service).expect("an address"), 80).into();
        for (network, _) in &pods {
            Cluster::wait_for("the Service", TIMEOUT, || {
                Ok(Some(load::connect(&network.name, service)?))
            })
            .expect("served");
        }
        Self { namespace, pods: pods.into(), service }
    }

    fn patch(&self, kind: &str, name: &str, spec: &Value) {
        let patch = json!({ "spec": spec }).to_string();
        self.namespace
            .kubectl(&["patch", kind, name, "--type=merge", "-p", &patch])
            .expect("patched");
    }
}

struct Application<'a> {
    cluster: &'a Cluster,
    home: Tier<'a>,
    tiers: [Tier<'a>; 3],
}

impl Application<'_> {
    fn addresses(&self) -> Vec<IpAddr> {
        self.tiers.iter().flat_map(|it| &it.pods).map(|(_, it)| it.ip()).collect()
    }

    /// Starts the clients. Half of the persistent connections go through Services, and half are
    /// idle. An outsider calls the first tier.
    fn start_load(&self) -> Load {
        let mut load = Load::default();
        for number in 0..200 {
            let from = &self.tiers[number % 3].pods[number / 3 % 3].0;
            let to = &self.tiers[(number + 1) % 3];
            let target = if number % 2 == 0 { to.service } else { to.pods[number / 9 % 3].1 };
            load.add_persistent_client(from, target, number % 4 < 2);
            if number < 9 {
                load.add_reconnecting_client(from, to.service);
            }
        }
        let web = &self.tiers[0].pods;
        load.add_persistent_client(&web[0].0, web[1].1, false);
        load.add_persistent_client(&self.home.pods[0].0, self.tiers[0].service, false);
        load.add_reconnecting_client(&self.home.pods[0].0, self.tiers[0].service);
        load
    }

    /// Captures the traffic between the members while every client sends a request.
    fn capture(&self, load: &Load, phase: &str) -> PacketCounts {
        let watch = ClusterCapture::start(self.cluster, &*NODES).expect("captures");
        watch.add_members(self.addresses());
        load.check(phase);
        watch.finish().expect("a complete capture")
    }

    /// Runs `protect` or `unprotect` for all tiers. Returns the exit code and stderr.
    fn run(&self, command: &str, extra_args: &[&str]) -> (i32, String) {
        let started = Instant::now();
        let arguments = [&[command, "namespace", "--timeout=5m"][..], &TIERS, extra_args].concat();
        let (code, output, error) = Plugin::new(&self.home.namespace).run(&arguments, None);
        println!("{output}{error}{command} took {:?}", started.elapsed());
        (code, error)
    }

    fn protect(&self, hold_seconds: &str) -> (i32, String) {
        self.run(
            "protect",
            &["--group", &format!("{GROUP_NAMESPACE}/all"), "--hold-seconds", hold_seconds],
        )
    }

    /// Waits until `kubectl getvpn migration` reports `step` and `state` for a tier, with a reason
    /// that contains `reason`.
    fn wait_for_step(&self, tier: usize, step: &str, state: &str, reason: &str) {
        let started = Instant::now();
        Cluster::wait_for(&format!("{step}, {state}, {reason}"), TIMEOUT, || {
            let rows: Vec<Value> = serde_json::from_str(
                &Plugin::new(&self.home.namespace).run(&["migration", "-o", "json"], None).1,
            )?;
            let row =
                rows.into_iter().find(|it| it["namespace"] == TIERS[tier]).unwrap_or_default();
            ensure!(
                row["step"] == step
                    && row["state"] == state
                    && row["reason"].to_string().contains(reason),
                "{row}"
            );
            println!("after {:?}: {row}", started.elapsed());
            Ok(Some(()))
        })
        .expect("reached");
    }

    /// Enables `outsiders: Deny` on the last tier while three outsiders call it.
    ///
    /// Two outsiders get the exceptions that `exposure` suggests. The third blocks the `Strict`
    /// step until it stops sending.
    fn deny_outsiders(&self) {
        let db = &self.tiers[2];
        let started = Instant::now();
        let mut allowed = Load::default();
        let mut third = Load::default();
        allowed.add_reconnecting_client(&self.home.pods[0].0, db.service);
        allowed.add_reconnecting_client(&self.home.pods[1].0, db.pods[0].1);
        third.add_reconnecting_client(&self.home.pods[2].0, db.service);
        let mut preview = Cluster::wait_for("three outsiders", TIMEOUT, || {
            let preview = Plugin::new(&db.namespace).json(&["exposure", "--if-strict"])[0].take();
            let flows = preview["flows"].as_array().into_iter().flatten();
            let peers = operator_core::objects::list_utils::sorted_unique(
                flows.filter_map(|it| it["peer"].as_str()),
            );
            ensure!(
                peers == [0, 1, 2].map(|it| format!("{GROUP_NAMESPACE}/pod-{it}")),
                "{preview}"
            );
            Ok(Some(preview))
        })
        .expect("named");
        println!(
            "after {:?}: {}",
            started.elapsed(),
            Plugin::new(&db.namespace).run_until_ok(&["exposure", "--if-strict"])
        );
        let exceptions = preview["exceptions"]["bypassPods"].as_array_mut().expect("exceptions");
        exceptions.retain(|it| it["podSelector"]["matchLabels"]["app"] != "pod-2");
        db.patch(
            "groupmember",
            "protected",
            &json!({ "bypassPods": exceptions, "outsiders": "Deny" }),
        );
        self.wait_for_step(
            2,
            "Bidirectional",
            "Waiting",
            &format!(": `{GROUP_NAMESPACE}/pod-2`; to refuse them without waiting"),
        );
        third.check("the third outsider");
        drop(third);
        self.wait_for_step(2, "Strict", "Complete", "");
        let refused = load::connect(&self.home.pods[2].0.name, db.service).expect_err("refused");
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        load::connect(&db.pods[0].0.name, self.home.pods[2].1)
            .and_then(|it| load::request(&it))
            .expect("a member can call an outsider");
        allowed.check("outsiders with an exception");
    }

    /// Migrates in two waves while dropping the ESP packets of a pod in the second wave.
    ///
    /// Drops before the step must delay the migration. Drops during the hold period must roll back
    /// the traffic with the namespace concerned, or everything if that is the pod's own.
    fn migrate_in_waves(&self, load: &Load) {
        let configure = |migration: Value| {
            self.home.patch("getvpngroup", "all", &json!({ "migration": migration }))
        };
        let source = self.tiers[0].pods[0].1.ip();
        let block = |destination: &str| {
            let condition = format!("{destination} udp dport 4500");
            NodeFilter::drop_from(self.cluster, "e2e_no_esp", &[source], &condition)
        };
        let pair = "`pod-0` with `pod-1`";
        configure(json!({ "waves": [{ "namespaces": TIERS[1..] }] }));
        let blocked = block("");
        std::thread::scope(|scope| {
            let protect = scope.spawn(|| self.protect("5"));
            self.wait_for_step(0, "InboundOnly", "Waiting", pair);
            self.wait_for_step(1, "Bidirectional", "Complete", "");
            load.check("held before the step");
            configure(json!({ "holdSeconds": 3600 }));
            drop(blocked);
            self.wait_for_step(0, "InboundOptional", "Waiting", "watching");
            let header = if source.is_ipv4() { "ip" } else { "ip6" };
            let blocked = block(&format!("{header} daddr {}", self.tiers[1].pods[1].1.ip()));
            let held_back = format!("`{}` is held back at InboundOnly", TIERS[1]);
            self.wait_for_step(0, "InboundOptional", "Waiting", &held_back);
            load.check("rolled back with one namespace");
            drop(blocked);
            let _blocked = block("");
            // The first report causes the rollback, and either pod can send it.
            let parts = ["do not pass", "`pod-0`", "`pod-1`"];
            for part in parts {
                self.wait_for_step(0, "InboundOnly", "RolledBack", part);
            }
            load.check("rolled back");
            let (code, error) = protect.join().expect("no panic");
            assert!(code == 3 && parts.iter().all(|it| error.contains(it)), "{error}");
        });
        self.wait_for_step(1, "Bidirectional", "Complete", "");
        configure(json!({ "holdSeconds": 1 }));
        println!("{}", Plugin::new(&self.home.namespace).run_until_ok(&["migration", "--retry"]));
        self.home
            .namespace
            .kubectl(&["wait", "--for=condition=Migrated", "getvpngroup/all", "--timeout=200s"])
            .expect("migrated");
    }
}

#[test]
#[ignore = "needs a cluster"]
fn open_connections_survive_protect_strict_mode_unprotect_and_a_rollback() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespaces =
        [GROUP_NAMESPACE, TIERS[0], TIERS[1], TIERS[2]].map(|name| Tier::create(&cluster, name));
    let [home, tiers @ ..] = namespaces.map(Tier::start);
    let app = Application { cluster: &cluster, home, tiers };
    // Drop packets with an invalid conntrack state, as kube-proxy does in iptables mode.
    let _strict =
        NodeFilter::drop_from(&cluster, "e2e_no_invalid", &app.addresses(), "ct state invalid");
    let load = app.start_load();
    let expect = |phase: &str, is_encrypted: bool| {
        let captured = app.capture(&load, phase);
        let (used, unused) = if is_encrypted {
            (captured.esp, captured.plaintext)
        } else {
            (captured.plaintext, captured.esp)
        };
        assert!(used > 200 && unused == 0, "{phase}: {captured:?}");
    };
    expect("before", false);
    let client = &app.tiers[0].pods[0].0;
    let service = app.tiers[1].service;
    let flows = [(); 8].map(|()| load::start_udp_flow(client, service));
    let udp_endpoints = || {
        flows.each_ref().map(|responses| {
            responses.try_iter().for_each(drop);
            responses.recv_timeout(TIMEOUT).expect("a response")
        })
    };
    let before = udp_endpoints();
    assert_eq!(app.protect("5").0, 0);
    expect("protect", true);
    assert_eq!(udp_endpoints(), before);
    drop(flows);
    app.deny_outsiders();
    expect("strict", true);
    assert_eq!(app.run("unprotect", &[]).0, 0);
    expect("unprotect", false);
    app.migrate_in_waves(&load);
    expect("retry", true);
}
