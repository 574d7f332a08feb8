//! Runs the simulation of the cluster: many seeds to find a violation, or one seed to debug it.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use cluster_simulation::{
    Coverage, InjectedBug, run_audit, run_links, run_paths, run_policies, run_settings, run_strict,
    run_with_bug,
};

/// Runs a deterministic simulation of the operator, node agents and members for each seed.
#[derive(Parser)]
#[command(
    after_help = "Examples:\n  getvpn-cluster-sim --minutes 10\n  getvpn-cluster-sim 0 --count 1000\n  getvpn-cluster-sim 17 --trace"
)]
struct Arguments {
    /// The first seed; by default a random number
    #[arg(required_unless_present = "minutes")]
    seed: Option<u64>,
    /// Number of seeds
    #[arg(long, default_value_t = 1, conflicts_with = "minutes")]
    count: u64,
    /// Run seeds for this many minutes
    #[arg(long)]
    minutes: Option<u32>,
    /// Instead of faults, go through situations whose verdict in the report is known
    #[arg(long)]
    audit: bool,
    /// Simulate three linked clusters instead of one
    #[arg(long, conflicts_with = "audit")]
    links: bool,
    /// Instead of faults, set and remove each optional field
    #[arg(long, conflicts_with_all = ["audit", "links"])]
    settings: bool,
    /// Block encrypted packets between nodes, and check the lists of problems
    #[arg(long, conflicts_with_all = ["audit", "links", "settings"])]
    paths: bool,
    /// Enforce NetworkPolicies with selectors, and edit them
    #[arg(long, conflicts_with_all = ["audit", "links", "settings", "paths"])]
    policies: bool,
    /// Forbid outgoing plaintext, and accept no excuse for it. With `false`, only the check applies
    #[arg(long, value_name = "HAS_FIELD", num_args = 0..=1, default_missing_value = "true")]
    #[arg(conflicts_with_all = ["audit", "links", "settings", "paths", "policies", "bug"])]
    strict: Option<bool>,
    /// Inject a bug, to see whether the simulation finds it
    #[arg(long, conflicts_with_all = ["audit", "links", "settings", "paths", "policies"])]
    bug: Option<InjectedBug>,
    /// Print each event
    #[arg(long)]
    trace: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let first = arguments.seed.unwrap_or_else(|| fastrand::u64(..1 << 40));
    let started = Instant::now();
    let is_wanted = |seed: &u64| match arguments.minutes {
        Some(minutes) => started.elapsed() < Duration::from_secs(60) * minutes,
        None => seed - first < arguments.count,
    };
    println!("starting at seed {first}");
    let (run, flag): (&dyn Fn(_, _) -> _, _) = match arguments {
        Arguments { audit: true, .. } => (&run_audit, " --audit".to_owned()),
        Arguments { links: true, .. } => (&run_links, " --links".to_owned()),
        Arguments { settings: true, .. } => (&run_settings, " --settings".to_owned()),
        Arguments { paths: true, .. } => (&run_paths, " --paths".to_owned()),
        Arguments { policies: true, .. } => (&run_policies, " --policies".to_owned()),
        Arguments { strict: Some(has_field), .. } => (
            &move |seed, is_traced| run_strict(seed, has_field, is_traced),
            format!(" --strict={has_field}"),
        ),
        Arguments { bug, .. } => (
            &move |seed, is_traced| run_with_bug(seed, bug, is_traced),
            bug.map_or_else(String::new, |bug| format!(" --bug {bug:?}")),
        ),
    };
    let mut total = Coverage::new();
    let mut passed = 0;
    let mut failed = 0;
    for seed in (first..).take_while(is_wanted) {
        match run(seed, arguments.trace) {
            Ok(coverage) => {
                passed += 1;
                for (event, count) in coverage {
                    *total.entry(event).or_default() += count;
                }
            }
            Err(violation) => {
                failed += 1;
                println!(
                    "seed {seed}: {violation}\n  repeat: cargo run --bin getvpn-cluster-sim -- {seed}{flag} --trace"
                );
            }
        }
    }
    for (event, count) in total {
        println!("{count:>10}  {event}");
    }
    println!("{passed} seeds passed, {failed} failed");
    ExitCode::from(u8::from(failed > 0))
}
