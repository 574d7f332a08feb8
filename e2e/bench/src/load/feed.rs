//! Measures what a large group costs the operator and each member, on the running cluster.
//!
//! The API server, the operator, the key servers and a few members are real. All other pods exist
//! only as API objects, on nodes without a kubelet. Simulated agents follow the feed for them, and
//! each of them enrols and registers with the key servers.

mod agent;
mod objects;
mod real_pods;
mod registration;

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::{Cluster, OPERATOR_NAMESPACE, find_pod_pid};
use futures::{StreamExt, TryStreamExt, stream};
use kube::Client;

use super::process::ResourceUsage;
use super::stats::{Latencies, format_millis};
use agent::Agents;
use objects::{PARALLEL_REQUESTS, SimulatedCluster};
use real_pods::RealPods;

const TIMEOUT: Duration = Duration::from_secs(600);
/// Time for the work that follows a change, such as status updates.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const IDLE_TIME: Duration = Duration::from_secs(20);
const NEW_SERVICES: u32 = 20;
const REPLACED_OUTSIDERS: u32 = 5;
const MIB: f64 = (1 << 20) as f64;

/// The scale and duration of a feed load test.
#[derive(Clone, clap::Args)]
pub struct FeedPlan {
    /// Sizes to measure, as rising numbers of namespaces. Each has 50 simulated pods and 17 Services.
    /// A simulated node has 100 pods
    #[arg(long, default_value = "6,60", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(2..=320))]
    namespaces: Vec<u32>,
    /// Number of real members, which share a node
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(2..=80))]
    members: u32,
    /// Pods that are replaced per second. Each also updates an EndpointSlice
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=500))]
    rate: u32,
    /// Duration of each kind of pod churn in seconds
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=600))]
    seconds: u32,
}

struct Load<'a> {
    cluster: &'a Cluster,
    plan: FeedPlan,
    population: SimulatedCluster,
    agents: Agents,
    real: RealPods<'a>,
    /// The CPU time that an idle second takes.
    idle: CpuTimes,
}

/// CPU times in milliseconds.
#[derive(Clone, Copy, Default)]
struct CpuTimes {
    operators: f64,
    key_servers: f64,
    member: f64,
}

/// Runs the load test on a new cluster, and prints each figure when it has been measured.
pub fn run(plan: FeedPlan) -> Result<()> {
    ensure!(plan.namespaces.is_sorted(), "list --namespaces in rising order");
    let cluster = Cluster::connect()?;
    let real = RealPods::start(&cluster, plan.members)?;
    let mut load = Load {
        agents: Agents::start(&cluster)?,
        cluster: &cluster,
        plan: plan.clone(),
        population: SimulatedCluster::default(),
        real,
        idle: CpuTimes::default(),
    };
    println!("{} real members alone", plan.members);
    load.print_memory("memory")?;
    for namespaces in plan.namespaces {
        load.grow(namespaces)?;
        load.measure()?;
    }
    Ok(())
}

