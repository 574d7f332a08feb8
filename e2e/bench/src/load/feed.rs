//! Load test of the feed for a large group on the running cluster.
//!
//! The API server, the operator and a few members are real. All other pods exist only as API
//! objects on nodes without a kubelet. Simulated agents subscribe to the feed for these pods, which
//! do not register with the key servers.

mod agent;
mod objects;

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::{BufRead, BufReader};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::cluster::{Cluster, NODES, OPERATOR_NAMESPACE, PodNetns, find_pod_pid, member_pod};
use futures::{StreamExt, TryStreamExt, stream};
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};
use runtime::lock;
use testbed::namespace::run_in;

use super::process::ResourceUsage;
use objects::{PARALLEL_REQUESTS, PODS_PER_NAMESPACE, SimulatedCluster};

const TIMEOUT: Duration = Duration::from_secs(600);
/// The time between stopping and restarting a pod, long enough that the operator does not coalesce
/// the two changes.
const POD_DOWNTIME_SECONDS: u32 = 5;
/// The namespace of the real members.
const REAL_MEMBERS_NAMESPACE: &str = "load-members";

/// The scale and duration of a feed load test.
#[derive(Clone, Copy, clap::Args)]
pub struct FeedPlan {
    /// Number of namespaces, each with 50 simulated pods and 5 Services. A simulated node has 100
    /// pods
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=300))]
    namespaces: u32,
    /// Number of real members
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(2..=100))]
    members: u32,
    /// Pod stops and starts per second. Each also updates an EndpointSlice
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=500))]
    rate: u32,
    /// Duration of the pod churn in seconds
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
}

/// Runs the load test and returns its report. The Kubernetes objects are left in place for later
/// runs to reuse.
pub fn run(plan: FeedPlan) -> Result<String> {
    ensure!(
        plan.rate * POD_DOWNTIME_SECONDS <= plan.namespaces * PODS_PER_NAMESPACE,
        "there are too few pods for this rate; lower --rate or raise --namespaces"
    );
    let cluster = Cluster::connect()?;
    let networks = start_members(&cluster, plan.members)?;
    // Observing a member's nftables makes its kernel build a notification for each change. So
    // measure the delay on one half of the members, and the resource usage on the other half.
    let (observed, unobserved) = networks.split_at(networks.len() / 2);
    let members = unobserved.iter().map(find_member_pid).collect::<Result<Vec<_>>>()?;
    let baseline = ResourceUsage::from_pids(&members)?;
    let population = cluster
        .with_client(async |client| SimulatedCluster::create(client, plan.namespaces).await)?;
    let agents = agent::start(&cluster, &population)?;
    let rosters = observed.iter().map(watch_roster).collect::<Result<Vec<_>>>()?;
    let process = |pod| Ok(find_pod_pid(pod, Some("operator"))?.cast_unsigned());
    let pods = cluster.operator_pods()?;
    let operators = pods.iter().map(process).collect::<Result<Vec<_>>>()?;
    let usage = || {
        let each = operators.chunks(1).map(ResourceUsage::from_pids).collect::<Result<Vec<_>>>();
        anyhow::Ok((ResourceUsage::from_pids(&members)?, each?))
    };

    let traffic = measure_traffic(&cluster, &operators, || agents.send_traffic(&population))?;
    let (reviews, before, started) = (token_reviews(&cluster)?, usage()?, Instant::now());
    let changes = cluster.with_client(async |client| {
        let change = async |number: u32| {
            let due = started + Duration::from_secs(number.into()) / plan.rate;
            tokio::time::sleep_until(due.into()).await;
            let per_phase = plan.rate * POD_DOWNTIME_SECONDS;
            let (phase, offset) = (number / per_phase, number % per_phase);
            let (pod, running) = (population.pod(phase / 2 * per_phase + offset), phase % 2 == 1);
            let sent = Instant::now();
            pod.set_running(client, running).await?;
            agents.announce(pod, running)?;
            anyhow::Ok((pod.address, sent))
        };
        // Limit concurrency. Otherwise a short stall opens so many connections that the API server
        // stops responding.
        let all =
            stream::iter(0..plan.rate * plan.seconds.next_multiple_of(2 * POD_DOWNTIME_SECONDS));
        all.map(change).buffer_unordered(PARALLEL_REQUESTS).try_collect::<Vec<_>>().await
    })?;
    let (after, elapsed) = (usage()?, started.elapsed().as_secs_f64());
    let reviews = token_reviews(&cluster)?.saturating_sub(reviews);
    let mut delays =
        Cluster::wait_for("every change to reach every kernel", Duration::from_secs(30), || {
            let all = rosters.iter().flat_map(|roster| {
                changes.iter().map(|(address, sent)| {
                    lock(roster)
                        .get(address)?
                        .iter()
                        .find_map(|at| at.checked_duration_since(*sent))
                })
            });
            Ok(all.collect::<Option<Vec<_>>>())
        })?;
    delays.sort_unstable();

    let cpu = |before: &ResourceUsage, after: &ResourceUsage| {
        (after.cpu_time - before.cpu_time).as_secs_f64() / elapsed
    };
    let (megabytes, count) =
        (|usage: &ResourceUsage| usage.rss_bytes as f64 / 1e6, members.len() as f64);
    let mut report = format!(
        "{} pods, {} agents, {} real members: {} changes in {elapsed:.1} s, {reviews} TokenReviews\n",
        plan.namespaces * PODS_PER_NAMESPACE,
        population.tokens.len(),
        plan.members,
        changes.len()
    );
    for (before, after) in before.1.iter().zip(&after.1) {
        writeln!(
            report,
            "operator: {:.3} cores, {:.0} MB, of which {:.0} MB anonymous; peak {:.0} MB",
            cpu(before, after),
            megabytes(after),
            after.anonymous_bytes as f64 / 1e6,
            after.peak_rss_bytes as f64 / 1e6
        )?;
    }
    let growth = (megabytes(&after.0) - megabytes(&baseline)) / count;
    writeln!(
        report,
        "member: {:.1} ms/s, {growth:.1} MB more than at the start",
        cpu(&before.0, &after.0) * 1e3 / count
    )?;
    let [median, p99] = [50, 99].map(|percent| delays[delays.len() * percent / 100].as_millis());
    writeln!(
        report,
        "from the API request to the kernel: median {median} ms, 99 % within {p99} ms"
    )?;
    Ok(report + &traffic)
}

