//! Tests of `kubectl getvpn` against a real cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use e2e::cluster::{Cluster, ClusterWatch, Namespace, group, member_pod, pod_process};
use serde_json::Value;

use crate::NODES;
use crate::disruption::signal;

const LIMIT: Duration = Duration::from_secs(400);
const EVICTED: &str = "FQDN:right.e2e-command-line.member.getvpn";
const GONE: &str = "FQDN:stolen.e2e-remade.member.getvpn";

/// A runner that invokes the kubectl plugin with a kubeconfig, as a user would.
pub(crate) struct Plugin<'a> {
    space: &'a Namespace<'a>,
    kubeconfig: PathBuf,
}

impl<'a> Plugin<'a> {
    /// Creates a runner that uses the administrator's kubeconfig.
    pub(crate) fn new(space: &'a Namespace<'a>) -> Self {
        Self::with(space, space.cluster.place.kubeconfig())
    }

    pub(crate) fn with(space: &'a Namespace<'a>, kubeconfig: PathBuf) -> Self {
        Self { space, kubeconfig }
    }

    pub(crate) fn program() -> PathBuf {
        let directory = std::env::var_os("GETVPN_BIN_DIR").map_or_else(
            || PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../target/debug"),
            PathBuf::from,
        );
        directory.join("kubectl-getvpn")
    }

    /// Runs the plugin. Returns its exit code, stdout and stderr.
    pub(crate) fn run(&self, arguments: &[&str], input: Option<&str>) -> (i32, String, String) {
        let mut command = Command::new(Self::program());
        command
            .env("KUBECONFIG", &self.kubeconfig)
            .args(["--namespace", &self.space.name])
            .args(arguments);
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), input.unwrap_or_default()).expect("written");
        command.stdin(file.reopen().expect("reopened"));
        let output = command.output().expect("the plugin runs");
        let text = |octets: Vec<u8>| String::from_utf8(octets).expect("text");
        (
            output.status.code().expect("no signal"),
            text(output.stdout),
            text(output.stderr),
        )
    }

    /// Runs a command with `-o json` until it succeeds, and parses its output.
    pub(crate) fn json(&self, arguments: &[&str]) -> Value {
        let mut all = arguments.to_vec();
        all.extend(["-o", "json"]);
        serde_json::from_str(&self.succeeds(&all)).expect("JSON")
    }

    /// Runs a command until it succeeds, and returns its stdout. Retries are needed because the key
    /// servers may be electing a primary.
    pub(crate) fn succeeds(&self, arguments: &[&str]) -> String {
        self.succeeds_with(arguments, None)
    }

    /// Runs a command with `input` on stdin until it succeeds, and returns its stdout.
    fn succeeds_with(&self, arguments: &[&str], input: Option<&str>) -> String {
        let what = format!("{arguments:?} to succeed");
        Cluster::wait_for(&what, LIMIT, || {
            let (code, said, complained) = self.run(arguments, input);
            anyhow::ensure!(code == 0, "{code}: {said}{complained}");
            Ok(Some(said))
        })
        .unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Evicts or admits a member, with retries.
    ///
    /// An attempt that fails because of an election or a late response may still have taken effect.
    /// If the retry then finds no such member, that counts as success.
    fn changes_member(&self, arguments: &[&str]) {
        let mut open = false;
        let what = format!("{arguments:?} to succeed");
        Cluster::wait_for(&what, LIMIT, || {
            let (code, said, complained) = self.run(arguments, None);
            let done = complained.contains("there is no member");
            if code == 0 || (open && done) {
                return Ok(Some(()));
            }
            open |= !done;
            anyhow::bail!("{code}: {said}{complained}")
        })
        .unwrap_or_else(|error| panic!("{error:#}"));
    }
}

