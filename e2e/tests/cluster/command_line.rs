//! Tests of `kubectl getvpn` against a real cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use e2e::cluster::{
    Cluster, ClusterCapture, Namespace, PodNetns, find_pod_pid, group_manifest, member_pod,
};
use e2e::traffic::{Traffic, TrafficConfig};
use serde_json::Value;

use crate::NODES;
use crate::send_signal;

const TIMEOUT: Duration = Duration::from_secs(400);
const EVICTED_IDENTITY: &str = "FQDN:right.e2e-command-line.member.getvpn";
const OFFLINE_IDENTITY: &str = "FQDN:stolen.e2e-remade.member.getvpn";

/// A runner that invokes the kubectl plugin with a kubeconfig, as a user would.
pub(crate) struct Plugin<'a> {
    namespace: &'a Namespace<'a>,
    kubeconfig: PathBuf,
}

impl<'a> Plugin<'a> {
    /// Creates a runner that uses the administrator's kubeconfig.
    pub(crate) fn new(namespace: &'a Namespace<'a>) -> Self {
        Self::with_kubeconfig(namespace, namespace.cluster.paths.kubeconfig())
    }

    pub(crate) fn with_kubeconfig(namespace: &'a Namespace<'a>, kubeconfig: PathBuf) -> Self {
        Self { namespace, kubeconfig }
    }

    pub(crate) fn binary_path() -> PathBuf {
        let directory = std::env::var_os("GETVPN_BIN_DIR").map_or_else(
            || PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../target/debug"),
            PathBuf::from,
        );
        directory.join("kubectl-getvpn")
    }

    /// Returns a command for the plugin that finds the cluster's Helm.
    pub(crate) fn command(cluster: &Cluster) -> Command {
        let helm = e2e_cluster::kubectl::helm_path(&cluster.paths).expect("Helm");
        let path = std::env::var("PATH").expect("a search path");
        let mut command = Command::new(Self::binary_path());
        command.env("PATH", format!("{}:{path}", helm.with_file_name("").display()));
        command
    }

    /// Runs the plugin. Returns its exit code, stdout and stderr.
    pub(crate) fn run(&self, arguments: &[&str], input: Option<&str>) -> (i32, String, String) {
        let mut command = Self::command(self.namespace.cluster);
        command
            .env("KUBECONFIG", &self.kubeconfig)
            .args(["--namespace", &self.namespace.name])
            .args(arguments);
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), input.unwrap_or_default()).expect("written");
        command.stdin(file.reopen().expect("reopened"));
        let output = command.output().expect("the plugin runs");
        let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
        (output.status.code().expect("no signal"), text(output.stdout), text(output.stderr))
    }

    /// Runs a command with `-o json` until it succeeds, and parses its output.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let mut all = arguments.to_vec();
        all.extend(["-o", "json"]);
        serde_json::from_str(&self.run_until_ok(&all)).expect("JSON")
    }

    /// Runs a command until it succeeds, and returns its stdout. Retries are needed because the key
    /// servers may be electing a primary.
    pub(crate) fn run_until_ok(&self, arguments: &[&str]) -> String {
        self.run_with_input_until_ok(arguments, None)
    }

    /// Runs a command with `input` on stdin until it succeeds, and returns its stdout.
    fn run_with_input_until_ok(&self, arguments: &[&str], input: Option<&str>) -> String {
        let description = format!("{arguments:?} to succeed");
        Cluster::wait_for(&description, TIMEOUT, || {
            let (code, stdout, stderr) = self.run(arguments, input);
            anyhow::ensure!(code == 0, "{code}: {stdout}{stderr}");
            Ok(Some(stdout))
        })
        .unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Evicts or admits a member, with retries.
    ///
    /// An attempt that fails because of an election or a late response may still have taken effect.
    /// If the retry then finds no such member, that counts as success.
    pub(crate) fn change_membership(&self, arguments: &[&str]) {
        let mut maybe_applied = false;
        let description = format!("{arguments:?} to succeed");
        Cluster::wait_for(&description, TIMEOUT, || {
            let (code, stdout, stderr) = self.run(arguments, None);
            let not_found = stderr.contains("there is no member");
            if code == 0 || (maybe_applied && not_found) {
                return Ok(Some(()));
            }
            maybe_applied |= !not_found;
            anyhow::bail!("{code}: {stdout}{stderr}")
        })
        .unwrap_or_else(|error| panic!("{error:#}"));
    }
}

