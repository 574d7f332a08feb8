//! Runs Prometheus with the chart's alerts on the control plane machine, and records what fires.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use crds::pod::METRICS_PORT;
use e2e_cluster::topology::CONTROL_MACHINE;
use e2e_cluster::{files, netns};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use processes::Daemon;
use serde_json::{Value, json};

use crate::application::{Tier, Workload};
use crate::history::{State, Subject};
use crate::world::{World, addresses, label, phase};
use crate::{requests, windows};

const ADDRESS: ([u8; 4], u16) = ([127, 0, 0, 1], 9090);
/// An alert that waits five minutes fires after 25 seconds.
const SPEEDUP: u32 = 12;

pub(crate) fn watch(world: &World) -> Result<()> {
    let directory = world.cluster.paths.state.join("prometheus");
    fs::create_dir_all(&directory)?;
    let rules = e2e::alerts::scaled_rules(SPEEDUP, SPEEDUP);
    fs::write(directory.join("rules.json"), rules.to_string())?;
    let configuration = json!({
        "global": { "scrape_interval": "5s", "scrape_timeout": "4s", "evaluation_interval": "5s" },
        "rule_files": ["rules.json"],
        "scrape_configs": [{ "job_name": "pods", "file_sd_configs": [{ "files": ["targets.json"] }] }],
    });
    fs::write(directory.join("prometheus.yml"), configuration.to_string())?;
    // Inside the machine, Prometheus ends with the cluster even if this program is killed.
    let mut command = world.control_machine()?.enter();
    command.arg(&world.options.prometheus);
    command.arg("--config.file").arg(directory.join("prometheus.yml"));
    command.arg("--storage.tsdb.path").arg(directory.join("data"));
    command.arg(format!("--web.listen-address={}", SocketAddr::from(ADDRESS)));
    let mut prometheus = Daemon::start(&mut command, &world.output.join("prometheus.log"))?;

    testbed::namespace::enter(&netns::name_for(&world.cluster.paths, CONTROL_MACHINE))?;
    let mut written = Value::Null;
    while world.tick(Duration::from_secs(2)) {
        ensure!(!prometheus.has_exited(), "Prometheus exited: {}", prometheus.log_tail());
        let targets: Value = runtime::lock(&world.pods).iter().filter_map(target).collect();
        if targets != written {
            files::write_atomic(&directory.join("targets.json"), targets.to_string().as_bytes())?;
            written = targets;
        }
        if let Ok(alerts) = firing_alerts() {
            let is_alert = |state: &State| matches!(state, State::Alert(..));
            world.history().replace(is_alert, &alerts, world.now());
        }
    }
    Ok(())
}

/// Returns the scrape target that the chart's monitors would create for a pod.
pub(crate) fn target(pod: &Pod) -> Option<Value> {
    let (job, port) =
        match (label(pod, "getvpn.dev/role"), label(pod, "app.kubernetes.io/component")) {
            _ if matches!(phase(pod), "Succeeded" | "Failed") => return None,
            ("member", _) => ("getvpn-members", METRICS_PORT),
            ("key-server", _) => ("getvpn-key-servers", 9445),
            (_, "operator") => ("getvpn-operator", 8080),
            _ => return None,
        };
    let address = *addresses(pod).first()?;
    let mut labels = json!({ "job": job, "namespace": pod.namespace(), "pod": pod.name_any() });
    if job == "getvpn-key-servers" {
        labels["key_servers"] = json!(label(pod, "getvpn.dev/group"));
    }
    Some(json!({ "targets": [SocketAddr::new(address, port)], "labels": labels }))
}

fn firing_alerts() -> Result<Vec<State>> {
    let response = requests::http(ADDRESS.into(), "GET /api/v1/alerts HTTP/1.0\r\n\r\n")?;
    let response: Value = serde_json::from_str(&response)?;
    let alerts = response["data"]["alerts"].as_array().into_iter().flatten();
    let firing = alerts.filter(|alert| alert["state"] == "firing");
    Ok(firing.filter_map(|alert| parse_alert(&alert["labels"])).collect())
}

/// Returns `None` unless the alert reports an outage.
fn parse_alert(labels: &Value) -> Option<State> {
    let name = labels["alertname"].as_str().filter(|name| windows::reports_outages(name))?;
    let pod = labels["pod"].as_str().unwrap_or_default();
    let namespace = labels["workload_namespace"].as_str().or(labels["namespace"].as_str());
    let subject = match namespace.and_then(Tier::from_protected_namespace) {
        Some(tier) => {
            let workload =
                Workload::ALL.into_iter().find(|workload| pod.starts_with(&workload.name()));
            workload.map_or(Subject::Namespace(tier), Subject::Pod)
        }
        None if name == "GetVpnNodeAgentMissing" => Subject::Agents,
        None if name.starts_with("GetVpnOperator") => Subject::Operator,
        None => Subject::KeyServers,
    };
    Some(State::Alert(name.to_owned(), subject))
}
