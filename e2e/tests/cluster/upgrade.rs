//! Tests an upgrade from a release and the rollback under traffic, using the commands of the
//! upgrade guide. `cargo xtask test-upgrade` installs the release first.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use e2e::cluster::{Cluster, ClusterWatch, Namespace, PodNetwork, SYSTEM, group, member_pod};
use e2e::traffic::{Plan, Report, Traffic};
use e2e_cluster::{kubectl, load};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::NODES;
use crate::node_members::{add_on_nodes, placed};
use crate::pre_shared_keys::blocks;

const LIMIT: Duration = Duration::from_secs(400);
const PAGE: &str = include_str!("../../../docs/how-to/upgrade.md");

/// The shell of a user who upgrades. It runs in the directory with the new release's files and has
/// the new plugin on its PATH.
struct Shell<'a> {
    space: &'a Namespace<'a>,
    files: PathBuf,
    version: String,
    home: TempDir,
}

impl<'a> Shell<'a> {
    fn new(space: &'a Namespace<'a>) -> Result<Self> {
        let shell = Self {
            space,
            files: std::env::var("GETVPN_UPGRADE_FILES")?.into(),
            version: std::env::var("GETVPN_UPGRADE_VERSION")?,
            home: tempfile::tempdir()?,
        };
        std::fs::copy(
            space.cluster.place.kubeconfig(),
            shell.home.path().join("kubeconfig"),
        )?;
        shell.run(&format!(
            "kubectl config set-context --current --namespace {}\n\
             tar -xzf kubectl-getvpn-{}-linux-{}.tar.gz -C \"$HOME\" kubectl-getvpn",
            space.name,
            shell.version,
            architecture(),
        ))?;
        Ok(shell)
    }

    fn run(&self, commands: &str) -> Result<String> {
        let home = self.home.path();
        let tools = kubectl::program(&self.space.cluster.place)?.with_file_name("");
        let path = format!("{}:{}:/usr/bin:/bin", home.display(), tools.display());
        let output = processes::run(
            Command::new("sh")
                .args(["-e", "-c", commands])
                .current_dir(&self.files)
                .env("HOME", home)
                .env("KUBECONFIG", home.join("kubeconfig"))
                .env("PATH", path),
        )?;
        println!("$ {}\n{output}", commands.trim());
        Ok(output)
    }

    /// Runs a code block from the guide, after replacing the version in its file names with the
    /// version under test.
    fn follow(&self, block: &str) {
        let commands = block.replace(env!("CARGO_PKG_VERSION"), &self.version);
        self.run(&commands).expect("the guide's commands succeed");
    }

    fn import_images(&self) {
        let name = format!("getvpn-images-{}-{}.tar", self.version, architecture());
        load::load(&self.space.cluster.place, &self.files.join(name)).expect("imported");
    }
}

fn architecture() -> &'static str {
    if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    }
}

/// Waits until every key server runs `image` and the group is ready.
fn served_by(space: &Namespace<'_>, image: &str) {
    Cluster::wait_for(&format!("key servers from {image}"), LIMIT, || {
        let pods = space.cluster.items(&[
            "-n",
            &space.name,
            "pods",
            "-l",
            "getvpn.dev/role=key-server",
        ])?;
        let others = pods.iter().filter(|pod| {
            let running = pod["spec"]["containers"][0]["image"].as_str();
            running.is_none_or(|running| !running.ends_with(image))
        });
        if pods.len() != 3 || others.count() > 0 {
            bail!("{} key servers, not all with this image", pods.len());
        }
        Ok(Some(()))
    })
    .expect("replaced");
    space.group_ready("wan", LIMIT).expect("served");
}

/// Two member pods and the port for test traffic between them.
struct Pair<'a> {
    space: &'a Namespace<'a>,
    names: [&'a str; 2],
    port: u16,
}

impl<'a> Pair<'a> {
    /// Sends traffic while `action` runs, and at least 1,000 packets. Returns the traffic report
    /// and the number of plaintext packets captured.
    fn send(&self, meanwhile: impl FnOnce()) -> Result<(Report, u64)> {
        let Self { space, names, port } = self;
        let addresses = names.map(|pod| space.pod_ready(pod, LIMIT).expect("ready"));
        let networks = names.map(|pod| PodNetwork::of(space.cluster, &space.name, pod));
        let [from, to] = networks.map(|network| network.expect("its network"));
        let watch = ClusterWatch::start(space.cluster, &*NODES)?;
        watch.protect(addresses);
        let traffic = Traffic::start(&Plan {
            from: (from.name.clone(), addresses[0]),
            to: (to.name.clone(), addresses[1]),
            port: *port,
            rate: 500,
            size: 200,
        })?;
        meanwhile();
        Cluster::wait_for("a thousand packets", LIMIT, || {
            Ok((traffic.sent() > 1000).then_some(()))
        })?;
        let report = traffic.stop()?;
        Ok((report, watch.finish()?.clear))
    }
}

