//! Tests an upgrade from a release and the rollback under traffic, using the commands of the
//! upgrade guide. `cargo xtask test-upgrade` installs the release first.

use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, OPERATOR_NAMESPACE, PodNetns, group_manifest, member_pod,
    pod_network,
};
use e2e::traffic::{Traffic, TrafficConfig, TrafficReport};
use e2e_cluster::{kubectl, load};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::NODES;
use crate::node_members::{add_node_group_member, group_label_for_node};
use crate::pre_shared_keys::code_blocks;

const TIMEOUT: Duration = Duration::from_secs(400);
const UPGRADE_GUIDE: &str = include_str!("../../../docs/guide/upgrade.md");

/// The shell of a user who upgrades. It runs in the directory with the new release's files and has
/// the new plugin on its PATH.
struct UpgradeShell<'a> {
    namespace: &'a Namespace<'a>,
    release_dir: PathBuf,
    version: String,
    home: TempDir,
}

impl<'a> UpgradeShell<'a> {
    fn new(namespace: &'a Namespace<'a>) -> Result<Self> {
        let shell = Self {
            namespace,
            release_dir: std::env::var("GETVPN_UPGRADE_FILES")?.into(),
            version: std::env::var("GETVPN_UPGRADE_VERSION")?,
            home: tempfile::tempdir()?,
        };
        std::fs::copy(namespace.cluster.paths.kubeconfig(), shell.home.path().join("kubeconfig"))?;
        shell.run(&format!(
            "kubectl config set-context --current --namespace {}\n\
             tar -xzf kubectl-getvpn-{}-linux-{}.tar.gz -C \"$HOME\" kubectl-getvpn",
            namespace.name,
            shell.version,
            architecture(),
        ))?;
        Ok(shell)
    }

    fn run(&self, commands: &str) -> Result<String> {
        let home = self.home.path();
        let tools = kubectl::kubectl_path(&self.namespace.cluster.paths)?.with_file_name("");
        let path = format!("{}:{}:/usr/bin:/bin", home.display(), tools.display());
        let output = processes::run(
            Command::new("sh")
                .args(["-e", "-c", commands])
                .current_dir(&self.release_dir)
                .env("HOME", home)
                .env("KUBECONFIG", home.join("kubeconfig"))
                .env("PATH", path),
        )?;
        println!("$ {}\n{output}", commands.trim());
        Ok(output)
    }

    /// Runs a code block from the guide, after replacing the version in its file names with the
    /// version under test.
    fn run_guide_block(&self, block: &str) {
        let commands = block.replace(env!("CARGO_PKG_VERSION"), &self.version);
        self.run(&commands).expect("the guide's commands succeed");
    }

    fn import_images(&self) {
        let name = format!("getvpn-images-{}-{}.tar", self.version, architecture());
        load::load(&self.namespace.cluster.paths, &self.release_dir.join(name)).expect("imported");
    }
}

fn architecture() -> &'static str {
    if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" }
}

/// Waits until every key server runs `image` and the group is ready.
fn wait_for_key_server_image(namespace: &Namespace<'_>, image: &str) {
    Cluster::wait_for(&format!("key servers from {image}"), TIMEOUT, || {
        let pods = namespace.cluster.items(&[
            "-n",
            &namespace.name,
            "pods",
            "-l",
            "getvpn.dev/role=key-server",
        ])?;
        let outdated = pods.iter().filter(|pod| {
            let running = pod["spec"]["containers"][0]["image"].as_str();
            running.is_none_or(|running| !running.ends_with(image))
        });
        if pods.len() != 3 || outdated.count() > 0 {
            bail!("{} key servers, not all with this image", pods.len());
        }
        Ok(Some(()))
    })
    .expect("replaced");
    // The group is ready with two key servers, while the last one is still starting.
    for pod in ["wan-ks-0", "wan-ks-1", "wan-ks-2"] {
        namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready");
    }
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("served");
}

/// Two member pods and the port for test traffic between them.
struct MemberPair<'a> {
    namespace: &'a Namespace<'a>,
    names: [&'a str; 2],
    port: u16,
}

/// The UDP ports that [`enforce_policy`] opens for members, and for no existing pod.
const OPEN_PORT: u16 = 7100;
const CLOSED_PORT: u16 = 7101;

