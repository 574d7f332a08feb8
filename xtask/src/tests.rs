//! `cargo xtask check` and `cargo xtask test`: run the steps of a tier.

mod plan;
mod scenarios;

use std::process::Command;

use anyhow::{Context, Result};
use e2e_cluster::binaries::Versions;
use e2e_cluster::paths::ClusterPaths;

use crate::cluster::TempCluster;
use crate::nextest::Nextest;
use crate::stage::TestRun;
use crate::{cluster, conformance, interrupt, programs, release, upgrade, workspace};
use plan::{Action, Shape, Step, Suite, Tier};

const NEEDS_ROOT: &str = "needs root for a cluster";

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Also run the long lab tests and cluster scenarios, the production-like cluster, a short soak test,
    /// VMs, other versions of nft, an installation from a registry, upgrades from each release, the
    /// plugin for Windows and macOS, the API documentation and instruction counts
    #[arg(long)]
    all: bool,
    /// Run only this test suite, including its part of `--all`
    #[arg(long, value_enum)]
    only: Option<Suite>,
    /// Retry a failed test this many times. If it then passes, it is reported as flaky, and still
    /// fails the run
    #[arg(long, default_value_t = 0)]
    retries: u8,
}

pub(crate) fn check() -> Result<()> {
    run(Tier::Check, None, 0)
}

pub(crate) fn test(arguments: &Arguments) -> Result<()> {
    let tier = if arguments.all || arguments.only.is_some() { Tier::All } else { Tier::Test };
    run(tier, arguments.only, arguments.retries)
}

/// Runs the selected steps and prints a summary. Fails if a check or a test failed.
fn run(tier: Tier, only: Option<Suite>, retries: u8) -> Result<()> {
    let (steps, others): (Vec<_>, Vec<_>) = plan::steps()
        .into_iter()
        .partition(|step| step.tier <= tier && only.is_none_or(|suite| suite == step.suite));
    let mut tools: Vec<_> = steps.iter().flat_map(Step::required_tools).collect();
    tools.sort_unstable();
    tools.dedup();
    programs::require(
        &tools,
        if tier == Tier::All { "xtask/setup --all-tests" } else { "xtask/setup --tests" },
    )?;
    if steps.iter().any(|step| step.shape().is_some()) && programs::is_root() {
        cluster::check_prerequisites()?;
    }
    interrupt::install_handlers()?;

    let run = TestRun::new("test-logs")?;
    let has_idle_time = tier >= Tier::Test && only.is_none();
    let (background, steps): (Vec<_>, Vec<_>) =
        steps.into_iter().partition(|step| has_idle_time && step.can_run_when_idle());
    // Report what needs no build without waiting for it.
    let mut steps = &steps[..];
    while let [first, rest @ ..] = steps
        && let Action::Check(check) = &first.action
    {
        check.run(first.name, &run)?;
        steps = rest;
    }
    let mut has_kubernetes = true;
    let nextest = std::thread::scope(|scope| {
        if steps.iter().any(|step| {
            [Suite::Cluster, Suite::Links, Suite::Vm, Suite::Publish].contains(&step.suite)
        }) {
            scope.spawn(|| {
                has_kubernetes = run.check_fn("download or build Kubernetes and Helm", || {
                    e2e_cluster::up::build(&ClusterPaths::from_environment()?, Versions::Current)
                });
            });
        }
        Nextest::build(&run, retries, tier.excluded_crates())
    })?;
    if let Some(nextest) = nextest.filter(|_| has_kubernetes) {
        let runner = Runner { run: &run, nextest };
        let kind = |step: &Step| (step.shape(), step.mostly_waits());
        for steps in steps.chunk_by(|first, second| kind(first) == kind(second)) {
            match steps[0].shape() {
                None if steps[0].mostly_waits() => runner.run_beside(steps, &background)?,
                Some(shape) if programs::is_root() => runner.run_on_cluster(shape, steps)?,
                _ => runner.run_steps(steps, Err(NEEDS_ROOT))?,
            }
        }
    }
    if run.save_results()? && tier >= Tier::Test && only.is_none() {
        run.check_fn("conformance rows", conformance::check_results);
    }
    let result = run.finish();
    if let Some(next) = tier.next() {
        println!("\n`{}` also runs:", next.command());
        for step in others.iter().filter(|step| step.tier == next) {
            println!("  {}", step.name);
        }
    }
    result
}

