//! Two clusters whose control plane machines route between them.
//!
//! The tests share the clusters and their pods, and each brings the link into the state it needs.

use std::fmt::Write as _;
use std::io::{self, Read as _, Write as _};
use std::mem::ManuallyDrop;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::cluster::{Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, member_pod};
use e2e::manual::{run_script, section};
use e2e::traffic::{Traffic, TrafficConfig};
use e2e_cluster::addresses::Node;
use e2e_cluster::paths::ClusterPaths;
use e2e_cluster::topology::{CONTROL_MACHINE, ClusterTopology};
use serde_json::{Value, json};
use testbed::namespace::run_in;

use crate::command_line::Plugin;
use crate::hosts::{expose_operator, run_on};
use crate::load::PORT;
use crate::outages::fixture::{OnDrop, Pod, TIMEOUT};

const PAGE: &str = include_str!("../../../../docs/how-to/link-clusters.md");

/// The namespaces with node agents, with sidecars, and without members.
pub(crate) const SHOP: &str = "shop";
pub(crate) const SIDECARS: &str = "sidecars";
pub(crate) const OUTSIDE: &str = "outside";
/// Matches the packets between the operators, at a pod or a node port.
pub(crate) const FEED: &str =
    "meta l4proto tcp th dport { 10252, 30000-32767 } ct direction original";

pub(crate) struct Site {
    pub(crate) name: &'static str,
    pub(crate) cluster: Cluster,
    pub(crate) node: Node,
    pub(crate) network: String,
}

impl Site {
    fn open(name: &'static str, paths: ClusterPaths) -> Self {
        let topology = ClusterTopology::read(&paths).expect("a topology");
        let topology = topology.expect("a running cluster");
        Self {
            name,
            cluster: Cluster::open(paths).expect("a cluster"),
            node: topology.node(1),
            network: topology.pods.to_string(),
        }
    }