fn enforce_policy(namespace: &Namespace<'_>) {
    let rule = |first, last, pods| json!({ "from": [{ "podSelector": pods }], "ports": [{ "protocol": "UDP", "port": first, "endPort": last }] });
    let ingress = [
        rule(7000, OPEN_PORT, json!({})),
        rule(CLOSED_PORT, CLOSED_PORT, json!({ "matchLabels": { "app": "absent" } })),
    ];
    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": { "name": "members" },
        "spec": { "podSelector": {}, "ingress": ingress },
    });
    namespace.apply(&policy.to_string()).expect("applied");
    for member in namespace.kubectl(&["get", "groupmembers", "-o", "name"]).expect("a list").lines()
    {
        let patch = r#"--patch={"spec":{"networkPolicies":"Enforce"}}"#;
        namespace.kubectl(&["patch", member, "--type=merge", patch]).expect("patched");
    }
}

/// Opens new flows to both ports until `is_done` returns true. Returns the number of attempts, and
/// how many arrived at each port.
fn open_flows(
    from: &str,
    to: (&str, IpAddr),
    is_done: impl Fn(usize) -> bool,
) -> Result<(usize, [usize; 2])> {
    testbed::namespace::enter(to.0)?;
    let receivers = [UdpSocket::bind((to.1, OPEN_PORT))?, UdpSocket::bind((to.1, CLOSED_PORT))?];
    receivers[0].set_read_timeout(Some(Duration::from_secs(5)))?;
    receivers[1].set_nonblocking(true)?;
    testbed::namespace::enter(from)?;
    let mut attempts = 0;
    let mut arrived = [0; 2];
    while !is_done(attempts) {
        let sender = UdpSocket::bind("0.0.0.0:0")?;
        sender.send_to(b"denied", (to.1, CLOSED_PORT))?;
        sender.send_to(b"allowed", (to.1, OPEN_PORT))?;
        attempts += 1;
        for (receiver, count) in receivers.iter().zip(&mut arrived) {
            *count += usize::from(receiver.recv(&mut [0; 16]).is_ok());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok((attempts, arrived))
}

/// Checks during `action` that the policy loses no allowed flow from `left` to `right`, and opens
/// nothing.
fn check_policy_during(namespace: &Namespace<'_>, action: impl FnOnce()) {
    let address = namespace.wait_for_pod_ready("right", TIMEOUT).expect("ready");
    let [from, to] = ["left", "right"]
        .map(|pod| PodNetns::attach(namespace.cluster, &namespace.name, pod).expect("its network"));
    let run = |is_done: &(dyn Fn(usize) -> bool + Sync)| {
        std::thread::scope(|scope| {
            let flows = scope.spawn(|| open_flows(&from.name, (&to.name, address), is_done));
            flows.join().expect("no panic")
        })
    };
    Cluster::wait_for("the policy", TIMEOUT, || {
        Ok((run(&|attempts| attempts == 10)? == (10, [10, 0])).then_some(()))
    })
    .expect("enforced");
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let flows = scope.spawn(|| run(&|_| is_over.load(Ordering::Relaxed)));
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(action));
        is_over.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let (attempts, arrived) = flows.join().expect("no panic").expect("sent");
        println!("{attempts} new flows to each port under the policy: {arrived:?} arrived");
        assert_eq!(arrived, [attempts, 0]);
    });
}

impl<'a> MemberPair<'a> {
    /// Sends traffic in both directions while `action` runs, and at least 1,000 packets. Returns
    /// the traffic reports and the number of plaintext packets captured.
    fn measure_during(&self, action: impl FnOnce()) -> Result<([TrafficReport; 2], u64)> {
        let Self { namespace, names, port } = self;
        let addresses = names.map(|pod| namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
        let networks = names.map(|pod| PodNetns::attach(namespace.cluster, &namespace.name, pod));
        let networks = networks.map(|network| network.expect("its network"));
        let watch = ClusterCapture::start(namespace.cluster, &*NODES)?;
        watch.add_members(addresses);
        let start = |from: usize, to: usize| {
            Traffic::start(&TrafficConfig {
                from: (networks[from].name.clone(), addresses[from]),
                to: (networks[to].name.clone(), addresses[to]),
                port: *port,
                rate: 500,
                size: 200,
            })
        };
        let traffic = start(0, 1)?;
        let back = start(1, 0)?;
        action();
        Cluster::wait_for("a thousand packets", TIMEOUT, || {
            Ok((traffic.sent() > 1000).then_some(()))
        })?;
        let report = [traffic.stop()?, back.stop()?];
        Ok((report, watch.finish()?.plaintext))
    }
}

/// Returns a Deployment with one member pod.
fn application_manifest() -> String {
    let pod = member_pod("my-application", "wan", NODES[0], &["sleep", "86400"], "");
    let pod: Value = serde_saphyr::from_str(&pod).expect("a pod");
    let labels = &pod["metadata"]["labels"];
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "my-application" },
        "spec": {
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": pod["spec"] },
        },
    })
    .to_string()
}

