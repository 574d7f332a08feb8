//! The real member pods of the load test, which show what the simulated ones cost a member.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, NODES, PodNetns, member_pod};
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};
use runtime::lock;
use testbed::namespace::run_in;

use super::objects::{self, PLAIN_NAMESPACE};
use super::{SETTLE_TIME, TIMEOUT};
use crate::load::pods::{PodKind, read_busy_milliseconds};
use crate::load::process::{ResourceUsage, read_kernel_bytes, read_parent};

pub(super) const NAMESPACE: &str = "load-members";
/// Number of pods in each round of [`RealPods::compare_starts`].
const STARTS: u32 = 20;
/// More would delay the control plane's other work, which is subtracted as idle time.
const PARALLEL_STARTS: usize = 4;

pub(super) struct RealPods<'a> {
    cluster: &'a Cluster,
    /// The members on the first node.
    pub(super) pids: Vec<u32>,
    /// Of one more member, on the other node. It is not measured, because observing costs it time.
    roster: RosterEvents,
}

/// Memory that the kernel cannot reclaim, in bytes.
pub(super) struct NodeMemory {
    pub(super) agent: f64,
    pub(super) member: f64,
    /// The kernel memory of the agent's cgroup, divided by its members.
    pub(super) kernel: f64,
}

impl<'a> RealPods<'a> {
    pub(super) fn start(cluster: &'a Cluster, count: u32) -> Result<Self> {
        cluster.with_client(async |client| {
            objects::create_namespace(client, NAMESPACE, true).await?;
            objects::create_namespace(client, PLAIN_NAMESPACE, false).await
        })?;
        let names: Vec<_> = (0..count).map(|number| format!("member-{number}")).collect();
        start_pods(cluster, PodKind::Node, NODES[0], &names)?;
        start_pods(cluster, PodKind::Node, NODES[1], &["observed".to_owned()])?;
        let find_pid = |name: &String| {
            Ok(PodNetns::attach(cluster, NAMESPACE, name)?.member_pid()?.cast_unsigned())
        };
        let pids = names.iter().map(find_pid).collect::<Result<_>>()?;
        let roster = watch_roster(&PodNetns::attach(cluster, NAMESPACE, "observed")?)?;
        std::thread::sleep(SETTLE_TIME);
        Ok(Self { cluster, pids, roster })
    }

    pub(super) fn read_memory(&self) -> Result<NodeMemory> {
        let agent = read_parent(self.pids[0])?;
        let count = self.pids.len() as f64;
        Ok(NodeMemory {
            agent: ResourceUsage::from_pids(&[agent])?.anonymous_bytes as f64,
            member: ResourceUsage::from_pids(&self.pids)?.anonymous_bytes as f64 / count,
            kernel: read_kernel_bytes(agent)? as f64 / count,
        })
    }

