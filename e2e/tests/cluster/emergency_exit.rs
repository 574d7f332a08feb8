//! Tests that encryption can be turned on and off while nodes, the operator or key servers are down.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, find_pod_pid, parse_pod_ip,
};
use serde_json::{Value, json};
use testbed::namespace::run_in;

use crate::NODES;
use crate::command_line::Plugin;
use crate::load::{self, Load, PORT};
use crate::node_members::restricted_pod_spec;
use crate::send_signal;

const TIMEOUT: Duration = Duration::from_secs(200);
const OPERATOR: &str = "deployment/getvpn-operator";
const GROUP_NAMESPACE: &str = "e2e-exit-keys";
const GROUP_FLAG: &str = "--group=e2e-exit-keys/all";

/// A namespace in which every application is a Deployment with one pod, and a Service.
struct Applications<'a>(Namespace<'a>);

/// A running pod that echoes at [`PORT`].
struct Endpoint {
    object: Value,
    network: PodNetns,
    address: SocketAddr,
    service: SocketAddr,
}

impl<'a> Applications<'a> {
    /// Creates the applications in `nodes`, each on the node with the given index.
    fn create(cluster: &'a Cluster, name: &str, nodes: &[(&str, usize)]) -> Self {
        let namespace = Namespace::new(cluster, name).expect("a namespace");
        let unlabel = ["label", "namespace", name, "getvpn.dev/injection-"];
        cluster.kubectl(&unlabel).expect("labelled");
        let mut items = Vec::new();
        for (app, node) in nodes {
            let metadata = json!({ "name": app });
            let labels = json!({ "app": app });
            let mut pod = restricted_pod_spec("", &["sleep", "86400"]);
            pod["nodeSelector"] = json!({ "kubernetes.io/hostname": NODES[*node] });
            pod["terminationGracePeriodSeconds"] = json!(1);
            let template = json!({ "metadata": { "labels": labels }, "spec": pod });
            let spec = json!({ "selector": { "matchLabels": labels }, "template": template });
            items.push(json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec }));
            let spec = json!({ "selector": labels, "ports": [{ "port": PORT }] });
            items.push(json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec }));
        }
        let list = json!({ "apiVersion": "v1", "kind": "List", "items": items });
        namespace.apply(&list.to_string()).expect("applied");
        Self(namespace)
    }

    /// Waits until `app` has a single, ready pod, and starts a server in it.
    fn serve(&self, app: &str) -> Endpoint {
        let Self(namespace) = self;
        let (object, network) = Cluster::wait_for(&format!("a pod of {app}"), TIMEOUT, || {
            let mut pods = namespace.json(&["pods", "-l", &format!("app={app}")])?;
            ensure!(pods["items"][1].is_null(), "several pods");
            let pod = pods["items"][0].take();
            let name = pod["metadata"]["name"].as_str().unwrap_or_default();
            ensure!(pod["status"]["containerStatuses"][0]["ready"] == true);
            let network = PodNetns::attach(namespace.cluster, &namespace.name, name)?;
            Ok(Some((pod, network)))
        })
        .expect("running");
        load::serve(&network);
        let mut service = namespace.json(&["service", app]).expect("a Service");
        let service: IpAddr =
            serde_json::from_value(service["spec"]["clusterIP"].take()).expect("an address");
        Endpoint {
            address: (parse_pod_ip(&object).expect("an address"), PORT).into(),
            service: (service, PORT).into(),
            object,
            network,
        }
    }

    /// Runs `protect` or `unprotect` for the namespace, which must succeed. Returns the output.
    fn run(&self, command: &str, options: &[&str]) -> String {
        let arguments = [command, "namespace", &self.0.name, "--timeout=200s"];
        let started = Instant::now();
        let (code, output, error) = Plugin::new(&self.0).run(&[&arguments, options].concat(), None);
        println!("{output}{error}{command} took {:?}", started.elapsed());
        assert_eq!(code, 0, "{output}{error}");
        output + &error
    }

    fn wait_for_condition(&self, kind: &str, part: &str) {
        let path = format!("jsonpath={{.status.conditions[?(@.type=='{kind}')].message}}");
        Cluster::wait_for(part, TIMEOUT, || {
            let message = self.0.kubectl(&["get", "groupmember", "protected", "-o", &path])?;
            assert!(!message.contains("rolled back"), "{message}");
            ensure!(message.contains(part), "{message}");
            Ok(Some(()))
        })
        .expect("reported");
    }
}