/// Returns a Deployment with one member pod.
fn application() -> String {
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
fn application_pod(space: &Namespace<'_>) -> String {
    let deployment = "deployment/my-application";
    space
        .cluster
        .rolled_out(&space.name, deployment, LIMIT)
        .expect("rolled out");
    let pods = space
        .cluster
        .items(&["-n", &space.name, "pods", "-l", "app=my-application"])
        .expect("pods");
    let pod = pods
        .iter()
        .find(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    pod.expect("a pod")["metadata"]["name"]
        .as_str()
        .expect("a name")
        .to_owned()
}

/// Waits for the operator and the node agents, and returns the tag of their images.
fn installed_tag(cluster: &Cluster) -> String {
    let mut tags = std::collections::BTreeSet::new();
    let list = ["get", "-n", SYSTEM, "deployments,daemonsets", "-o", "json"];
    let list: Value = serde_json::from_str(&cluster.kubectl(&list).expect("a list")).expect("JSON");
    for workload in list["items"].as_array().expect("workloads") {
        let text = |pointer| {
            workload
                .pointer(pointer)
                .and_then(Value::as_str)
                .expect(pointer)
        };
        let name = format!("{}/{}", text("/kind"), text("/metadata/name"));
        cluster
            .rolled_out(SYSTEM, &name, LIMIT)
            .expect("rolled out");
        let (_, tag) = text("/spec/template/spec/containers/0/image")
            .rsplit_once(':')
            .expect("a tag");
        tags.insert(tag.to_owned());
    }
    assert_eq!(tags.len(), 1, "{tags:?}");
    tags.pop_first().expect("a tag")
}

fn assert_no_loss(step: &str, sent: Result<(Report, u64)>) {
    let (report, unencrypted) = sent.expect("sent");
    println!("{step}: {report:?}, {unencrypted} unencrypted");
    assert_eq!((report.lost(), unencrypted), (0, 0), "{step}: {report:?}");
}

#[test]
#[ignore = "needs an earlier release on a cluster: `cargo xtask test-upgrade` runs it"]
fn an_upgrade_from_a_release_and_the_rollback_lose_no_packet() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-upgrade").expect("a namespace");
    let shell = Shell::new(&space).expect("the files of the new version");
    let blocks = blocks(PAGE, &space, "sh");
    let [chart, key_servers, sidecars, rollback, _pause] = blocks.as_slice() else {
        panic!("expected five shell blocks in the guide: {blocks:?}");
    };
    let (old, new) = (installed_tag(&cluster), &shell.version);
    assert_ne!(&old, new);

    space.apply(&group("wan", 3)).expect("applied");
    space.group_ready("wan", LIMIT).expect("served");
    let has_agents = !cluster
        .items(&["-n", SYSTEM, "daemonsets"])
        .expect("a list")
        .is_empty();
    if has_agents {
        add_on_nodes(&space, "");
    }
    for (pod, node) in ["left", "right"].into_iter().zip(*NODES) {
        let group = if has_agents { placed(node) } else { "wan" };
        space
            .apply(&member_pod(pod, group, node, &["sleep", "86400"], ""))
            .expect("applied");
    }
    space.apply(&application()).expect("applied");
    application_pod(&space);
    let pair = Pair {
        space: &space,
        names: ["left", "right"],
        port: 7000,
    };

    let upgraded = pair.send(|| {
        shell.import_images();
        shell.follow(chart);
        assert_eq!(&installed_tag(&cluster), new);
        served_by(&space, &format!("keyserver:{new}"));
        shell.follow(key_servers);
        let listed = shell
            .run("kubectl getvpn keyservers -o json")
            .expect("key servers");
        assert_eq!(
            listed.matches(&format!("\"version\": \"{new}\"")).count(),
            3
        );

        Cluster::wait_for("sidecars to be counted as outdated", LIMIT, || {
            let pods = &space.json(&["groupmember", "wan"])?["status"]["pods"];
            ensure!(pods["outdated"] == if has_agents { 2 } else { 3 }, "{pods}");
            Ok(Some(()))
        })
        .expect("outdated");
        shell.follow(sidecars);
        let restarted = application_pod(&space);
        assert_eq!(
            &space.member_state(&restarted).expect("a status")["version"],
            new
        );
        let mixed = Pair {
            space: &space,
            names: [&restarted, "right"],
            port: 7001,
        };
        let rekey = || drop(shell.run("kubectl getvpn rekey wan").expect("a rekey"));
        assert_no_loss("from a restarted pod, with a rekey", mixed.send(rekey));
    });
    assert_no_loss(&format!("from {old} to {new}"), upgraded);

    let back = pair.send(|| {
        shell.follow(rollback);
        assert_eq!(installed_tag(&cluster), old);
        served_by(&space, &format!("keyserver:{old}"));
    });
    assert_no_loss("rollback", back);

    shell.follow(chart);
    assert_eq!(&installed_tag(&cluster), new);
    rule_between_members_waits_for_old_sidecars(&space);
}

fn rule_between_members_waits_for_old_sidecars(space: &Namespace<'_>) {
    let rule = json!({ "name": "members", "action": "Permit", "between": "Members" });
    let association = json!({
        "apiVersion": "getvpn.dev/v1alpha1", "kind": "SecurityAssociation", "metadata": { "name": "members" },
        "spec": { "groupRef": { "name": "wan" }, "order": 50, "rules": [rule] },
    });
    space.apply(&association.to_string()).expect("applied");
    let wait = |condition: &str| {
        let wait = [
            "wait",
            "securityassociation/members",
            condition,
            "--timeout=400s",
        ];
        space
            .kubectl(&[&wait[..], &["-o", "jsonpath={.status.conditions}"]].concat())
            .expect(condition)
    };
    let conditions = wait("--for=condition=Ready=false");
    println!("{conditions}");
    assert!(conditions.contains("SidecarTooOld"));
    for (pod, node) in ["left", "right"].into_iter().zip(*NODES) {
        if conditions.contains(&format!("{}/{pod}", space.name)) {
            space.kubectl(&["delete", "pod", pod]).expect("deleted");
            space
                .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
                .expect("applied");
        }
    }
    println!("{}", wait("--for=condition=Ready"));
}