    /// Returns the first time after `since` at which `address` changed in a member's kernel.
    pub(super) async fn wait_for_roster_change(
        &self,
        address: Ipv4Addr,
        since: Instant,
    ) -> Result<Instant> {
        loop {
            let times = lock(&self.roster).get(&address).cloned().unwrap_or_default();
            if let Some(time) = times.into_iter().find(|time| *time >= since) {
                return Ok(time);
            }
            ensure!(since.elapsed() < TIMEOUT, "{address} has not reached a member's kernel");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Starts pods with an empty init container and pods with a member, in alternating rounds.
    /// Compares the CPU time of the whole machine, without the simulation's and the idle time.
    pub(super) fn compare_starts(&self) -> Result<String> {
        let read = || {
            let own = ResourceUsage::from_pids(&[std::process::id()])?.cpu_time;
            anyhow::Ok(read_busy_milliseconds()? - own.as_secs_f64() * 1e3)
        };
        let before = read()?;
        std::thread::sleep(SETTLE_TIME);
        let idle = (read()? - before) / SETTLE_TIME.as_secs_f64();
        let mut totals = [0.0; 2];
        let names = name_starting_pods();
        for round in 0..4 {
            let kind = [PodKind::Init, PodKind::Node][round % 2];
            let before = read()?;
            let started = Instant::now();
            for names in names.chunks(PARALLEL_STARTS) {
                start_pods(self.cluster, kind, NODES[1], names)?;
            }
            totals[round % 2] += read()? - before - idle * started.elapsed().as_secs_f64();
            delete_pods(self.cluster, kind, &names)?;
        }
        let [init, member] = totals.map(|total| total / f64::from(2 * STARTS));
        Ok(format!(
            "a pod's start, CPU ms: {member:.0}, or {:.2} times the {init:.0} with an empty init container",
            member / init
        ))
    }

    /// Starts member pods all at once on one node, as a rollout does.
    pub(super) fn start_together(&self) -> Result<String> {
        let names = name_starting_pods();
        let started = Instant::now();
        start_pods(self.cluster, PodKind::Node, NODES[1], &names)?;
        let elapsed = started.elapsed();
        delete_pods(self.cluster, PodKind::Node, &names)?;
        Ok(format!("{STARTS} starts at once: ready after {elapsed:.0?}"))
    }
}

fn name_starting_pods() -> Vec<String> {
    (0..STARTS).map(|number| format!("start-{number}")).collect()
}

fn delete_pods(cluster: &Cluster, kind: PodKind, names: &[String]) -> Result<()> {
    let mut delete = vec!["-n", namespace_for(kind), "delete", "pods"];
    delete.extend(names.iter().map(String::as_str));
    cluster.kubectl(&delete)?;
    std::thread::sleep(SETTLE_TIME);
    Ok(())
}

fn namespace_for(kind: PodKind) -> &'static str {
    if matches!(kind, PodKind::Node) { NAMESPACE } else { PLAIN_NAMESPACE }
}

/// Creates pods on `node`, and waits until they are ready.
fn start_pods(cluster: &Cluster, kind: PodKind, node: &str, names: &[String]) -> Result<()> {
    let namespace = namespace_for(kind);
    for name in names {
        let pod = member_pod(name, "load", node, &["sleep", "86400"], "");
        // Use a node selector instead of `nodeName`: the scheduler waits until the node has the
        // required label, but the kubelet would not wait.
        let mut pod = pod.replace("nodeName:", "nodeSelector:\n    kubernetes.io/hostname:");
        if let Some(container) = kind.init_container() {
            writeln!(pod, "  initContainers: [{container}]")?;
        }
        Cluster::wait_for("a pod", TIMEOUT, || cluster.apply(namespace, &pod).map(Some))?;
    }
    let mut wait = vec!["-n", namespace, "wait", "--for=condition=Ready", "--timeout=600s", "pods"];
    wait.extend(names.iter().map(String::as_str));
    cluster.kubectl(&wait).map(drop).context("the real pods are not ready")
}

/// The times at which each address was added to or removed from a member's roster.
type RosterEvents = Arc<Mutex<HashMap<Ipv4Addr, Vec<Instant>>>>;

/// Records nftables notifications of roster changes, on a thread that runs until the process exits.
fn watch_roster(network: &PodNetns) -> Result<RosterEvents> {
    const NFNLGRP_NFTABLES: u32 = 7;
    let mut socket = run_in(&network.name, || Ok(Socket::new(NETLINK_NETFILTER)))??;
    socket.bind_auto()?;
    socket.add_membership(NFNLGRP_NFTABLES)?;
    let events = RosterEvents::default();
    let shared = events.clone();
    std::thread::spawn(move || {
        loop {
            // The socket overflows while the cluster grows.
            let Ok((bytes, _)) = socket.recv_from_full() else { continue };
            for attribute in bytes.windows(8).step_by(4) {
                // Match a 4-byte NFTA_DATA_VALUE, which is a roster address. The Service maps have
                // longer keys and values.
                if let [8, 0, 1, 0, a, b, c, d] = *attribute {
                    lock(&shared).entry([a, b, c, d].into()).or_default().push(Instant::now());
                }
            }
        }
    });
    Ok(events)
}