/// Measures what the members' traffic counts cost all `operators` together, and the report's time.
fn measure_traffic(
    cluster: &Cluster,
    operators: &[u32],
    send: impl Fn() -> Result<()>,
) -> Result<String> {
    let (before, started) = (ResourceUsage::from_pids(operators)?, Instant::now());
    (0..4).try_for_each(|_| send())?;
    let after = ResourceUsage::from_pids(operators)?;
    let cores = (after.cpu_time - before.cpu_time).div_duration_f64(started.elapsed());
    let (plugin, started) = (e2e::program::bin_dir(None)?.join("kubectl-getvpn"), Instant::now());
    let mut command = std::process::Command::new(&plugin);
    command
        .env("KUBECONFIG", cluster.paths.kubeconfig())
        .args(["report", "-o"])
        .arg(plugin.with_file_name("load.html"));
    let output = processes::run(&mut command)?;
    Ok(format!(
        "with traffic counts, all operators: {:+.0} MB, {cores:.3} cores; report: {:.1?}\n{output}",
        (after.rss_bytes as f64 - before.rss_bytes as f64) / 1e6,
        started.elapsed()
    ))
}

fn start_members(cluster: &Cluster, count: u32) -> Result<Vec<PodNetns>> {
    cluster.with_client(async |client| {
        objects::create_protected_namespace(client, REAL_MEMBERS_NAMESPACE).await
    })?;
    let name = |number| format!("member-{number}");
    for (number, node) in (0..count).zip(NODES.iter().cycle()) {
        let pod = member_pod(&name(number), "load", node, &["sleep", "86400"], "");
        // Use a node selector instead of `nodeName`: the scheduler waits until the node has the
        // required label, but the kubelet would not wait.
        let pod = pod.replace("nodeName:", "nodeSelector:\n    kubernetes.io/hostname:");
        if cluster.json(&["-n", REAL_MEMBERS_NAMESPACE, "pod", &name(number)]).is_err() {
            Cluster::wait_for("a member pod", TIMEOUT, || {
                cluster.apply(REAL_MEMBERS_NAMESPACE, &pod).map(Some)
            })?;
        }
    }
    cluster.kubectl(&[
        "-n",
        REAL_MEMBERS_NAMESPACE,
        "wait",
        "--for=condition=Ready",
        "pods",
        "--all",
        "--timeout=600s",
    ])?;
    (0..count)
        .map(|number| PodNetns::attach(cluster, REAL_MEMBERS_NAMESPACE, &name(number)))
        .collect()
}

fn find_member_pid(network: &PodNetns) -> Result<u32> {
    Ok(network.member_pid()?.cast_unsigned())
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
        while let Ok((bytes, _)) = socket.recv_from_full() {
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

/// Counts the operator's TokenReviews in the API server's audit logs.
fn token_reviews(cluster: &Cluster) -> Result<usize> {
    let (operator, mut count) = (format!("{OPERATOR_NAMESPACE}:getvpn-operator"), 0);
    for file in std::fs::read_dir(cluster.paths.machine_dir("control").join("log"))? {
        let file = file?;
        if file.file_name().to_string_lossy().starts_with("audit") {
            let lines =
                BufReader::new(std::fs::File::open(file.path())?).lines().map_while(Result::ok);
            count +=
                lines.filter(|it| it.contains("/tokenreviews") && it.contains(&operator)).count();
        }
    }
    ensure!(count > 0, "the audit log has no TokenReview");
    Ok(count)
}