/// Returns the base64-encoded values of all Secrets in the namespace, except for public
/// certificates.
fn secrets(space: &Namespace<'_>) -> Vec<String> {
    let list = space.json(&["secrets"]).expect("secrets");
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
fn the_plugin_shows_and_changes_a_group_and_its_dump_holds_no_secret() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-command-line").expect("a namespace");
    space.apply(&group("wan", 3)).expect("applied");
    for (pod, node) in [("left", NODES[0]), ("right", NODES[1])] {
        space
            .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
            .expect("applied");
    }
    for pod in ["left", "right"] {
        space.pod_ready(pod, LIMIT).expect("ready");
    }
    space.group_ready("wan", LIMIT).expect("key servers");
    let plugin = Plugin::new(&space);

    Cluster::wait_for("one primary and two secondaries", LIMIT, || {
        let servers = plugin.json(&["keyservers", "wan"]);
        let mut roles: BTreeMap<String, usize> = BTreeMap::new();
        for server in servers.as_array().expect("rows") {
            *roles
                .entry(server["role"].as_str().expect("a role").to_owned())
                .or_default() += 1;
        }
        let wanted = BTreeMap::from([("Primary".to_owned(), 1), ("Secondary".to_owned(), 2)]);
        anyhow::ensure!(roles == wanted, "{servers}");
        Ok(Some(()))
    })
    .expect("the key servers");
    Cluster::wait_for("both members", LIMIT, || {
        let members = plugin.json(&["members", "wan"]);
        let count = members.as_array().map(Vec::len);
        anyhow::ensure!(count == Some(2), "{members}");
        Ok(Some(()))
    })
    .expect("listed");
    let before = plugin.json(&["sa", "wan"]);
    assert!(
        plugin
            .succeeds(&["status", "wan"])
            .contains("Needs attention")
    );

    // A dry run changes nothing. A real rekey makes the staged key current.
    assert!(
        plugin
            .succeeds(&["rekey", "wan", "--dry-run"])
            .contains("Nothing was changed")
    );
    let staged = before
        .as_array()
        .expect("rows")
        .iter()
        .find(|key| key["state"] == "Staged")
        .expect("a staged key");
    plugin.succeeds(&["rekey", "wan"]);
    // Senders switch to the new key after the activation delay.
    Cluster::wait_for("the staged key to be current", LIMIT, || {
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
    plugin.succeeds(&["reregister", "left"]);
    Cluster::wait_for("another registration", LIMIT, || {
        Ok((registrations() > registered).then_some(()))
    })
    .expect("the member registers again");

    let test = plugin.json(&["connectivity-test", "wan"]);
    assert_eq!(test["passed"], true, "{test}");
    let probes = test["probes"].as_array().expect("probes");
    assert!(probes.iter().all(|probe| probe["inClear"] == 0), "{test}");
    Cluster::wait_for("diagnose to report no problems", LIMIT, || {
        let (code, said, _) = plugin.run(&["diagnose"], None);
        if code == 0 {
            return Ok(Some(()));
        }
        anyhow::bail!("{said}")
    })
    .expect("a healthy group");

    let passphrase = "a passphrase that is long\n";
    let pem = plugin.succeeds_with(&["rsa", "export", "wan"], Some(passphrase));
    assert!(pem.starts_with("-----BEGIN ENCRYPTED PRIVATE KEY-----"));
    let (code, _, complained) = plugin.run(&["rsa", "export", "wan"], Some("short\n"));
    assert_eq!(code, 2, "{complained}");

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
    Cluster::wait_for("a dump with the members", LIMIT, || {
        let _ = std::fs::remove_file(&file);
        plugin.succeeds(&["sysdump", "--all-namespaces", "--file", &file]);
        let files = tar(&["--list"]);
        let whole = files.contains("members/e2e-command-line.left.json");
        anyhow::ensure!(whole, "{files}");
        Ok(Some(()))
    })
    .expect("dumped");
    let dump = tar(&["--extract", "--to-stdout"]);
    assert!(dump.contains("wan-ks-0") && dump.contains("GetVpnGroup"));
    let secrets = secrets(&space);
    assert!(secrets.len() >= 4, "{}", secrets.len());
    for secret in &secrets {
        assert!(!dump.contains(secret.as_str()), "a Secret is in the dump");
    }
    assert!(!dump.contains("PRIVATE KEY"));

    plugin.changes_member(&["evict", "wan", EVICTED]);
    // The remaining members switch keys after the activation delay.
    Cluster::wait_for("the evicted member to be cut off", LIMIT, || {
        let (code, _, _) = plugin.run(&["connectivity-test", "wan"], None);
        Ok((code == 3).then_some(()))
    })
    .expect("an eviction");
    plugin.changes_member(&["admit", "wan", EVICTED]);
    let (code, _, complained) = plugin.run(&["admit", "wan", EVICTED], None);
    assert_eq!(code, 1, "{complained}");
    let (code, _, complained) = plugin.run(&["status", "nothing"], None);
    assert_eq!(code, 2, "{complained}");
    assert!(complained.contains("`nothing`"), "{complained}");
}

/// Pods keep running when their group is deleted and recreated, or when its key servers lose all
/// volumes. They must drop the old keys and fetch the new keys.
#[test]
#[ignore = "needs a cluster"]
fn pods_that_run_change_to_the_keys_of_a_group_that_is_made_again_and_send_nothing_in_clear() {
    let cluster = Cluster::running().expect("a cluster");
    let space = Namespace::new(&cluster, "e2e-remade").expect("a namespace");
    space.apply(&group("wan", 1)).expect("applied");
    let mut addresses = Vec::new();
    for (pod, node) in ["one", "other"].iter().zip(*NODES) {
        let pod_object = member_pod(pod, "wan", node, &["sleep", "86400"], "");
        space.apply(&pod_object).expect("applied");
        addresses.push(space.pod_ready(pod, LIMIT).expect("ready"));
    }
    let keys = |pod: &str| -> anyhow::Result<Vec<String>> {
        let state = space.member_state(pod)?;
        let keys = state["groups"][0]["trafficKeys"].as_array();
        let spis = keys.into_iter().flatten().map(|key| key["spi"].to_string());
        Ok(spis.collect())
    };
    let watch = ClusterWatch::start(&cluster, &*NODES).expect("captures");
    watch.protect(addresses.iter().copied());
    let to = addresses[1].to_string();
    let plugin = Plugin::new(&space);
    // Suspends the key server with SIGSTOP, and returns its PID and the path of its store.
    let stopped = || {
        let pod = space.json(&["pod", "wan-ks-0"]).expect("the pod");
        let pid = pod_process(&pod, Some("keyserver")).expect("its process");
        signal(pid, "-STOP");
        (
            pid,
            format!("/proc/{pid}/root/var/lib/getvpn/keyserver.redb"),
        )
    };
    let (pid, store) = stopped();
    let snapshot = std::fs::read(store).expect("the store");
    signal(pid, "-CONT");
    // An offline member can be evicted too, and is rejected when it connects.
    plugin.succeeds(&["evict", "wan", GONE]);
    let remembered = |formation: &str| {
        let what = "the status to list the evicted member";
        Cluster::wait_for(what, LIMIT, || {
            let status = space.json(&["getvpngroup", "wan"])?;
            let evicted = &status["status"]["evicted"];
            let now = evicted["formation"].as_str().unwrap_or_default();
            let whole = evicted["identities"] == serde_json::json!([GONE]);
            Ok((whole && now != formation).then(|| now.to_owned()))
        })
        .expect("a status")
    };
    let formation = remembered("");
    let (pid, store) = stopped();
    std::fs::write(store, snapshot).expect("restored");
    signal(pid, "-9");
    Cluster::wait_for("the operator to repeat the eviction", LIMIT, || {
        let restarts =
            &space.json(&["pod", "wan-ks-0"])?["status"]["containerStatuses"][0]["restartCount"];
        let (_, listed, _) = plugin.run(&["members", "wan", "--evicted"], None);
        Ok((*restarts == 1 && listed.contains(GONE)).then_some(()))
    })
    .expect("evicted again");
    let ping = |count: &str| {
        let command = ["ping", "-c", count, "-W", "1", &to];
        cluster.exec(&space.name, "one", "main", &command)
    };
    ping("5").expect("ping succeeds");
    let delete = |what: &[&str]| {
        let command = [&["delete", "--timeout=120s"], what].concat();
        space.kubectl(&command).expect("deleted");
    };
    // Delete the volumes too, or the key servers would resume from their stored state.
    let volumes = ["persistentvolumeclaim", "--selector=getvpn.dev/group=wan"];
    let made_again = || {
        delete(&["getvpngroup", "wan"]);
        delete(&volumes);
        space.apply(&group("wan", 1)).expect("applied again");
    };
    let without_volumes = || {
        // The claims are only removed once no pod uses them, so do not wait.
        delete(&[&volumes[..], &["--wait=false"]].concat());
        delete(&[
            "pod",
            "--selector=getvpn.dev/group=wan,getvpn.dev/role=key-server",
        ]);
    };
    let ways: [(&str, &dyn Fn()); 2] = [
        ("the key servers lost their volumes", &without_volumes),
        ("the group was recreated", &made_again),
    ];
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _load = scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                let command = ["ping", "-q", "-i", "0.005", "-w", "2", &to];
                let _lost = cluster.exec(&space.name, "one", "main", &command);
            }
        });
        // Stop the load even if an assertion fails, because the scope waits for the load thread.
        let _end = Ending(&done);
        for (happened, (what, happens)) in ways.into_iter().enumerate() {
            let before = keys("one").expect("keys");
            assert!(!before.is_empty());
            let signs = || -> anyhow::Result<Value> {
                let status = space.json(&["getvpngroup", "wan"])?;
                Ok(status["status"]["signingKey"]["fingerprint"].clone())
            };
            let signed = signs().expect("a signing key");
            happens();
            Cluster::wait_for("another signing key", LIMIT, || {
                let now = signs()?;
                Ok((now.is_string() && now != signed).then_some(()))
            })
            .expect("the key servers bootstrap again");
            space.group_ready("wan", LIMIT).expect("ready again");
            let ready = std::time::Instant::now();
            Cluster::wait_for("pings under new keys", LIMIT, || {
                for pod in ["one", "other"] {
                    let now = keys(pod)?;
                    anyhow::ensure!(!now.is_empty(), "{pod} has no keys");
                    let old = now.iter().find(|spi| before.contains(spi));
                    anyhow::ensure!(old.is_none(), "{pod} still has {old:?}");
                }
                Ok(ping("3").is_ok().then_some(()))
            })
            .expect("new keys");
            println!("{what}: new keys {:?} after it was ready", ready.elapsed());
            let evicted = plugin.json(&["members", "wan", "--evicted"]);
            if happened == 0 {
                assert_ne!(remembered(&formation), formation);
                assert_eq!(evicted[0]["identity"], GONE, "{evicted}");
            } else {
                assert_eq!(
                    evicted,
                    serde_json::json!([]),
                    "a recreated group must have no evictions"
                );
            }
        }
    });
    let seen = watch.finish().expect("a complete capture");
    println!("{} ESP packets, {} unencrypted", seen.esp, seen.clear);
    assert!(seen.esp > 0 && seen.clear == 0, "{seen:?}");
}