/// Waits for the application's rollout, and returns the name of its pod.
fn application_pod(namespace: &Namespace<'_>) -> String {
    let deployment = "deployment/my-application";
    namespace.cluster.wait_for_rollout(&namespace.name, deployment, TIMEOUT).expect("rolled out");
    let pods = namespace
        .cluster
        .items(&["-n", &namespace.name, "pods", "-l", "app=my-application"])
        .expect("pods");
    let pod = pods.iter().find(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    pod.expect("a pod")["metadata"]["name"].as_str().expect("a name").to_owned()
}

/// Waits for the operator and the node agents, and returns the tag of their images.
fn installed_tag(cluster: &Cluster) -> String {
    let mut tags = std::collections::BTreeSet::new();
    let list = ["get", "-n", OPERATOR_NAMESPACE, "deployments,daemonsets", "-o", "json"];
    let list: Value = serde_json::from_str(&cluster.kubectl(&list).expect("a list")).expect("JSON");
    for workload in list["items"].as_array().expect("workloads") {
        let text = |pointer| workload.pointer(pointer).and_then(Value::as_str).expect(pointer);
        let name = format!("{}/{}", text("/kind"), text("/metadata/name"));
        cluster.wait_for_rollout(OPERATOR_NAMESPACE, &name, TIMEOUT).expect("rolled out");
        let (_, tag) =
            text("/spec/template/spec/containers/0/image").rsplit_once(':').expect("a tag");
        tags.insert(tag.to_owned());
    }
    assert_eq!(tags.len(), 1, "{tags:?}");
    tags.pop_first().expect("a tag")
}

fn assert_no_loss(step: &str, sent: Result<([TrafficReport; 2], u64)>) {
    let (report, unencrypted) = sent.expect("sent");
    println!("{step}: {report:?}, {unencrypted} unencrypted");
    assert_eq!((report[0].lost(), report[1].lost(), unencrypted), (0, 0, 0), "{step}: {report:?}");
}

#[test]
#[ignore = "needs an earlier release on a cluster: `cargo xtask test-upgrade` runs it"]
fn an_upgrade_from_a_release_and_the_rollback_lose_no_packet() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-upgrade").expect("a namespace");
    let shell = UpgradeShell::new(&namespace).expect("the files of the new version");
    let old = installed_tag(&cluster);
    assert_ne!(old, shell.version);

    let has_roster = !old.starts_with("0.1.");
    let mut group = group_manifest("wan", 3);
    if has_roster {
        let networks = format!("source: {0}, destination: {0}", pod_network());
        group = group.replace(&networks, "between: Members");
    }
    namespace.apply(&group).expect("applied");
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("served");
    let has_agents =
        !cluster.items(&["-n", OPERATOR_NAMESPACE, "daemonsets"]).expect("a list").is_empty();
    if has_agents {
        add_node_group_member(&namespace, "");
    }
    for (pod, node) in ["left", "right"].into_iter().zip(*NODES) {
        let group = if has_agents { group_label_for_node(node) } else { "wan" };
        namespace.apply(&member_pod(pod, group, node, &["sleep", "86400"], "")).expect("applied");
    }
    namespace.apply(&application_manifest()).expect("applied");
    application_pod(&namespace);
    if old.as_str() < "0.4" {
        upgrade_and_roll_back(&shell, &old, has_agents);
    } else {
        enforce_policy(&namespace);
        check_policy_during(&namespace, || upgrade_and_roll_back(&shell, &old, has_agents));
    }
}

