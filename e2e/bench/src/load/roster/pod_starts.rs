//! Starts pods that exchange UDP with a running member from their first instruction.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, NODES, OPERATOR_NAMESPACE, find_node};
use ipnet::IpNet;
use serde_json::Value;
use tempfile::TempPath;

use super::application::{
    Application, MEMBERS_PORT, PUBLIC_PORT, PodKind, TIMEOUT, TestPod, ensure_encrypted,
};
use crate::load::stats::median;

const OUTAGE: Duration = Duration::from_secs(90);
const OPERATOR: &str = "deployment/getvpn-operator";
/// The chart's default for `ports.enrolment`.
const ENROLMENT_PORT: u16 = 10_251;

/// A series of pod starts, and its results.
struct Starts<'a> {
    application: &'a Application<'a>,
    kind: PodKind,
    /// The running member that each new pod exchanges packets with.
    peer: &'a TestPod<'a>,
    seconds: Vec<f64>,
    lost: u64,
}

impl<'a> Starts<'a> {
    fn new(application: &'a Application<'a>, kind: PodKind, peer: &'a TestPod<'a>) -> Self {
        Self { application, kind, peer, seconds: Vec::new(), lost: 0 }
    }

    /// Starts a pod that sends to the peer at once. The peer sends to it as soon as it is ready.
    fn start_pod(&mut self, node: &str) -> Result<TestPod<'a>> {
        let (namespace, port) = match self.kind {
            PodKind::Outsider => (&self.application.outside, PUBLIC_PORT),
            _ => (&self.application.web, MEMBERS_PORT),
        };
        let script = format!("probe udp-stream {}:{port} 200 0.1", self.peer.ip);
        let pod = TestPod::start(namespace, self.kind, node, &script)?;
        self.seconds.push(pod.start_time.as_secs_f64());
        self.lost += self.peer.count_lost_packets(&pod, port)?;
        self.lost += Cluster::wait_for("the pod's result", TIMEOUT, || {
            Ok(serde_json::from_str::<Value>(&pod.logs()?)?["lost"].as_u64())
        })?;
        Ok(pod)
    }

    /// Starts and deletes a pod after a varying delay.
    ///
    /// The kubelet checks containers once a second. Without the delay, every start would begin at
    /// the same point of that second, and the start times would be rounded.
    fn time_start(&mut self, node: &str) -> Result<()> {
        let delay = self.seconds.len() as f64 * 0.382;
        std::thread::sleep(Duration::from_secs_f64(delay.fract()));
        self.start_pod(node).map(drop)
    }
}

impl fmt::Display for Starts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.seconds.len();
        let lost = self.lost;
        let median = median(&self.seconds).unwrap_or(f64::NAN);
        let longest = self.seconds.iter().copied().fold(0.0, f64::max);
        write!(
            f,
            "{count} starts, median {median:.2} s, longest {longest:.2} s, {lost} packets lost"
        )
    }
}

fn start_peer<'a>(application: &'a Application<'a>, kind: PodKind) -> Result<TestPod<'a>> {
    let script = format!("probe udp-serve {MEMBERS_PORT} & probe udp-serve {PUBLIC_PORT}");
    TestPod::start(&application.web, kind, NODES[1], &script)
}

/// Starts `count` members, and after every third one a member of the group with a CIDR rule.
pub(super) fn compare_rules(application: &Application<'_>, count: u32) -> Result<()> {
    let peer = start_peer(application, PodKind::Node)?;
    let cidr_peer = start_peer(application, PodKind::Cidr)?;
    let mut members = Starts::new(application, PodKind::Node, &peer);
    let mut cidr = Starts::new(application, PodKind::Cidr, &cidr_peer);
    let capture = application.start_capture()?;
    for (number, node) in (0..count).zip(NODES.iter().cycle()) {
        members.time_start(node)?;
        if number % 3 == 0 {
            cidr.time_start(node)?;
        }
    }
    println!("  {members}\n  with a CIDR rule: {cidr}");
    ensure_encrypted(capture)?;
    ensure!(members.lost + cidr.lost == 0, "packets were lost");
    Ok(())
}

/// Starts `count` pods, members and outsiders in turn, on a node that has only one free address.
pub(super) fn reuse_address(application: &Application<'_>, count: u32) -> Result<()> {
    let peer = start_peer(application, PodKind::Node)?;
    let mut members = Starts::new(application, PodKind::Node, &peer);
    let mut outsiders = Starts::new(application, PodKind::Outsider, &peer);
    let capture = application.start_capture()?;
    let pool = AddressPool::open(application.cluster, NODES[0])?;
    let mut reserved = Vec::new();
    let mut addresses = BTreeSet::new();
    for _ in 0..count.div_ceil(2) {
        for starts in [&mut members, &mut outsiders] {
            let pod = starts.start_pod(NODES[0])?;
            // Repeat this for each pod, because pods of earlier scenarios may still free addresses.
            reserved.extend(pool.reserve_free_addresses());
            let address = pod.ip;
            addresses.insert(address);
            drop(pod);
            pool.wait_until_free(address)?;
        }
    }
    println!("  members: {members}\n  outsiders: {outsiders}\n  addresses: {addresses:?}");
    ensure_encrypted(capture)?;
    ensure!(members.lost == 0, "members lost packets");
    Ok(())
}