impl Load<'_> {
    fn grow(&mut self, namespaces: u32) -> Result<()> {
        let Self { cluster, population, agents, .. } = self;
        let started = Instant::now();
        let known = population.namespaces().count() as u32;
        // Each new namespace sends every member a rekey, so all of them come before their pods.
        cluster.with_client(async |client| {
            objects::create_namespaces(client, known..namespaces).await
        })?;
        println!("{namespaces} namespaces after {:.0?}", started.elapsed());
        for known in (known..namespaces).step_by(PARALLEL_REQUESTS) {
            let first = population.pods.len();
            let next = namespaces.min(known + PARALLEL_REQUESTS as u32);
            cluster.with_client(async |client| population.grow(client, next).await)?;
            agents.add_nodes(&population.tokens)?;
            cluster.with_client(async |_| {
                let pods = stream::iter(&population.pods[first..]);
                let starts = pods.map(|pod| agents.start_member(pod));
                starts.buffer_unordered(PARALLEL_REQUESTS).try_collect::<()>().await
            })?;
        }
        println!(
            "{} simulated pods on {} nodes, registered after {:.0?}",
            population.pods.len(),
            population.tokens.len(),
            started.elapsed()
        );
        // The status of each GroupMember follows within a minute.
        std::thread::sleep(6 * SETTLE_TIME);
        Ok(())
    }

    fn measure(&mut self) -> Result<()> {
        self.idle = CpuTimes::default();
        let idle = self.measure_cpu("an idle second", IDLE_TIME.as_secs_f64(), |_| {
            std::thread::sleep(IDLE_TIME);
            Ok(())
        })?;
        self.idle = idle;
        self.print_memory("memory")?;
        self.churn("a replaced pod", false)?;
        self.measure_cpu("a new Service", NEW_SERVICES.into(), |load| {
            let population = &mut load.population;
            for _ in 0..NEW_SERVICES {
                load.cluster.with_client(async |client| population.add_service(client).await)?;
                std::thread::sleep(Duration::from_secs(1) / load.plan.rate);
            }
            Ok(())
        })?;
        self.churn("a replaced pod with a used address", true)?;

        self.change_leader()?;
        self.print_memory("memory after that")?;

        self.set_policies(true)?;
        self.churn("a replaced pod under policies", false)?;
        self.print_memory("memory under policies")?;
        self.set_policies(false)?;
        self.replace_outsiders()?;

        self.measure_cpu("a second with traffic counts", 60.0, |load| {
            (0..2).for_each(|_| load.agents.send_traffic(&load.population));
            Ok(())
        })?;
        self.print_memory("memory with traffic counts")?;
        self.write_report()?;
        println!("  {}", self.real.compare_starts()?);
        println!("  {}", self.real.start_together()?);
        Ok(())
    }

    /// Replaces pods, and prints the cost of each and the time until the kernels know the new one.
    fn churn(&mut self, name: &str, reuses_addresses: bool) -> Result<()> {
        let FeedPlan { rate, seconds, .. } = self.plan;
        let mut delays = Vec::new();
        self.measure_cpu(name, (rate * seconds).into(), |load| {
            let started = Instant::now();
            for number in 0..rate * seconds {
                let due = started + Duration::from_secs(number.into()) / rate;
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
                delays.push(load.replace_pod(reuses_addresses)?);
            }
            Ok(())
        })?;
        let delays = Latencies::new(delays);
        let [median, most] = [delays.percentile(500), delays.max_latency()].map(format_millis);
        println!("    from the pod's status to a member's kernel: median {median}, at most {most}");
        Ok(())
    }

    /// One step of a rolling update. Returns the time until a real member's kernel has the new pod.
    fn replace_pod(&mut self, reuses_address: bool) -> Result<Duration> {
        let Self { cluster, population, agents, real, .. } = self;
        cluster.with_client(async |client| {
            let (old, new) = population.create_successor(client, reuses_address).await?;
            let started = Instant::now();
            new.set_running(client).await?;
            agents.start_member(&new).await?;
            let arrived = real.wait_for_roster_change(new.address, started).await?;
            population.replace(client, &old, new).await?;
            agents.stop_member(&old);
            Ok(arrived - started)
        })
    }

    /// Has every namespace accept connections only from the pods of all namespaces, or undoes that.
    fn set_policies(&self, are_present: bool) -> Result<()> {
        self.change_namespaces(async |client, name| {
            objects::set_policy(client, name, are_present).await
        })
    }

    /// Replaces an ingress controller that every namespace exempts with `bypassPods`.
    fn replace_outsiders(&mut self) -> Result<()> {
        let replace = |load: &mut Self| {
            let population = &mut load.population;
            load.cluster.with_client(async |client| population.replace_outsider(client).await)
        };
        replace(self)?;
        self.change_namespaces(async |client, name| objects::set_bypass(client, name, true).await)?;
        let name = "a replaced outsider that bypassPods selects";
        self.measure_cpu(name, REPLACED_OUTSIDERS.into(), |load| {
            for _ in 0..REPLACED_OUTSIDERS {
                replace(load)?;
                std::thread::sleep(SETTLE_TIME);
            }
            Ok(())
        })?;
        self.change_namespaces(async |client, name| objects::set_bypass(client, name, false).await)
    }

    /// Applies `change` to each protected namespace, and lets it take effect.
    fn change_namespaces(&self, change: impl AsyncFn(&Client, &str) -> Result<()>) -> Result<()> {
        let namespaces = self.population.namespaces().chain([real_pods::NAMESPACE.to_owned()]);
        self.cluster.with_client(async |client| {
            let change = async |name: String| change(client, &name).await;
            stream::iter(namespaces)
                .map(change)
                .buffered(PARALLEL_REQUESTS)
                .try_collect::<()>()
                .await
        })?;
        std::thread::sleep(3 * SETTLE_TIME);
        Ok(())
    }

    fn change_leader(&mut self) -> Result<()> {
        let field = "-o=jsonpath={.spec.holderIdentity}";
        let holder = self.cluster.kubectl(&[
            "-n",
            OPERATOR_NAMESPACE,
            "get",
            "lease",
            "getvpn-operator",
            field,
        ])?;
        let pods = self.cluster.operator_pods()?;
        let mut names = pods.iter().filter_map(|pod| pod["metadata"]["name"].as_str());
        let leader = names.find(|name| holder.starts_with(name)).context("no operator leads")?;
        let streams = self.agents.count_streams();
        let started = Instant::now();
        self.cluster.kubectl(&[
            "-n",
            OPERATOR_NAMESPACE,
            "delete",
            "pod",
            leader,
            "--wait=false",
        ])?;
        Cluster::wait_for("every agent to get a snapshot", TIMEOUT, || {
            let reconnected = self.agents.count_streams() - streams;
            Ok((reconnected >= self.population.tokens.len()).then_some(()))
        })?;
        self.replace_pod(false)?;
        println!("  a change of leader: {:.1?} until a new pod is known", started.elapsed());
        self.cluster.wait_for_rollout(OPERATOR_NAMESPACE, "deployment/getvpn-operator", TIMEOUT)?;
        std::thread::sleep(3 * SETTLE_TIME);
        Ok(())
    }

    fn write_report(&self) -> Result<()> {
        let plugin = e2e::program::bin_dir(None)?.join("kubectl-getvpn");
        let directory = tempfile::tempdir()?;
        let started = Instant::now();
        let mut command = std::process::Command::new(plugin);
        command.env("KUBECONFIG", self.cluster.paths.kubeconfig());
        // The verdict does not matter, because the simulated members answer no questions.
        command.args(["report", "-o"]).arg(directory.path().join("load.html")).output()?;
        ensure!(directory.path().join("load.html").exists(), "the plugin has written no report");
        println!("  a report: {:.1?}", started.elapsed());
        Ok(())
    }

    /// Prints and returns the CPU time for each of `count` events in `work`, beyond the idle time.
    fn measure_cpu(
        &mut self,
        name: &str,
        count: f64,
        work: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<CpuTimes> {
        let pids =
            [self.find_pids("operator")?, self.find_pids("keyserver")?, self.real.pids.clone()];
        let read = || -> Result<Vec<f64>> {
            let usages = pids.iter().map(|pids| ResourceUsage::from_pids(pids));
            usages.map(|usage| Ok(usage?.cpu_time.as_secs_f64() * 1e3)).collect()
        };
        let before = read()?;
        let started = Instant::now();
        work(self)?;
        let after = read()?;
        let seconds = started.elapsed().as_secs_f64();
        let each = |used: f64, idle: f64| (used - idle * seconds) / count;
        let times = CpuTimes {
            operators: each(after[0] - before[0], self.idle.operators),
            key_servers: each(after[1] - before[1], self.idle.key_servers),
            member: each((after[2] - before[2]) / pids[2].len() as f64, self.idle.member),
        };
        println!(
            "  {name}, CPU ms: operators {:.0}, key servers {:.0}, a member {:.1}",
            times.operators, times.key_servers, times.member
        );
        Ok(times)
    }

    fn print_memory(&self, name: &str) -> Result<()> {
        let largest = |program| -> Result<String> {
            let pids = self.find_pids(program)?;
            let each = pids.chunks(1).map(ResourceUsage::from_pids).collect::<Result<Vec<_>>>()?;
            let usage = each.iter().max_by_key(|usage| usage.anonymous_bytes).context(program)?;
            let [own, peak] =
                [usage.anonymous_bytes, usage.peak_rss_bytes].map(|it| it as f64 / MIB);
            Ok(format!("{own:.0} (peak with files {peak:.0})"))
        };
        let memory = self.real.read_memory()?;
        println!(
            "  {name}, MiB: an operator {}, a key server {}, the agent {:.1}, a member {:.1} and {:.1} in the kernel",
            largest("operator")?,
            largest("keyserver")?,
            memory.agent / MIB,
            memory.member / MIB,
            memory.kernel / MIB,
        );
        Ok(())
    }

    /// Returns the processes of `program` in the operator's namespace.
    fn find_pids(&self, program: &str) -> Result<Vec<u32>> {
        let pods = self.cluster.items(&["-n", OPERATOR_NAMESPACE, "pods"])?;
        let pids = pods.iter().filter_map(|pod| find_pod_pid(pod, Some(program)).ok());
        Ok(pids.map(i32::cast_unsigned).collect())
    }
}