/// Returns the base64-encoded values of all Secrets in the namespace, except for public
/// certificates.
fn secret_values(namespace: &Namespace<'_>) -> Vec<String> {
    let list = namespace.json(&["secrets"]).expect("secrets");
    let items = list["items"].as_array().cloned().unwrap_or_default();
    let public = ["ca.crt", "tls.crt", "chain.pem", "trust.pem"];
    items
        .iter()
        .filter_map(|secret| secret["data"].as_object().cloned())
        .flatten()
        .filter(|(name, _)| !public.contains(&name.as_str()))
        .filter_map(|(_, value)| value.as_str().map(str::to_owned))
        .collect()
}

#[test]
#[ignore = "needs a cluster"]
fn plugin_shows_and_changes_group_and_sysdump_has_no_secrets() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-command-line").expect("a namespace");
    namespace.apply(&group_manifest("wan", 3)).expect("applied");
    for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
        namespace.apply(&member_pod(pod, "wan", node, &["sleep", "86400"], "")).expect("applied");
    }
    for pod in ["left", "right"] {
        namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready");
    }
    namespace.wait_for_group_ready("wan", TIMEOUT).expect("key servers");
    let plugin = Plugin::new(&namespace);

    Cluster::wait_for("one primary and two secondaries", TIMEOUT, || {
        let servers = plugin.json(&["keyservers", "wan"]);
        let mut roles: BTreeMap<String, usize> = BTreeMap::new();
        for server in servers.as_array().expect("rows") {
            *roles.entry(server["role"].as_str().expect("a role").to_owned()).or_default() += 1;
        }
        let expected = BTreeMap::from([("Primary".to_owned(), 1), ("Secondary".to_owned(), 2)]);
        anyhow::ensure!(roles == expected, "{servers}");
        Ok(Some(()))
    })
    .expect("the key servers");
    Cluster::wait_for("both members", TIMEOUT, || {
        let members = plugin.json(&["members", "wan"]);
        let count = members.as_array().map(Vec::len);
        anyhow::ensure!(count == Some(2), "{members}");
        Ok(Some(()))
    })
    .expect("listed");
    let before = plugin.json(&["sa", "wan"]);
    assert!(plugin.run_until_ok(&["status", "wan"]).contains("Needs attention"));

    // A dry run changes nothing. A real rekey makes the staged key current.
    assert!(plugin.run_until_ok(&["rekey", "wan", "--dry-run"]).contains("Nothing was changed"));
    let staged = before
        .as_array()
        .expect("rows")
        .iter()
        .find(|key| key["state"] == "Staged")
        .expect("a staged key");
    plugin.run_until_ok(&["rekey", "wan"]);
    // Senders switch to the new key after the activation delay.
    Cluster::wait_for("the staged key to be current", TIMEOUT, || {
        let keys = plugin.json(&["sa", "wan"]);
        let rows = keys.as_array().into_iter().flatten();
        let mut states = rows.filter(|key| key["spi"] == staged["spi"]);
        Ok(states.any(|key| key["state"] == "Current").then_some(()))
    })
    .expect("a rekey");

    let registrations = || {
        let state = plugin.json(&["encrypt-status", "left"]);
        state["groups"][0]["registrations"].as_u64()
    };
    let registered = registrations();
    plugin.run_until_ok(&["reregister", "left"]);
    Cluster::wait_for("another registration", TIMEOUT, || {
        Ok((registrations() > registered).then_some(()))
    })
    .expect("the member registers again");

    let test = plugin.json(&["connectivity-test", "wan"]);
    assert_eq!(test["passed"], true, "{test}");
    let probes = test["probes"].as_array().expect("probes");
    assert!(probes.iter().all(|probe| probe["inClear"] == 0), "{test}");
    Cluster::wait_for("diagnose to report no problems", TIMEOUT, || {
        let (code, stdout, _) = plugin.run(&["diagnose"], None);
        if code == 0 {
            return Ok(Some(()));
        }
        anyhow::bail!("{stdout}")
    })
    .expect("a healthy group");

    let passphrase = "a passphrase that is long\n";
    let pem = plugin.run_with_input_until_ok(&["rsa", "export", "wan"], Some(passphrase));
    assert!(pem.starts_with("-----BEGIN ENCRYPTED PRIVATE KEY-----"));
    let (code, _, stderr) = plugin.run(&["rsa", "export", "wan"], Some("short\n"));
    assert_eq!(code, 2, "{stderr}");

    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("dump.tar.gz").display().to_string();
    let tar = |action: &[&str]| {
        let mut command = Command::new("tar");
        command.args(action).args(["--gzip", "--file", &file]);
        let output = command.output().expect("tar");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    // The plugin queries each member in that member's namespace. It omits members that respond
    // slowly, so retry.
    Cluster::wait_for("a dump with the members", TIMEOUT, || {
        let _ = std::fs::remove_file(&file);
        plugin.run_until_ok(&["sysdump", "--all-namespaces", "--file", &file]);
        let files = tar(&["--list"]);
        let complete = files.contains("members/e2e-command-line.left.json");
        anyhow::ensure!(complete, "{files}");
        Ok(Some(()))
    })
    .expect("dumped");
    let dump = tar(&["--extract", "--to-stdout"]);
    assert!(dump.contains("wan-ks-0") && dump.contains("GetVpnGroup"));
    let secrets = secret_values(&namespace);
    assert!(secrets.len() >= 4, "{}", secrets.len());
    for secret in &secrets {
        assert!(!dump.contains(secret.as_str()), "a Secret is in the dump");
    }
    assert!(!dump.contains("PRIVATE KEY"));

    plugin.change_membership(&["evict", "wan", EVICTED_IDENTITY]);
    // The remaining members switch keys after the activation delay.
    Cluster::wait_for("the evicted member to be cut off", TIMEOUT, || {
        let (code, _, _) = plugin.run(&["connectivity-test", "wan"], None);
        Ok((code == 3).then_some(()))
    })
    .expect("an eviction");
    plugin.change_membership(&["admit", "wan", EVICTED_IDENTITY]);
    let (code, _, stderr) = plugin.run(&["admit", "wan", EVICTED_IDENTITY], None);
    assert_eq!(code, 1, "{stderr}");
    let (code, _, stderr) = plugin.run(&["status", "nothing"], None);
    assert_eq!(code, 2, "{stderr}");
    assert!(stderr.contains("`nothing`"), "{stderr}");
}

