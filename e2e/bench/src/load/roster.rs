//! Measures the rule `between: Members` on the running cluster while pods start, addresses are
//! reused and the operator fails.
//!
//! Each scenario prints its figures, and fails if members lose a packet or exchange one
//! unencrypted. It never fails because of a duration.

mod application;
mod pod_starts;
mod service;
mod withdrawal;

use anyhow::{Context, Result};
use clap::ValueEnum;
use e2e::cluster::{Cluster, NODES};
use serde_json::Value;

use crate::load::stats::median;
use application::{Application, PodKind, TestPod};

/// The number of times that the throughput scenario starts new pods, so that the result does not
/// depend on one set of processes.
const THROUGHPUT_POD_SETS: usize = 12;
const THROUGHPUT_ROUNDS: usize = 5;

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Scenario {
    /// Connections to a Service with two members and two outsiders as endpoints
    MixedService,
    /// New members that send from their first instruction
    PodStarts,
    /// Members and outsiders that get the same address in turn
    AddressReuse,
    /// No operator for 90 s, and then one node that cannot reach it
    OperatorOutage,
    /// A namespace that the group first does not allow, then allows, and then withdraws
    Withdrawal,
    /// One TCP stream between pods of an application with a Service, compared with a CIDR rule
    Throughput,
    /// The same without a Service, so that the CIDR rule needs no connection tracking
    ThroughputWithoutService,
}

/// Runs `scenarios`, or all scenarios if it is empty. Returns whether all of them passed.
pub fn run(scenarios: &[Scenario], pod_starts: u32) -> Result<bool> {
    let cluster = Cluster::connect()?;
    let application = Application::create(&cluster)?;
    let scenarios = match scenarios {
        [] => Scenario::value_variants(),
        selected => selected,
    };
    let mut passed = true;
    for scenario in scenarios {
        println!("{scenario:?}");
        let result = match scenario {
            Scenario::MixedService => service::run(&application),
            Scenario::PodStarts => pod_starts::compare_rules(&application, pod_starts),
            Scenario::AddressReuse => pod_starts::reuse_address(&application, pod_starts),
            Scenario::OperatorOutage => pod_starts::interrupt_operator(&application),
            Scenario::Withdrawal => withdrawal::run(&application),
            Scenario::Throughput => compare_throughput(&application, true),
            Scenario::ThroughputWithoutService => compare_throughput(&application, false),
        };
        if let Err(error) = result {
            println!("  failed: {error:#}");
            passed = false;
        }
    }
    Ok(passed)
}

fn compare_throughput(application: &Application<'_>, has_service: bool) -> Result<()> {
    let start_pair = |kind| -> Result<_> {
        let server = TestPod::start(&application.web, kind, NODES[1], "iperf3 -s")?;
        if has_service {
            application.web.kubectl(&["expose", "pod", &server.name, "--port=5201"])?;
        }
        let client = TestPod::start(&application.web, kind, NODES[0], "true")?;
        Ok((client, server))
    };
    let measure = |(client, server): &(TestPod<'_>, TestPod<'_>)| -> Result<f64> {
        let report = client.exec(&["iperf3", "-J", "-t", "1", "-c", &server.ip.to_string()])?;
        let report: Value = serde_json::from_str(&report)?;
        let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
        Ok(bits.with_context(|| format!("iperf3: {}", report["error"]))? / 1e9)
    };
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..THROUGHPUT_POD_SETS {
        let pairs = [start_pair(PodKind::Node)?, start_pair(PodKind::Cidr)?];
        let mut totals = [0.0; 2];
        // Each rule goes first equally often.
        for rule in [0, 1, 1, 0].repeat(THROUGHPUT_ROUNDS) {
            let rate = measure(&pairs[rule])?;
            rates[rule].push(rate);
            totals[rule] += rate;
        }
        println!("  one set of pods: ratio {:.3}", totals[0] / totals[1]);
        for (_, server) in pairs.iter().filter(|_| has_service) {
            application.web.kubectl(&["delete", "service", &server.name])?;
        }
    }
    let [members, cidr] = rates.map(|rates| median(&rates).unwrap_or(f64::NAN));
    let ratio = members / cidr;
    println!("  {members:.2} Gbit/s; with a CIDR rule {cidr:.2} Gbit/s; ratio {ratio:.3}");
    Ok(())
}