fn upgrade_and_roll_back(shell: &UpgradeShell<'_>, old: &str, has_agents: bool) {
    let namespace = shell.namespace;
    let cluster = namespace.cluster;
    let new = &shell.version;
    let blocks = code_blocks(UPGRADE_GUIDE, namespace, "sh");
    let [chart, key_servers, sidecars, rollback, _uninstall] = blocks.as_slice() else {
        panic!("expected five shell blocks in the guide: {blocks:?}");
    };
    let pair = MemberPair { namespace, names: ["left", "right"], port: 7000 };

    let upgraded = pair.measure_during(|| {
        shell.import_images();
        shell.run_guide_block(chart);
        assert_eq!(&installed_tag(cluster), new);
        wait_for_key_server_image(namespace, &format!("keyserver:{new}"));
        shell.run_guide_block(key_servers);
        let listed = shell.run("kubectl getvpn keyservers -o json").expect("key servers");
        assert_eq!(listed.matches(&format!("\"version\": \"{new}\"")).count(), 3);

        Cluster::wait_for("sidecars to be counted as outdated", TIMEOUT, || {
            let pods = &namespace.json(&["groupmember", "wan"])?["status"]["pods"];
            ensure!(pods["outdated"] == if has_agents { 2 } else { 3 }, "{pods}");
            Ok(Some(()))
        })
        .expect("outdated");
        shell.run_guide_block(sidecars);
        let restarted = application_pod(namespace);
        assert_eq!(&namespace.member_state(&restarted).expect("a status")["version"], new);
        let mixed = MemberPair { namespace, names: [&restarted, "right"], port: 7001 };
        let rekey = || drop(shell.run("kubectl getvpn rekey wan").expect("a rekey"));
        assert_no_loss("from a restarted pod, with a rekey", mixed.measure_during(rekey));
    });
    assert_no_loss(&format!("from {old} to {new}"), upgraded);
    if has_agents {
        assert_no_old_rule(namespace);
    }

    // The pod `new` has never had a released member.
    let names = ["left", if has_agents { "new" } else { "right" }];
    let second = MemberPair { namespace, names, port: 7002 };
    let read_keys =
        || has_agents.then(|| ["right", "new"].map(|pod| read_member_key(namespace, pod)));
    let keys = read_keys();
    let rolled_back = pair.measure_during(|| {
        let rolled_back = second.measure_during(|| {
            shell.run_guide_block(rollback);
            assert_eq!(installed_tag(cluster), old);
            wait_for_key_server_image(namespace, &format!("keyserver:{old}"));
        });
        assert_no_loss("rollback of a new pod", rolled_back);
    });
    assert_no_loss("rollback", rolled_back);
    // Earlier releases replace a member's key at each start.
    assert!(read_keys() == keys || old < "0.3", "a member has lost its key");

    let upgraded = second.measure_during(|| {
        upgrade_operator_first(cluster, new, || shell.run_guide_block(chart));
        assert_eq!(&installed_tag(cluster), new);
    });
    assert_no_loss("second upgrade", upgraded);
    if old.starts_with("0.1.") {
        rule_between_members_waits_for_old_sidecars(namespace);
    } else if old.starts_with("0.2.") {
        wait_for_key_server_image(namespace, &format!("keyserver:{new}"));
        pair_keys_wait_for_old_sidecars(namespace, &pair);
    }
}

/// Runs `upgrade`, and holds the new node agents back until only operators of version `new` run.
/// Helm replaces both at once, so either can be first.
fn upgrade_operator_first(cluster: &Cluster, new: &str, upgrade: impl FnOnce()) {
    let agents = json!({ "operator": "In", "scopeName": "PriorityClass", "values": ["system-node-critical"] });
    let quota = json!({
        "apiVersion": "v1", "kind": "ResourceQuota",
        "metadata": { "name": "hold", "namespace": OPERATOR_NAMESPACE },
        "spec": { "hard": { "pods": "0" }, "scopeSelector": { "matchExpressions": [agents] } },
    });
    cluster.kubectl_with_input(&["create", "-f", "-"], &quota.to_string()).expect("created");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            Cluster::wait_for("the new operator", TIMEOUT, || {
                let selector = "app.kubernetes.io/component=operator";
                let pods = cluster.items(&["-n", OPERATOR_NAMESPACE, "pods", "-l", selector])?;
                let is_new = |pod: &Value| {
                    pod["spec"]["containers"][0]["image"]
                        .as_str()
                        .is_some_and(|image| image.ends_with(new))
                };
                Ok((!pods.is_empty() && pods.iter().all(is_new)).then_some(()))
            })
            .expect("replaced");
            cluster
                .kubectl(&["-n", OPERATOR_NAMESPACE, "delete", "resourcequota/hold"])
                .expect("deleted");
        });
        upgrade();
    });
}