/// Pods keep running when their group is deleted and recreated, or when its key servers lose all
/// volumes. They must drop the old keys and fetch the new keys.
#[test]
#[ignore = "needs a cluster"]
fn running_pods_switch_to_keys_of_recreated_group_without_leaking_plaintext() {
    let cluster = Cluster::connect().expect("a cluster");
    let namespace = Namespace::new(&cluster, "e2e-remade").expect("a namespace");
    namespace.apply(&group_manifest("wan", 1)).expect("applied");
    let mut addresses = Vec::new();
    for (pod, node) in ["one", "other"].iter().zip(*NODES) {
        let pod_object = member_pod(pod, "wan", node, &["sleep", "86400"], "");
        namespace.apply(&pod_object).expect("applied");
        addresses.push(namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"));
    }
    let keys = |pod: &str| -> anyhow::Result<Vec<String>> {
        let state = namespace.member_state(pod)?;
        let keys = state["groups"][0]["trafficKeys"].as_array();
        let spis = keys.into_iter().flatten().map(|key| key["spi"].to_string());
        Ok(spis.collect())
    };
    let watch = ClusterCapture::start(&cluster, &*NODES).expect("captures");
    watch.add_members(addresses.iter().copied());
    let destination = addresses[1].to_string();
    let plugin = Plugin::new(&namespace);
    // Suspends the key server with SIGSTOP, and returns its PID and the path of its store.
    let suspend_key_server = || {
        let pod = namespace.json(&["pod", "wan-ks-0"]).expect("the pod");
        let pid = find_pod_pid(&pod, Some("keyserver")).expect("its process");
        send_signal(pid, "-STOP");
        (pid, format!("/proc/{pid}/root/var/lib/getvpn/keyserver.redb"))
    };
    let (pid, store) = suspend_key_server();
    let snapshot = std::fs::read(store).expect("the store");
    send_signal(pid, "-CONT");
    // An offline member can be evicted too, and is rejected when it connects.
    plugin.run_until_ok(&["evict", "wan", OFFLINE_IDENTITY]);
    let wait_for_eviction_status = |cluster_id: &str| {
        let subject = "the status to list the evicted member";
        Cluster::wait_for(subject, TIMEOUT, || {
            let status = namespace.json(&["getvpngroup", "wan"])?;
            let evicted = &status["status"]["evicted"];
            let current = evicted["formation"].as_str().unwrap_or_default();
            let complete = evicted["identities"] == serde_json::json!([OFFLINE_IDENTITY]);
            Ok((complete && current != cluster_id).then(|| current.to_owned()))
        })
        .expect("a status")
    };
    let cluster_id = wait_for_eviction_status("");
    let (pid, store) = suspend_key_server();
    std::fs::write(store, snapshot).expect("restored");
    send_signal(pid, "-9");
    Cluster::wait_for("the operator to repeat the eviction", TIMEOUT, || {
        let restarts =
            &namespace.json(&["pod", "wan-ks-0"])?["status"]["containerStatuses"][0]["restartCount"];
        let (_, listed, _) = plugin.run(&["members", "wan", "--evicted"], None);
        Ok((*restarts == 1 && listed.contains(OFFLINE_IDENTITY)).then_some(()))
    })
    .expect("evicted again");
    let ping = |count: &str| {
        let command = ["ping", "-c", count, "-W", "1", &destination];
        cluster.exec(&namespace.name, "one", "main", &command)
    };
    ping("5").expect("ping succeeds");
    let delete = |subject: &[&str]| {
        let command = [&["delete", "--timeout=120s"], subject].concat();
        namespace.kubectl(&command).expect("deleted");
    };
    // Delete the volumes too, or the key servers would resume from their stored state.
    let volumes = ["persistentvolumeclaim", "--selector=getvpn.dev/group=wan"];
    let recreate_group = || {
        let allow = "getvpn.dev/allow-deletion=true";
        namespace.kubectl(&["annotate", "getvpngroup", "wan", allow]).expect("annotated");
        delete(&["getvpngroup", "wan"]);
        delete(&volumes);
        namespace.apply(&group_manifest("wan", 1)).expect("applied again");
    };
    let delete_volumes = || {
        // The claims are only removed once no pod uses them, so do not wait.
        delete(&[&volumes[..], &["--wait=false"]].concat());
        delete(&["pod", "--selector=getvpn.dev/group=wan,getvpn.dev/role=key-server"]);
    };
    let scenarios: [(&str, &dyn Fn()); 2] = [
        ("the key servers lost their volumes", &delete_volumes),
        ("the group was recreated", &recreate_group),
    ];
    let pods = ["one", "other"].map(|pod| {
        let netns = PodNetns::attach(&cluster, &namespace.name, pod).expect("network");
        (netns, namespace.wait_for_pod_ready(pod, TIMEOUT).expect("ready"))
    });
    let streams = [(&pods[0], &pods[1]), (&pods[1], &pods[0])].map(|(from, to)| {
        Traffic::start(&TrafficConfig {
            from: (from.0.name.clone(), from.1),
            to: (to.0.name.clone(), to.1),
            port: 7000,
            rate: 200,
            size: 64,
        })
        .expect("traffic")
    });
    for (index, (subject, run_scenario)) in scenarios.into_iter().enumerate() {
        let before = keys("one").expect("keys");
        assert!(!before.is_empty());
        let signing_fingerprint = || -> anyhow::Result<Value> {
            let status = namespace.json(&["getvpngroup", "wan"])?;
            Ok(status["status"]["signingKey"]["fingerprint"].clone())
        };
        let old_fingerprint = signing_fingerprint().expect("a signing key");
        run_scenario();
        Cluster::wait_for("another signing key", TIMEOUT, || {
            let current = signing_fingerprint()?;
            Ok((current.is_string() && current != old_fingerprint).then_some(()))
        })
        .expect("the key servers bootstrap again");
        namespace.wait_for_group_ready("wan", TIMEOUT).expect("ready again");
        let ready = std::time::Instant::now();
        Cluster::wait_for("pings under new keys", TIMEOUT, || {
            for pod in ["one", "other"] {
                let current = keys(pod)?;
                anyhow::ensure!(!current.is_empty(), "{pod} has no keys");
                let old = current.iter().find(|spi| before.contains(spi));
                anyhow::ensure!(old.is_none(), "{pod} still has {old:?}");
            }
            Ok(ping("3").is_ok().then_some(()))
        })
        .expect("new keys");
        println!("{subject}: new keys {:?} after it was ready", ready.elapsed());
        let evicted = plugin.json(&["members", "wan", "--evicted"]);
        if index == 0 {
            assert_ne!(wait_for_eviction_status(&cluster_id), cluster_id);
            assert_eq!(evicted[0]["identity"], OFFLINE_IDENTITY, "{evicted}");
        } else {
            assert_eq!(evicted, serde_json::json!([]), "a recreated group must have no evictions");
        }
    }
    // Packets are lost while the pods have different keys.
    for stream in streams {
        assert!(stream.stop().expect("a report").received > 0);
    }
    let captured = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", captured.esp, captured.plaintext);
    assert!(captured.esp > 0 && captured.plaintext == 0, "{captured:?}");
}

/// Every operator replica serves enrolment. No replica may use the stale CA of a deleted group with
/// the same name.
#[test]
#[ignore = "needs a cluster"]
fn members_join_recreated_group_through_any_operator_replica() {
    let cluster = Cluster::connect().expect("a cluster");
    for round in 1..=2 {
        let namespace = Namespace::new(&cluster, "e2e-again").expect("a namespace");
        namespace.apply(&group_manifest("wan", 1)).expect("applied");
        let pods: Vec<String> = (0..6).map(|number| format!("member-{number}")).collect();
        for (pod, node) in pods.iter().zip(NODES.iter().cycle()) {
            namespace
                .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
                .expect("applied");
        }
        for pod in &pods {
            namespace
                .wait_for_pod_ready(pod, TIMEOUT)
                .unwrap_or_else(|error| panic!("round {round}: {pod}: {error:#}"));
            // A member that the key servers reject enrols again after a minute and then also
            // becomes ready, so count the enrolments. Poll because the container runtime writes the
            // log asynchronously.
            let log = Cluster::wait_for("the log of the enrolment", TIMEOUT, || {
                let log = namespace.kubectl(&["logs", pod, "-c", "getvpn"])?;
                Ok(log.contains("\"enrolled\"").then_some(log))
            })
            .expect("a log");
            let enrolments = log.matches("\"enrolled\"").count();
            assert_eq!(enrolments, 1, "round {round}: {pod}: {log}");
        }
    }
}