impl Endpoint {
    fn request(&self, to: SocketAddr) -> Result<()> {
        let timeout = Duration::from_secs(2);
        let connect = || Ok(TcpStream::connect_timeout(&to, timeout));
        let stream = run_in(&self.network.name, connect)??;
        stream.set_read_timeout(Some(timeout))?;
        Ok(load::request(&stream)?)
    }

    /// Waits until `peer` responds at its address and through its Service.
    fn wait_until_it_reaches(&self, peer: &Self) {
        for to in [peer.address, peer.service] {
            let description = format!("{} to reach {to}", self.network.name);
            Cluster::wait_for(&description, TIMEOUT, || self.request(to).map(Some))
                .expect("a response");
        }
    }

    fn wait_until_its_rules_are_gone(&self) {
        Cluster::wait_for("the member's rules to be removed", TIMEOUT, || {
            let mut nft = processes::build_netns_command(&self.network.name, "nft");
            let tables = processes::run(nft.arg("list tables"))?;
            Ok((!tables.contains("getvpn_pod_roster")).then_some(()))
        })
        .expect("removed");
    }

    /// Adds clients with and without a lasting connection, to the address and Service of `peer`.
    fn call(&self, peer: &Self, load: &mut Load) {
        self.wait_until_it_reaches(peer);
        for to in [peer.address, peer.service] {
            load.add_persistent_client(&self.network, to, false);
            load.add_reconnecting_client(&self.network, to);
        }
    }
}

/// Creates the group that `protect` would, but with one key server on the first node.
fn create_group(cluster: &Cluster) -> Namespace<'_> {
    let namespace = Namespace::new(cluster, GROUP_NAMESPACE).expect("a namespace");
    let preview = ["protect", "namespace", GROUP_NAMESPACE, GROUP_FLAG, "--dry-run"];
    let mut list = Plugin::new(&namespace).json(&preview);
    let items = list["items"].as_array_mut().expect("a list");
    items.retain(|it| it["kind"] != "GroupMember");
    let placement = json!({ "nodeSelector": { "kubernetes.io/hostname": NODES[0] } });
    items[0]["spec"]["keyServers"] = json!({ "replicas": 1, "placement": placement });
    items[0]["metadata"]["labels"]["app.kubernetes.io/created-by"] = json!("getvpn-protect");
    items[0]["spec"]["migration"] = json!({ "holdSeconds": 1 });
    items[0]["spec"]["allowedNamespaces"]["placement"] = json!("Sidecar");
    namespace.apply(&list.to_string()).expect("applied");
    namespace
}

fn kubectl(cluster: &Cluster, command: &str) {
    let arguments: Vec<&str> = command.split(' ').collect();
    cluster.kubectl(&arguments).expect(command);
}

fn wait_until_healthy(cluster: &Cluster) {
    kubectl(cluster, "wait nodes --all --for=condition=Ready --timeout=200s");
    for workload in ["daemonset/getvpn-node-agent", OPERATOR] {
        let rollout = cluster.wait_for_rollout(OPERATOR_NAMESPACE, workload, TIMEOUT);
        rollout.expect("ready");
    }
}

/// Runs `test` while the second node has no power. The node returns even if `test` fails.
fn with_dead_node(cluster: &Cluster, test: impl FnOnce()) {
    let mut outcome = Ok(());
    let while_down = || outcome = catch_unwind(AssertUnwindSafe(test));
    e2e_cluster::up::reboot(&cluster.paths, NODES[1], while_down).expect("the node starts");
    outcome.unwrap_or_else(|panic| resume_unwind(panic));
}

/// A guard that runs a kubectl command when it is dropped.
struct Undo<'a>(&'a Cluster, String);

impl Drop for Undo<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.kubectl(&self.1.split(' ').collect::<Vec<_>>()) {
            eprintln!("cannot run `{}`: {error:#}", self.1);
        }
    }
}

