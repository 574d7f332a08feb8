//! Translates Service addresses when a pod's socket connects, as Cilium's socket load balancer and
//! Calico's eBPF data plane do. Packets then carry the endpoint's address from the start.
//!
//! kube-proxy still handles unconnected UDP, and Services with session affinity or a local traffic
//! policy.

mod bpf;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::SocketAddrV4;
use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::libc::{IPPROTO_TCP, IPPROTO_UDP};
use serde_json::Value;

use crate::host::cgroup_v2_dir;
use crate::kubectl::kubectl;
use crate::paths::ClusterPaths;
use bpf::Translation;

pub(crate) const PROCESS_NAME: &str = "socket-lb";
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Checks that the host has cgroup v2 and can load the BPF program.
pub(crate) fn check_support(paths: &ClusterPaths) -> Result<()> {
    cgroup_v2_dir(paths)?;
    bpf::load(&[]).map(drop)
}

/// Replaces the BPF program whenever Services or their endpoints change. Returns only on an error.
pub fn serve(paths: &ClusterPaths) -> Result<()> {
    loop {
        watch_services(paths)?;
        eprintln!("the API server closed a watch; reconnecting");
        std::thread::sleep(RECONNECT_DELAY);
    }
}

/// Updates the BPF program until the API server closes one of the watches.
fn watch_services(paths: &ClusterPaths) -> Result<()> {
    let ((sender, events), mut watches) = (mpsc::channel(), Vec::new());
    for resource in ["api/v1/services", "apis/discovery.k8s.io/v1/endpointslices"] {
        let url = format!("/{resource}?watch=true&timeoutSeconds=31536000");
        let mut watch =
            kubectl(paths)?.args(["get", "--raw", &url]).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(watch.stdout.take().context("kubectl has no stdout")?).lines();
        watches.push(watch);
        let sender = sender.clone();
        std::thread::spawn(move || {
            lines
                .map_while(Result::ok)
                .map(Some)
                .chain([None])
                .try_for_each(|line| sender.send(line))
        });
    }
    let cgroup = cgroup_v2_dir(paths)?;
    let mut objects = BTreeMap::new();
    while let Some(line) = events.recv()? {
        let mut event: Value = serde_json::from_str(&line)?;
        let uid = event["object"]["metadata"]["uid"].to_string();
        if event["type"] == "DELETED" {
            objects.remove(&uid);
        } else {
            objects.insert(uid, event["object"].take());
        }
        bpf::attach(&bpf::load(&build_translations(&objects))?, &cgroup)?;
    }
    // Leave all Services to kube-proxy, because the translations would become stale.
    bpf::attach(&bpf::load(&[])?, &cgroup)?;
    for mut watch in watches {
        watch.kill()?;
        watch.wait()?;
    }
    Ok(())
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn socket_address(address: &Value, port: &Value) -> Option<SocketAddrV4> {
    format!("{}:{}", address.as_str()?, port["port"]).parse().ok()
}

/// Builds a translation for each Service port. `objects` has Services and EndpointSlices.
fn build_translations(objects: &BTreeMap<String, Value>) -> Vec<Translation> {
    let mut translations = Vec::new();
    for service in objects.values() {
        let metadata = &service["metadata"];
        let spec = &service["spec"];
        if spec["sessionAffinity"] != "None" || spec["internalTrafficPolicy"] == "Local" {
            continue;
        }
        let is_own = |slice: &&Value| {
            slice["metadata"]["namespace"] == metadata["namespace"]
                && slice["metadata"]["labels"]["kubernetes.io/service-name"] == metadata["name"]
        };
        for port in items(&spec["ports"]) {
            let protocol = match port["protocol"].as_str() {
                Some("TCP") => IPPROTO_TCP,
                Some("UDP") => IPPROTO_UDP,
                _ => continue,
            };
            let endpoints = objects
                .values()
                .filter(is_own)
                .flat_map(|slice| ready_endpoints(slice, port))
                .collect();
            translations.extend(
                socket_address(&spec["clusterIP"], port).map(|service| Translation {
                    protocol,
                    service,
                    endpoints,
                }),
            );
        }
    }
    translations
}

fn ready_endpoints<'a>(
    slice: &'a Value,
    service_port: &Value,
) -> impl Iterator<Item = SocketAddrV4> + use<'a> {
    let name = service_port["name"].as_str().unwrap_or_default();
    let port = items(&slice["ports"]).find(|port| port["name"] == name);
    items(&slice["endpoints"])
        .filter(|endpoint| endpoint["conditions"]["ready"] != false)
        .filter_map(move |endpoint| socket_address(&endpoint["addresses"][0], port?))
}