    /// Returns a handle that leaves the namespace to the next test.
    pub(crate) fn namespace(&self, name: &str) -> ManuallyDrop<Namespace<'_>> {
        ManuallyDrop::new(Namespace { cluster: &self.cluster, name: name.to_owned() })
    }

    pub(crate) fn kubectl(&self, namespace: &str, command: &str) -> String {
        let arguments: Vec<_> = command.split(' ').collect();
        self.namespace(namespace).kubectl(&arguments).expect(command)
    }

    pub(crate) fn patch(&self, object: &str, patch: &Value) {
        let patch = ["patch", object, "--type=merge", "-p", &patch.to_string()];
        let patched = self.namespace(OPERATOR_NAMESPACE).kubectl(&patch);
        patched.expect(object);
    }

    /// Starts the pod unless it runs, and serves in it.
    pub(crate) fn pod(&self, namespace: &str, name: &str) -> Pod {
        let namespace = self.namespace(namespace);
        if namespace.json(&["pod", name]).is_err() {
            let manifest = member_pod(name, name, &self.node.name, &["sleep", "86400"], "");
            namespace.apply(&manifest).expect("a pod");
        }
        Pod::attach(&namespace, name.to_owned(), &self.node.name)
    }

    /// Starts a pod that no earlier test has left.
    pub(crate) fn new_pod(&self, namespace: &str, name: &str) -> Pod {
        self.kubectl(namespace, &format!("delete pod {name} --ignore-not-found"));
        self.pod(namespace, name)
    }

    pub(crate) fn group(&self) -> Value {
        let namespace = self.namespace(OPERATOR_NAMESPACE);
        namespace.json(&["getvpngroup", "cluster"]).expect("a group")
    }

    /// Waits until the link's status contains `text`.
    pub(crate) fn wait_for_link(&self, text: &str) {
        let check = || {
            let link = self.group()["status"]["links"][0].to_string();
            ensure!(link.contains(text), "{link}");
            Ok(Some(()))
        };
        Cluster::wait_for(text, TIMEOUT, check).expect(self.name);
    }

    /// Shares the Service `echo`, which leads to the pod `server`.
    pub(crate) fn share_service(&self, sites: &str) -> SocketAddr {
        let namespace = self.namespace(SHOP);
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": { "name": "echo", "annotations": { "getvpn.dev/sites": sites } },
            "spec": { "selector": { "app": "server" }, "ports": [{ "port": NAME_PORT }] },
        });
        namespace.apply(&service.to_string()).expect("a Service");
        let service = namespace.json(&["service", "echo"]).expect("a Service");
        let address = service["spec"]["clusterIP"].as_str().expect("an address");
        SocketAddr::new(address.parse().expect("an address"), NAME_PORT)
    }

    /// Returns once the old pods are gone. The old leader outlives the rollout, and remembers what
    /// the other site has sent.
    pub(crate) fn restart_operator(&self) {
        let old_pods = self.cluster.operator_pods().expect("listed");
        self.kubectl(OPERATOR_NAMESPACE, "rollout restart deployment/getvpn-operator");
        for pod in old_pods {
            let name = pod["metadata"]["name"].as_str().expect("a name");
            let wait = format!("wait --for=delete pod/{name} --timeout={}s", TIMEOUT.as_secs());
            self.kubectl(OPERATOR_NAMESPACE, &wait);
        }
    }

    pub(crate) fn on_router(&self, script: &str) {
        run_on(&self.cluster, CONTROL_MACHINE, script).expect(script);
    }

    /// Adds a table with one chain to `machine`, until the result is dropped.
    pub(crate) fn add_chain(&self, machine: &str, table: &'static str, chain: &str) -> OnDrop<'_> {
        let script = format!("nft 'table ip {table} {{ chain c {{ {chain}; }}; }}'");
        run_on(&self.cluster, machine, &script).expect(table);
        let machine = machine.to_owned();
        let undo = format!("nft delete table ip {table}");
        OnDrop::new(move || drop(run_on(&self.cluster, &machine, &undo)))
    }

    /// Translates what leaves the cluster, as most network plugins do.
    pub(crate) fn masquerade(&self, table: &'static str, priority: i32) -> OnDrop<'_> {
        let network = &self.network;
        let chain = format!(
            "type nat hook postrouting priority {priority}; ip saddr {network} ip daddr != {network} masquerade"
        );
        let rule = self.add_chain(&self.node.name, table, &chain);
        let flush = "conntrack -D -p udp --dport 4500 || true";
        run_on(&self.cluster, &self.node.name, flush).expect("flushed");
        rule
    }
}

pub(crate) struct Sites {
    pub(crate) west: Site,
    /// It runs the link's key servers, because its name sorts first.
    pub(crate) east: Site,
    pub(crate) plugin: PathBuf,
    directory: tempfile::TempDir,
}

impl Sites {
    pub(crate) fn connect() -> Self {
        Self::connect_with(Plugin::binary_path())
    }

    pub(crate) fn connect_with(plugin: PathBuf) -> Self {
        let other = std::env::var_os("GETVPN_OTHER_CLUSTER_DIR");
        let other = other.expect("`cargo xtask test --all --only links` starts two clusters");
        let sites = Self {
            west: Site::open("west", ClusterPaths::from_environment().expect("paths")),
            east: Site::open("east", ClusterPaths::with_state(other.into()).expect("paths")),
            plugin,
            directory: tempfile::tempdir().expect("a directory"),
        };
        sites.write_kubeconfig();
        sites.route();
        std::thread::scope(|scope| {
            for site in sites.both() {
                scope.spawn(|| sites.protect(site));
            }
        });
        sites
    }

    pub(crate) fn both(&self) -> [&Site; 2] {
        [&self.west, &self.east]
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.directory.path().join("kubeconfig")
    }

    /// The file has no current context, which `link` must not need.
    fn write_kubeconfig(&self) {
        let mut clusters = Vec::new();
        let mut users = Vec::new();
        let mut contexts = Vec::new();
        for Site { name, cluster, .. } in self.both() {
            let text = std::fs::read(cluster.paths.kubeconfig()).expect("a kubeconfig");
            let own: Value = serde_json::from_slice(&text).expect("JSON");
            clusters.push(json!({ "name": name, "cluster": own["clusters"][0]["cluster"] }));
            users.push(json!({ "name": name, "user": own["users"][0]["user"] }));
            contexts.push(json!({ "name": name, "context": { "cluster": name, "user": name } }));
        }
        let file = json!({
            "apiVersion": "v1", "kind": "Config", "clusters": clusters, "users": users, "contexts": contexts,
        });
        std::fs::write(self.kubeconfig(), file.to_string()).expect("written");
    }

    fn route(&self) {
        let peer = e2e_cluster::netns::name_for(&self.east.cluster.paths, CONTROL_MACHINE);
        self.west.on_router(&format!(
            "ip link show site || ip link add site type veth peer name site netns {peer}"
        ));
        for (site, other, [own, next]) in
            [(&self.west, &self.east, [1, 2]), (&self.east, &self.west, [2, 1])]
        {
            let mut script = format!(
                "ip address replace 10.99.0.{own}/30 dev site; ip link set site up
                cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 1 >conf/wire/proxy_arp; echo 0 >neigh/wire/proxy_delay"
            );
            for network in [&other.network, &other.node.primary().address.to_string()] {
                write!(script, "\nip route replace {network} via 10.99.0.{next}").expect("text");
            }
            site.on_router(&script);
        }
    }

    fn protect(&self, site: &Site) {
        if site.cluster.json(&["namespace", OUTSIDE]).is_ok() {
            return;
        }
        if site.namespace(OPERATOR_NAMESPACE).json(&["service", "getvpn-external"]).is_err() {
            expose_operator(&site.cluster);
        }
        for (namespace, placement) in [(SIDECARS, "sidecar"), (SHOP, "node")] {
            std::mem::forget(Namespace::new(&site.cluster, namespace).expect("a namespace"));
            self.run(&format!(
                "--context {} protect namespace {namespace} --placement {placement} --keying pairs --hold-seconds 5",
                site.name
            ));
            let one_key_server = json!({ "spec": { "keyServers": { "replicas": 1 } } });
            site.patch("getvpngroup/cluster", &one_key_server);
        }
        std::mem::forget(Namespace::new(&site.cluster, OUTSIDE).expect("a namespace"));
    }

    /// Runs the plugin, and returns its exit code and all its output.
    pub(crate) fn try_run(&self, command: &str) -> (i32, String) {
        let (code, text) = self.run_quietly(command);
        println!("$ {command}\n{text}");
        (code, text)
    }

    pub(crate) fn run_quietly(&self, command: &str) -> (i32, String) {
        let mut plugin = Command::new(&self.plugin);
        plugin.env("KUBECONFIG", self.kubeconfig());
        let output = plugin.args(command.split(' ')).output().expect("a plugin");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        (output.status.code().expect("no signal"), text)
    }

    pub(crate) fn run(&self, command: &str) -> String {
        self.expect(command, 0, "")
    }

    pub(crate) fn expect(&self, command: &str, code: i32, text: &str) -> String {
        let (actual, output) = self.try_run(command);
        assert!(actual == code && output.contains(text), "{command}: {actual}");
        output
    }

    /// Repeats a command until its output contains `text`.
    pub(crate) fn wait_for_output(&self, command: &str, text: &str) {
        let check = || Ok(self.try_run(command).1.contains(text).then_some(()));
        e2e::wait::wait_for(text, TIMEOUT, Duration::from_secs(3), check).expect(command);
    }

    /// Runs the commands of the guide between two headings.
    pub(crate) fn run_section(&self, first: &str, next: &str) {
        let kubectl =
            e2e_cluster::kubectl::kubectl_path(&self.west.cluster.paths).expect("kubectl");
        let directory = kubectl.parent().expect("a directory").display();
        let script = format!("PATH=$PATH:{directory}\n{}", section(PAGE, first, next, "sh"));
        let mut bash = Command::new("bash");
        bash.env("KUBECONFIG", self.kubeconfig());
        let started = Instant::now();
        run_script(&mut bash, &script).expect(first);
        println!("{first}: {:?}", started.elapsed());
    }

    pub(crate) fn link(&self) {
        self.run("link add west east --timeout 4m");
    }

    pub(crate) fn unlink(&self) {
        if self.both().iter().any(|site| site.group()["status"]["links"].is_array()) {
            self.run("link remove west east --timeout 3m");
        }
    }

    /// Drops the packets between the clusters that match `condition`.
    pub(crate) fn drop_packets(&self, condition: &str) -> OnDrop<'_> {
        let chain = format!("type filter hook forward priority 0; {condition} drop");
        self.west.add_chain(CONTROL_MACHINE, "e2e_cut", &chain)
    }

    /// Captures between the clusters, where the test's port must be encrypted.
    pub(crate) fn capture(&self) -> ClusterCapture {
        let capture = ClusterCapture::start(&self.west.cluster, &[CONTROL_MACHINE]);
        let capture = capture.expect("a capture");
        capture.expect_encrypted_port(PORT);
        // The manifests of pods pass to etcd here, and can contain the canary.
        capture.ignore_sources([Ipv4Addr::LOCALHOST.into()]);
        capture
    }
}