/// A guard that sets a flag when dropped.
struct Ending<'a>(&'a AtomicBool);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Every operator replica serves enrolment. No replica may use the stale CA of a deleted group with
/// the same name.
#[test]
#[ignore = "needs a cluster"]
fn a_group_that_is_made_again_is_joined_whichever_operator_answers() {
    let cluster = Cluster::running().expect("a cluster");
    for round in 1..=2 {
        let space = Namespace::new(&cluster, "e2e-again").expect("a namespace");
        space.apply(&group("wan", 1)).expect("applied");
        let pods: Vec<String> = (0..6).map(|number| format!("member-{number}")).collect();
        for (pod, node) in pods.iter().zip(NODES.iter().cycle()) {
            space
                .apply(&member_pod(pod, "wan", node, &["sleep", "86400"], ""))
                .expect("applied");
        }
        for pod in &pods {
            space
                .pod_ready(pod, LIMIT)
                .unwrap_or_else(|error| panic!("round {round}: {pod}: {error:#}"));
            // A member that the key servers reject enrols again after a minute and then also
            // becomes ready, so count the enrolments. Poll because the container runtime writes the
            // log asynchronously.
            let log = Cluster::wait_for("the log of the enrolment", LIMIT, || {
                let log = space.kubectl(&["logs", pod, "-c", "getvpn"])?;
                Ok(log.contains("\"enrolled\"").then_some(log))
            })
            .expect("a log");
            let enrolments = log.matches("\"enrolled\"").count();
            assert_eq!(enrolments, 1, "round {round}: {pod}: {log}");
        }
    }
}
