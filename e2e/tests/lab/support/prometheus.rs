//! Runs a real Prometheus with the chart's alerts in the lab's core network namespace.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use e2e::rig::Rig;
use serde_json::{Value, json};
use tempfile::TempDir;
use testbed::state::{Node, NodeRole};

use super::forward::PortForward;

/// The address on which Prometheus listens in the lab's core network namespace.
const LISTEN_ADDRESS: &str = "127.0.0.1:9090";
/// Maximum time to wait for a query result or an alert.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Divisor for the `for` durations of the chart's alerts. It turns minutes into seconds.
const FOR_DURATION_DIVISOR: u32 = 60;
/// Divisor for the range selectors in alert expressions. Ranges must stay longer than the
/// five-second interval at which a member polls its kernel counters.
const RANGE_DIVISOR: u32 = 20;
/// A set of firing alerts, each formatted as `<alert name> of <label value>`.
pub(crate) type FiringAlerts = BTreeSet<String>;

/// A Prometheus process that scrapes all key servers and members of a lab and evaluates the chart's
/// alerts.
pub(crate) struct Prometheus {
    process: Child,
    directory: TempDir,
    /// One proxy per node, because the metrics endpoints listen only on loopback.
    forwards: Vec<PortForward>,
}

impl Prometheus {
    /// Starts Prometheus, and waits until it has scraped every target.
    pub(crate) fn start(rig: &Rig) -> Self {
        let core = rig.lab.name.core_router_netns_name();
        let directory = tempfile::tempdir().expect("a directory");
        let rules = directory.path().join("rules.json");
        fs::write(
            &rules,
            e2e::alerts::scaled_rules(FOR_DURATION_DIVISOR, RANGE_DIVISOR).to_string(),
        )
        .expect("written");
        let mut forwards = Vec::new();
        for (job, role, port) in scrape_jobs() {
            let nodes = rig.lab.nodes.iter().filter(|node| node.role == role);
            let targets = nodes.map(|node| {
                let forward = PortForward::open(&core, &node.namespace, port);
                let target = scrape_target(node, &forward);
                forwards.push(forward);
                target
            });
            let targets: Vec<Value> = targets.collect();
            write_targets(directory.path(), job, &targets);
        }
        let configuration = json!({
            "global": {
                "scrape_interval": "500ms", "scrape_timeout": "500ms", "evaluation_interval": "500ms",
            },
            "rule_files": [rules],
            "scrape_configs": scrape_jobs().map(|(job, ..)| json!({
                "job_name": job,
                "file_sd_configs": [{ "files": [directory.path().join(format!("{job}.json"))] }],
            })),
        });
        let file = directory.path().join("prometheus.yaml");
        fs::write(&file, configuration.to_string()).expect("written");
        let log = fs::File::create(directory.path().join("log")).expect("created");
        let process = Command::new("ip")
            .args(["netns", "exec", &core, "prometheus"])
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", directory.path().join("data").display()))
            .arg(format!("--web.listen-address={LISTEN_ADDRESS}"))
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("Prometheus starts");
        let this = Self { process, directory, forwards };
        this.wait_for_result(rig, &format!("sum(up) == {}", this.forwards.len()));
        this
    }

    /// Removes all targets of `job` from service discovery.
    pub(crate) fn remove_targets(&self, job: &str) {
        write_targets(self.directory.path(), job, &[]);
    }

    /// Waits until a PromQL expression returns a non-empty result.
    pub(crate) fn wait_for_result(&self, rig: &Rig, expression: &str) {
        let found = Rig::wait_for(expression, TIMEOUT, || {
            Ok(Some(query(rig, expression)?).filter(|found| !found.is_empty()))
        });
        if let Err(error) = found {
            let log = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
            panic!("{error:#}\nPrometheus: {log}");
        }
    }

    /// Waits until exactly the `expected` alerts are firing.
    pub(crate) fn wait_for_alerts(&self, rig: &Rig, expected: &[&str]) {
        let expected: FiringAlerts = expected.iter().map(|alert| (*alert).to_owned()).collect();
        let mut last = FiringAlerts::new();
        let description = format!("{expected:?}, and nothing else");
        let found = Rig::wait_for(&description, TIMEOUT, || {
            last = firing_alerts(rig)?;
            // The lab's volumes are on this machine's disk, which may really be nearly full.
            let full =
                "getvpn_keyserver_volume_free_octets / getvpn_keyserver_volume_size_octets < 0.1";
            if !query(rig, full)?.is_empty() {
                last.retain(|alert| !alert.starts_with("GetVpnVolumeNearlyFull"));
            }
            Ok((last == expected).then_some(()))
        });
        found.unwrap_or_else(|error| panic!("{error:#}: firing alerts are {last:?}"));
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        // Ignore errors, because Prometheus may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the scrape jobs that the alerts refer to, each with its node role and metrics port.
fn scrape_jobs() -> [(&'static str, NodeRole, u16); 2] {
    [("getvpn-key-servers", NodeRole::KeyServer, 9445), ("getvpn-members", NodeRole::Member, 9446)]
}

fn scrape_target(node: &Node, forward: &PortForward) -> Value {
    let mut labels = json!({ "instance": node.name });
    if node.role == NodeRole::KeyServer {
        labels["key_servers"] = json!("main");
    }
    json!({ "targets": [forward.address()], "labels": labels })
}

/// Writes a job's service discovery file. Prometheus reloads the file when it is replaced by a
/// rename.
fn write_targets(directory: &Path, job: &str, targets: &[Value]) {
    let next = directory.join(format!("{job}.next"));
    fs::write(&next, json!(targets).to_string()).expect("written");
    fs::rename(next, directory.join(format!("{job}.json"))).expect("the targets file is replaced");
}

fn query(rig: &Rig, expression: &str) -> anyhow::Result<Vec<Value>> {
    let server = format!("http://{LISTEN_ADDRESS}");
    let command = ["promtool", "query", "instant", "-o", "json", &server, expression];
    Ok(serde_json::from_str(&rig.run("core", &command)?)?)
}

fn firing_alerts(rig: &Rig) -> anyhow::Result<FiringAlerts> {
    let alerts = query(rig, "ALERTS{alertstate=\"firing\"}")?;
    let described = alerts.iter().map(|alert| {
        let labels = &alert["metric"];
        let subject = ["instance", "key_servers", "group"];
        let subject = subject.iter().find_map(|label| labels[label].as_str());
        let name = labels["alertname"].as_str().unwrap_or_default();
        format!("{name} of {}", subject.unwrap_or("all"))
    });
    Ok(described.collect())
}