/// Applies to the calling thread, and to the processes that it starts.
fn set_idle_priority() -> Result<()> {
    let path = std::fs::read_link("/proc/thread-self")?;
    let thread = path.file_name().context("the thread has no ID")?;
    processes::run(Command::new("chrt").args(["--idle", "--pid", "0"]).arg(thread))?;
    Ok(())
}

struct Runner<'a> {
    run: &'a TestRun,
    nextest: Nextest<'a>,
}

impl Runner<'_> {
    /// Runs `steps`. `cluster` is the running cluster, or the reason why there is none.
    fn run_steps(&self, steps: &[Step], cluster: Result<&TempCluster, &str>) -> Result<()> {
        let Self { run, nextest } = self;
        for Step { name, action, .. } in steps {
            match action {
                Action::Check(check) => check.run(name, run)?,
                Action::Test(stage) => nextest.run(name, stage)?,
                Action::TestOn(_, stage) => match cluster {
                    Ok(cluster) => nextest.run(name, &cluster.configure_stage(stage.clone()))?,
                    Err(reason) => nextest.skip(stage, reason)?,
                },
                Action::Soak
                | Action::Upgrades
                | Action::OtherNft
                | Action::Published
                | Action::TwoClusters
                    if !programs::is_root() =>
                {
                    run.skip(NEEDS_ROOT)
                }
                Action::OtherNft => self.run_with_other_nft()?,
                Action::Published => self.run_published()?,
                Action::TwoClusters => self.run_on_two_clusters(name)?,
                Action::Vms(stage) => match cluster {
                    Ok(cluster) => {
                        let stage =
                            stage.clone().env("GETVPN_PACKAGE", release::pack_member_for_tests()?);
                        nextest.run(name, &cluster.configure_stage(stage))?;
                    }
                    Err(reason) => nextest.skip(stage, reason)?,
                },
                Action::Soak => {
                    let mut soak = workspace::xtask();
                    soak.args(["soak", "--seed=1", "--minutes=5", "--ip-families=dual"]);
                    run.check_command(name, &soak)?;
                }
                Action::Upgrades => {
                    if let Err(error) = upgrade::test_all(run, nextest) {
                        run.check_fn(name, || Err(error));
                    }
                }
            }
        }
        Ok(())
    }

    /// Runs `steps`, and `background` whenever they leave a CPU idle.
    fn run_beside(&self, steps: &[Step], background: &[Step]) -> Result<()> {
        std::thread::scope(|scope| {
            let background = scope.spawn(|| {
                set_idle_priority()?;
                self.run_steps(background, Err(NEEDS_ROOT))
            });
            self.run_steps(steps, Err(NEEDS_ROOT))?;
            background.join().expect("the steps do not panic")
        })
    }

    /// Creates a cluster, installs getvpn, runs `steps` and removes the cluster.
    fn run_on_cluster(&self, shape: Shape, steps: &[Step]) -> Result<()> {
        let run = self.run;
        let (flavor, options): (_, &[&str]) = match shape {
            Shape::Plain | Shape::ForVms => ("plain", &[]),
            Shape::Production if processes::find_executable("micromamba").is_some() => {
                ("production", &["--socket-lb", "--oldest"])
            }
            Shape::Production => {
                run.skip("the oldest supported Kubernetes needs micromamba");
                ("production", &["--socket-lb"])
            }
        };
        // The name also identifies the cluster's network namespaces.
        let name = if shape == Shape::ForVms { "vms" } else { flavor };
        let cluster = TempCluster::new(&format!("getvpn-tests-{name}"))?;
        cluster.remove_after(run, || {
            let up = cluster.xtask(&[&["up", "--like", flavor], options].concat());
            let mut install = cluster.xtask(&["install"]);
            install
                .args(steps.iter().any(Step::needs_application_image).then_some("--applications"));
            let is_running = run.check_command(&format!("create the {flavor} cluster"), &up)?
                && run.check_command(&format!("install on the {flavor} cluster"), &install)?;
            let cluster = is_running.then_some(&cluster);
            self.run_steps(steps, cluster.ok_or("the cluster did not start"))
        })
    }
}