/// Asserts that the capture has no plaintext, and that it has ESP between `pods`.
pub(crate) fn assert_encrypted(capture: ClusterCapture, pods: [&Pod; 2]) {
    capture.add_members(pods.map(|pod| pod.address.ip()));
    pods[0].request(pods[1].address).expect("a response");
    pods[1].request(pods[0].address).expect("a response");
    let counts = capture.finish().expect("a capture");
    assert!(
        counts.esp > 0 && counts.plaintext == 0 && counts.canary_by_hosts.is_empty(),
        "{counts:?}"
    );
}

/// Sends numbered datagrams with the canary.
pub(crate) fn start_traffic(from: &Pod, to: &Pod, port: u16) -> Traffic {
    let config = TrafficConfig {
        from: (from.network.name.clone(), from.address.ip()),
        to: (to.network.name.clone(), to.address.ip()),
        port,
        rate: 50,
        size: 200,
    };
    Traffic::start(&config).expect("traffic")
}

pub(crate) fn assert_no_loss(streams: impl IntoIterator<Item = Traffic>) {
    for stream in streams {
        let report = stream.stop().expect("a report");
        println!("{report:?}");
        assert!(report.sent > 0 && report.lost() == 0 && report.rejected == 0);
    }
}

const NAME_PORT: u16 = 8081;

/// Responds to each connection to the Service's port with `name`, until the test ends.
pub(crate) fn serve_name(pod: &Pod, name: &'static str) {
    serve_name_at(pod, NAME_PORT, name);
}

pub(crate) fn serve_name_at(pod: &Pod, port: u16, name: &'static str) {
    let bind = || Ok(std::net::TcpListener::bind(("0.0.0.0", port)));
    let listener = run_in(&pod.network.name, bind).expect("a network").expect("a port");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            drop(stream.write_all(name.as_bytes()));
        }
    });
}

/// Opens `count` connections, and returns how many of them `name` has served.
pub(crate) fn count_served_by(
    name: &str,
    from: &Pod,
    to: SocketAddr,
    count: usize,
) -> Result<usize> {
    let ask = || {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(3))?;
        stream.set_read_timeout(Some(Duration::from_secs(3)))?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        io::Result::Ok(usize::from(response == name))
    };
    let all = || Ok((0..count).map(|_| ask()).sum::<io::Result<usize>>());
    Ok(run_in(&from.network.name, all)??)
}