/// Returns the hashes of the private keys of a pod on the second node.
fn read_member_key(namespace: &Namespace<'_>, pod: &str) -> [String; 2] {
    let pod = namespace.json(&["pod", pod]).expect("a pod");
    let node = namespace.cluster.find_process("init", NODES[1]);
    let root = format!("/proc/{}/root", node.expect("the node").pid);
    let script = |file| {
        let uid = &pod["metadata"]["uid"];
        format!(
            "cd $(dirname $(grep -l {uid} {root}/run/getvpn/node/members/*/sandbox.json)); sha256sum {file}"
        )
    };
    ["member.key", "pair.key"]
        .map(|file| crate::hosts::run_on(namespace.cluster, NODES[1], &script(file)).expect(file))
}

fn pair_keys_wait_for_old_sidecars(namespace: &Namespace<'_>, pair: &MemberPair<'_>) {
    let waiting = pair.measure_during(|| {
        let patch = r#"--patch={"spec":{"transform":{"keying":"Pairs"}}}"#;
        namespace.kubectl(&["patch", "gvsa", "pods", "--type=merge", patch]).expect("patched");
        Cluster::wait_for("a condition that names the old sidecar", TIMEOUT, || {
            let conditions =
                namespace.json(&["getvpngroup", "wan"])?["status"]["conditions"].to_string();
            ensure!(conditions.contains("too old") && conditions.contains("left`"), "{conditions}");
            Ok(Some(()))
        })
        .expect("named");
    });
    assert_no_loss("while pair keys wait", waiting);
    namespace.kubectl(&["delete", "pod", "left"]).expect("deleted");
    Cluster::wait_for("pair keys", TIMEOUT, || {
        Ok(namespace
            .member_state(&application_pod(namespace))?
            .to_string()
            .contains("Aes256GcmPairs")
            .then_some(()))
    })
    .expect("switched");
}

/// Compares the nftables and routing rules of the upgraded pod `right` with those of a new pod.
fn assert_no_old_rule(namespace: &Namespace<'_>) {
    let pod = member_pod("new", group_label_for_node(NODES[1]), NODES[1], &["sleep", "86400"], "");
    namespace.apply(&pod).expect("applied");
    let list = |pod| {
        let address = namespace.wait_for_pod_ready(pod, TIMEOUT)?;
        let network = PodNetns::attach(namespace.cluster, &namespace.name, pod)?;
        // Each update moves the routing rules between two ranges of preferences and tables.
        let script = "nft --terse --stateless list ruleset; (ip rule; ip -6 rule) | sed -E 's/^[0-9]+://; s/(goto|lookup) [0-9]+//'";
        let listing = processes::run(
            processes::build_netns_command(&network.name, "sh").args(["-ec", script]),
        )?;
        let mut lines: Vec<_> =
            listing.lines().map(|it| it.replace(&address.to_string(), "POD")).collect();
        lines.sort_unstable();
        anyhow::Ok(lines)
    };
    Cluster::wait_for("the same rules as in a new pod", TIMEOUT, || {
        let upgraded = list("right")?;
        let new = list("new")?;
        let different: Vec<_> = upgraded.iter().filter(|it| !new.contains(it)).collect();
        ensure!(upgraded == new, "only in the upgraded pod: {different:#?}");
        println!("an upgraded and a new pod have the same {} lines of rules", new.len());
        Ok(Some(()))
    })
    .expect("no old rule");
}

fn rule_between_members_waits_for_old_sidecars(namespace: &Namespace<'_>) {
    let rule = json!({ "name": "members", "action": "Permit", "between": "Members" });
    let association = json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "SecurityAssociation", "metadata": { "name": "members" },
        "spec": { "groupRef": { "name": "wan" }, "order": 50, "rules": [rule] },
    });
    namespace.apply(&association.to_string()).expect("applied");
    let wait = |condition: &str| {
        let wait = ["wait", "securityassociation/members", condition, "--timeout=400s"];
        namespace
            .kubectl(&[&wait[..], &["-o", "jsonpath={.status.conditions}"]].concat())
            .expect(condition)
    };
    let conditions = wait("--for=condition=Ready=false");
    println!("{conditions}");
    assert!(conditions.contains("SidecarTooOld"));
    for (pod, node) in ["left", "right"].into_iter().zip(*NODES) {
        if conditions.contains(&format!("{}/{pod}", namespace.name)) {
            namespace.kubectl(&["delete", "pod", pod]).expect("deleted");
            namespace
                .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
                .expect("applied");
        }
    }
    println!("{}", wait("--for=condition=Ready"));
}