/// The state of a node's `host-local` IPAM plugin, which keeps a file for each address in use.
struct AddressPool {
    directory: PathBuf,
    network: IpNet,
}

impl AddressPool {
    fn open(cluster: &Cluster, node: &str) -> Result<Self> {
        let pid = cluster.find_process("init", node)?.pid;
        Ok(Self {
            directory: format!("/proc/{pid}/root/var/lib/cni/networks/pods").into(),
            network: find_node(node)?.primary().pod_cidr.parse()?,
        })
    }

    /// Reserves all free addresses until the returned paths are dropped.
    fn reserve_free_addresses(&self) -> impl Iterator<Item = TempPath> {
        self.network.hosts().filter_map(|address| {
            let name = address.to_string();
            let mut file = tempfile::Builder::new();
            let file = file.prefix(&name).rand_bytes(0).tempfile_in(&self.directory);
            Some(file.ok()?.into_temp_path())
        })
    }

    fn wait_until_free(&self, address: IpAddr) -> Result<()> {
        let file = self.directory.join(address.to_string());
        let interval = Duration::from_millis(20);
        e2e::wait::wait_for("a free address", TIMEOUT, interval, || {
            Ok((!file.exists()).then_some(()))
        })
    }
}

pub(super) fn interrupt_operator(application: &Application<'_>) -> Result<()> {
    let peer = start_peer(application, PodKind::Node)?;
    let receiver = TestPod::start(&application.api, PodKind::Node, NODES[0], "true")?;
    let capture = application.start_capture()?;
    let traffic = peer.send_to(&receiver, MEMBERS_PORT)?;
    let start_members = || -> Result<_> {
        let mut starts = Starts::new(application, PodKind::Node, &peer);
        (0..10).try_for_each(|_| starts.time_start(NODES[0]))?;
        Ok(starts)
    };

    let mut outsiders = Starts::new(application, PodKind::Outsider, &peer);
    without_operator(application.cluster, || {
        let started = Instant::now();
        let mut nodes = NODES.iter().cycle().take_while(|_| started.elapsed() < OUTAGE);
        nodes.try_for_each(|node| outsiders.time_start(node))
    })?;
    println!("  outsiders without the operator: {outsiders}");
    let connected = start_members()?;
    println!("  members after the operator's return: {connected}");
    let partitioned = with_operator_blocked(application.cluster, NODES[1], start_members)?;
    println!("  members while the peer's node cannot reach the operator: {partitioned}");
    let running = traffic.stop()?;
    println!("  running members: {} of {} packets lost", running.lost(), running.sent);
    ensure_encrypted(capture)?;
    let lost = running.lost() + outsiders.lost + connected.lost + partitioned.lost;
    ensure!(lost == 0, "packets were lost");
    Ok(())
}

/// Runs `action` while the operator is scaled to zero.
fn without_operator(cluster: &Cluster, action: impl FnOnce() -> Result<()>) -> Result<()> {
    let scale = |replicas: usize| {
        let replicas = format!("--replicas={replicas}");
        cluster.kubectl(&["-n", OPERATOR_NAMESPACE, "scale", OPERATOR, &replicas])
    };
    let replicas = cluster.operator_pods()?.len();
    scale(0)?;
    let result = Cluster::wait_for("the operator to stop", TIMEOUT, || {
        Ok(cluster.operator_pods()?.is_empty().then_some(()))
    })
    .and_then(|()| action());
    scale(replicas)?;
    cluster.wait_for_rollout(OPERATOR_NAMESPACE, OPERATOR, TIMEOUT)?;
    result
}

/// Runs `action` while `node` and its pods cannot exchange packets with the enrolment endpoint.
fn with_operator_blocked<T>(
    cluster: &Cluster,
    node: &str,
    action: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let nft = |script: &str| processes::run(cluster.command_on_machine(node, "nft").arg(script));
    let network = find_node(node)?.primary().clone();
    let local = format!("{{ {}, {} }}", network.address, network.pod_cidr);
    nft(&format!(
        "table ip partition {{
            chain requests {{ type filter hook postrouting priority 0; ip saddr {local} tcp dport {ENROLMENT_PORT} drop; }}
            chain responses {{ type filter hook prerouting priority raw; ip daddr {local} tcp sport {ENROLMENT_PORT} counter drop; }}
        }}"
    ))?;
    let result = action();
    let rules = nft("list table ip partition");
    nft("delete table ip partition").context("the node is still blocked")?;
    ensure!(!rules?.contains("packets 0 "), "no packet was blocked");
    result
}