/// Scales the operator and the key servers to zero. The operator restores its key servers.
fn stop_control_plane(cluster: &Cluster) -> Undo<'_> {
    let scale = format!("-n {OPERATOR_NAMESPACE} scale {OPERATOR} --replicas");
    let restore = Undo(cluster, format!("{scale}=2"));
    kubectl(cluster, &format!("{scale}=0"));
    let is_gone = || Ok(cluster.operator_pods()?.is_empty().then_some(()));
    Cluster::wait_for("the operator to stop", TIMEOUT, is_gone).expect("stopped");
    for command in
        ["scale statefulsets --all --replicas=0", "wait pods --all --for=delete --timeout=200s"]
    {
        kubectl(cluster, &format!("-n {GROUP_NAMESPACE} {command}"));
    }
    restore
}

fn kill_member_process(pod: &Value) {
    let pid = find_pod_pid(pod, Some("gm-sidecar"));
    send_signal(pid.expect("a process"), "-9");
}

mod alone {
    use super::*;

    #[test]
    #[ignore = "needs a cluster"]
    fn release_restores_traffic_without_operator_and_key_servers_and_with_a_dead_node() {
        let cluster = &Cluster::connect().expect("a cluster");
        let _group = create_group(cluster);
        let on_nodes = [("web", 0), ("db", 0), ("lost", 1)];
        let on_nodes = Applications::create(cluster, "e2e-exit-nodes", &on_nodes);
        let sidecars = Applications::create(cluster, "e2e-exit-sidecars", &[("api", 0)]);
        let other = Applications::create(cluster, "e2e-exit-other", &[("stays", 0)]);
        sidecars.run("protect", &[GROUP_FLAG, "--placement=sidecar"]);
        on_nodes.run("protect", &[&other.0.name, GROUP_FLAG]);
        let [web, db] = ["web", "db"].map(|it| on_nodes.serve(it));
        let api = sidecars.serve("api");
        let stays = other.serve("stays");
        let pairs = [(&web, &db), (&web, &api), (&api, &db)];
        let wait_for_traffic = || pairs.iter().for_each(|(a, b)| a.wait_until_it_reaches(b));
        wait_for_traffic();

        let stopped = stop_control_plane(cluster);
        with_dead_node(cluster, || {
            // Members store no keys, so those that restart now get none.
            let node = format!("--field-selector=spec.nodeName={}", NODES[0]);
            let role = "getvpn.dev/role=node-agent";
            let agents = cluster.items(&["-n", OPERATOR_NAMESPACE, "pods", "-l", role, &node]);
            kill_member_process(&agents.expect("an agent")[0]);
            kill_member_process(&api.object);
            let wait = "--for=condition=Ready=Unknown --timeout=200s";
            kubectl(cluster, &format!("wait node/{} {wait}", NODES[1]));
            for (from, to) in pairs {
                from.request(to.address).expect_err("traffic is broken");
            }

            let started = Instant::now();
            let output = on_nodes.run("unprotect", &[&sidecars.0.name, "--now"]);
            wait_for_traffic();
            println!("traffic was back after {:?}", started.elapsed());
            for part in [&other.0.name, NODES[1]] {
                assert!(output.contains(part), "{output}");
            }
            assert!(!output.contains("restarted"), "{output}");
        });
        let lost = Cluster::wait_for("the pod to start again", TIMEOUT, || {
            let pods = on_nodes.0.json(&["pods", "-l", "app=lost"])?;
            let status = &pods["items"][0]["status"]["containerStatuses"][0];
            Ok((status["restartCount"] != 0 && status["ready"] == true).then_some(()))
        });
        lost.expect("started");
        let lost = on_nodes.serve("lost");
        web.wait_until_it_reaches(&lost);

        drop(stopped);
        on_nodes.wait_for_condition("Ready", "is not encrypted");
        stays.wait_until_it_reaches(&api);
        on_nodes.run("unprotect", &[&sidecars.0.name]);
        for peer in [&stays, &lost, &sidecars.serve("api")] {
            peer.wait_until_it_reaches(&db);
            db.wait_until_it_reaches(peer);
        }
        for query in [
            &["namespaces", "-l", "getvpn.dev/released"][..],
            &["-n", &on_nodes.0.name, "pods", "-l", "getvpn.dev/inject"],
        ] {
            assert_eq!(cluster.items(query).expect("listed"), [] as [Value; 0]);
        }
        wait_until_healthy(cluster);
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn protect_and_unprotect_complete_although_a_node_dies() {
        let cluster = &Cluster::connect().expect("a cluster");
        let group = create_group(cluster);
        let nodes = [("web", 0), ("db", 0), ("lost", 1)];
        let shop = Applications::create(cluster, "e2e-exit-dead", &nodes);
        let [web, db, lost] = ["web", "db", "lost"].map(|it| shop.serve(it));
        let mut load = Load::default();
        let mut doomed = Load::default();
        web.call(&db, &mut load);
        web.call(&lost, &mut doomed);
        std::thread::scope(|scope| {
            let protect = scope.spawn(|| shop.run("protect", &[GROUP_FLAG, "--hold-seconds=3600"]));
            shop.wait_for_condition("Migrated", "InboundOptional: watching");
            with_dead_node(cluster, || {
                shop.wait_for_condition("Migrated", &format!("node `{}`", NODES[1]));
                let patch = r#"{"spec":{"migration":{"holdSeconds":1}}}"#;
                let patch = ["patch", "getvpngroup/all", "--type=merge", "-p", patch];
                group.kubectl(&patch).expect("patched");
                let output = protect.join().expect("`protect` succeeds");
                let is_named = output.contains(&format!("node `{}` is not ready", NODES[1]));
                assert!(is_named && !output.contains("4500"), "{output}");
                load.check("protect");
                shop.run("unprotect", &[]);
                load.check("unprotect");
            });
        });
        wait_until_healthy(cluster);
        web.wait_until_it_reaches(&shop.serve("lost"));
    }

    #[test]
    #[ignore = "needs a cluster"]
    fn drain_leaks_nothing_and_unprotect_after_it_loses_no_request() {
        let cluster = &Cluster::connect().expect("a cluster");
        let _group = create_group(cluster);
        let front = Applications::create(cluster, "e2e-exit-front", &[("web", 0)]);
        let back = Applications::create(cluster, "e2e-exit-back", &[("db", 0), ("api", 1)]);
        front.run("protect", &[&back.0.name, GROUP_FLAG]);
        let web = front.serve("web");
        let db = back.serve("db");
        let evicted = back.serve("api");
        let capture = ClusterCapture::start(cluster, &*NODES).expect("captures");
        capture.add_members([&web, &db, &evicted].map(|it| it.address.ip()));
        let mut load = Load::default();
        let mut doomed = Load::default();
        web.call(&db, &mut load);
        db.call(&web, &mut load);
        web.call(&evicted, &mut doomed);
        evicted.call(&db, &mut doomed);

        let uncordon = Undo(cluster, format!("uncordon {}", NODES[1]));
        for pods in ["app=api", "app.kubernetes.io/component=operator"] {
            let options = "--delete-emptydir-data --timeout=200s";
            kubectl(cluster, &format!("drain {} --pod-selector={pods} {options}", NODES[1]));
        }
        drop(uncordon);
        let api = back.serve("api");
        capture.add_members([api.address.ip()]);
        web.call(&api, &mut load);
        api.call(&db, &mut load);
        // Many clients, because the steps of `unprotect` take only milliseconds in a pod.
        for _ in 0..20 {
            web.call(&api, &mut load);
            api.call(&web, &mut load);
            api.call(&db, &mut load);
        }
        load.check("drain");
        let captured = capture.finish().expect("a complete capture");
        assert!(captured.esp > 0 && captured.plaintext == 0, "{captured:?}");

        back.run("unprotect", &[]);
        db.wait_until_its_rules_are_gone();
        api.wait_until_its_rules_are_gone();
        load.check("unprotect");

        // The other namespace can still leave after its group is gone.
        for command in [
            "annotate getvpngroup/all getvpn.dev/allow-deletion=true",
            "delete getvpngroup/all --timeout=200s",
        ] {
            kubectl(cluster, &format!("-n {GROUP_NAMESPACE} {command}"));
        }
        load.check("group deleted");
        front.run("unprotect", &[]);
        web.wait_until_its_rules_are_gone();
        web.wait_until_it_reaches(&db);
        wait_until_healthy(cluster);
    }
}
