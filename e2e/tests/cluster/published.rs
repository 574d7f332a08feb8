//! Installs a release from a registry, on a cluster that has neither its images nor a storage class.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::cluster::{Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, member_pod};
use processes::Daemon;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::NODES;

const TIMEOUT: Duration = Duration::from_secs(400);
const NAMESPACE: &str = "e2e-published";
const STOLEN: &str = "FQDN:stolen.example";
const KEY_SERVERS: [&str; 3] = ["cluster-ks-0", "cluster-ks-1", "cluster-ks-2"];

/// A user's machine, which has Helm and the published plugin.
struct Laptop<'a> {
    cluster: &'a Cluster,
    home: TempDir,
}

impl Laptop<'_> {
    fn sh(&self, script: &str) -> Result<String> {
        let helm = e2e_cluster::kubectl::helm_path(&self.cluster.paths)?;
        let script = format!("exec 2>&1; PATH=$PWD:${{HELM%/*}}:$PATH\n{script}");
        let output = Command::new("bash")
            .args(["-ec", &script])
            .current_dir(&self.home)
            .env("HOME", self.home.path())
            .env("HELM", helm)
            .env("KUBECONFIG", self.cluster.paths.kubeconfig())
            .env("REPOSITORY", concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .output()?;
        let text = String::from_utf8(output.stdout)?;
        ensure!(output.status.success(), "{script}: {text}");
        Ok(text)
    }

    /// Starts the registry on the loopback address of this machine and of each node.
    fn start_registries(&self, address: &str) -> Result<Vec<Daemon>> {
        let config = self.home.path().join("registry.json");
        let storage = self.home.path();
        let settings = json!({
            "version": "0.1",
            "http": { "addr": address },
            "storage": { "filesystem": { "rootdirectory": storage } },
        });
        fs::write(&config, settings.to_string())?;
        let on_nodes = NODES.map(|node| self.cluster.command_on_machine(node, "docker-registry"));
        let mut daemons = Vec::new();
        for mut command in on_nodes.into_iter().chain([Command::new("docker-registry")]) {
            let log = self.cluster.paths.log_file("registry");
            daemons.push(Daemon::start(command.arg("serve").arg(&config), &log)?);
        }
        Cluster::wait_for("the registry", TIMEOUT, || {
            Ok(Some(std::net::TcpStream::connect(address)?))
        })?;
        Ok(daemons)
    }

    fn key_servers(&self) -> Result<Vec<Value>> {
        let selector = "getvpn.dev/role=key-server";
        self.cluster.items(&["-n", OPERATOR_NAMESPACE, "pods", "-l", selector])
    }

    fn group_status(&self) -> Result<Value> {
        let group = self.cluster.json(&["-n", OPERATOR_NAMESPACE, "getvpngroup", "cluster"])?;
        Ok(group["status"].clone())
    }

    /// Runs `script`, which replaces `count` key servers. Returns the status of the healthy group.
    fn replace_key_servers(&self, count: usize, script: &str) -> Value {
        let uid = |pod: &Value| pod["metadata"]["uid"].clone();
        let old: Vec<_> = self.key_servers().expect("pods").iter().map(uid).collect();
        self.sh(script).expect("a change");
        Cluster::wait_for(script, TIMEOUT, || {
            let pods = self.key_servers()?;
            let replaced = pods.iter().filter(|pod| !old.contains(&uid(pod)));
            ensure!(replaced.count() == count, "old pods remain");
            self.sh("kubectl -n getvpn-system wait --for=condition=Ready --timeout=2s pods -l getvpn.dev/role=key-server
                kubectl -n getvpn-system wait --for=condition=Ready --timeout=2s getvpngroup/cluster")?;
            let evicted = self.sh("kubectl getvpn members cluster --evicted -n getvpn-system")?;
            ensure!(evicted.contains(STOLEN), "{evicted}");
            self.sh("kubectl getvpn rekey cluster -n getvpn-system | grep '2 of 2 members'")?;
            self.group_status().map(Some)
        })
        .expect("a healthy group")
    }
}

fn environment(name: &str) -> String {
    std::env::var(name).expect("`cargo xtask test --only publish` sets it")
}

#[test]
#[ignore = "needs a cluster"]
fn two_commands_encrypt_and_key_servers_survive_the_loss_of_their_pods() {
    let cluster = Cluster::connect_without_operator().expect("a cluster");
    let laptop = Laptop { cluster: &cluster, home: TempDir::new().expect("a directory") };
    let files = environment("GETVPN_RELEASE_FILES");
    let registry = environment("GETVPN_REGISTRY");
    let _registries = laptop.start_registries(&registry).expect("registries");
    let prepare = format!(
        "$REPOSITORY/xtask/publish {files}
        tar -xzf {files}/kubectl-getvpn-*-linux-*.tar.gz kubectl-getvpn
        kubectl delete storageclasses --all"
    );
    laptop.sh(&prepare).expect("published");
    let namespace = Namespace::new(&cluster, NAMESPACE).expect("a namespace");
    let server = member_pod("server", "all", NODES[0], &["probe", "udp-serve", "7000"], "");
    let client = member_pod("client", "all", NODES[1], &["sleep", "3600"], "");
    namespace.apply(&format!("{server}---\n{client}")).expect("applied");
    let pods =
        ["server", "client"].map(|pod| namespace.wait_for_pod_ready(pod, TIMEOUT).expect(pod));

    // The registry has no certificate, and no DaemonSet shows the test cluster's CNI directories.
    let install = "kubectl getvpn install -- --plain-http \
        --set nodeAgent.networkConfigurations=/var/lib/cni/net.d,nodeAgent.networkPlugins=/var/lib/cni/bin";
    println!("{}", laptop.sh(install).expect("installed"));
    let output =
        laptop.sh(&format!("kubectl getvpn protect namespace {NAMESPACE} --hold-seconds=1"));
    let output = output.expect("protected");
    assert!(output.contains("note: there is no default StorageClass"), "{output}");
    assert!(output.ends_with("getvpn-system/cluster is encrypted.\n"), "{output}");
    for pod in cluster.items(&["-n", OPERATOR_NAMESPACE, "pods"]).expect("pods") {
        let image = pod["spec"]["containers"][0]["image"].to_string();
        assert!(image.starts_with(&format!("\"{registry}/")), "{image}");
    }
    laptop
        .sh("helm -n getvpn-system get values getvpn -o json >before; kubectl getvpn install -- --plain-http
            helm -n getvpn-system get values getvpn -o json | cmp - before
            kubectl getvpn install --dry-run | grep 'networkPlugins: /var/lib/cni/bin'")
        .expect("the values stay");

    let evict = format!("kubectl getvpn evict cluster {STOLEN} -n getvpn-system");
    laptop.sh(&evict).expect("evicted");
    let first = laptop.group_status().expect("a status");
    assert_eq!(first["evicted"]["identities"], json!([STOLEN]));
    let capture = ClusterCapture::start(&cluster, &*NODES).expect("a capture");
    capture.add_members(pods);
    let delete = |pods: &[&str]| {
        format!("kubectl -n getvpn-system delete pods --grace-period=0 --force {}", pods.join(" "))
    };
    std::thread::scope(|scope| {
        let stream =
            ["probe", "udp-stream", &format!("{}:7000", pods[0]), "50", "900"].map(str::to_owned);
        let cluster = &cluster;
        let traffic = scope.spawn(move || {
            cluster.exec(NAMESPACE, "client", "main", &stream.each_ref().map(String::as_str))
        });
        let _stop = crate::outages::fixture::OnDrop::new(|| {
            drop(cluster.exec(NAMESPACE, "client", "main", &["touch", "/tmp/enough"]))
        });
        let patch = r#"kubectl -n getvpn-system patch getvpngroup cluster --type=merge -p '{"spec":{"keyServers":{"logLevel":"Debug"}}}'"#;
        let rolled = laptop.replace_key_servers(3, patch);
        assert_eq!(rolled["keys"]["epoch"], first["keys"]["epoch"], "the rollout kept its quorum");
        let recovered = laptop.replace_key_servers(2, &delete(&KEY_SERVERS[..2]));
        assert_eq!(recovered["evicted"]["formation"], first["evicted"]["formation"]);
        assert_eq!(recovered["signingKey"]["fingerprint"], first["signingKey"]["fingerprint"]);
        drop(_stop);
        let report = traffic.join().expect("no panic").expect("a report");
        assert!(report.contains("\"lost\":0"), "{report}");
    });
    laptop.replace_key_servers(3, &delete(&KEY_SERVERS));
    laptop.sh(&format!("kubectl getvpn connectivity-test -n {NAMESPACE}")).expect("encrypted");
    let counts = capture.finish().expect("a capture");
    assert!(counts.esp > 0 && counts.plaintext == 0, "{counts:?}");
}
