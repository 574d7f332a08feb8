//! `cargo xtask test`: runs all checks and tests that a change must pass.
//!
//! CPU-heavy test stages run sequentially, because they time out when they compete for two cores.
//! Checks that are not timing-sensitive run in parallel with them at idle priority.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use e2e_cluster::binaries::Versions;
use e2e_cluster::paths::ClusterPaths;

use crate::cluster::TempCluster;
use crate::nextest::{Nextest, Stage};
use crate::stage::{TestRun, at_idle_priority};
use crate::workspace::{self, cargo};
use crate::{
    cluster, conformance, generate, images, interrupt, layers, licences, programs, windows,
};

// These nextest filtersets cover every test except those of `cargo xtask test-upgrade` and
// `cargo xtask test-kernel`.
const DOCS_FILTER: &str = "binary_id(e2e::pages)";
const SIMULATION_FILTER: &str = "binary_id(simulation::worlds)";
const CHART_FILTER: &str = "binary_id(e2e::chart)";
const LAB_FILTER: &str = "binary_id(e2e::lab) - test(/^(alone|stock_kernel)::/)";
const LAB_EXCLUSIVE_FILTER: &str = "binary_id(e2e::lab) & test(/^alone::/)";
const CLUSTER_FILTER: &str = "binary_id(e2e::cluster) - test(/^(upgrade|production)::/)";
/// Cluster tests that must run alone, because they disrupt shared components or inspect the effects
/// of earlier tests.
const CLUSTER_EXCLUSIVE_FILTER: &str = "binary_id(e2e::cluster) & (test(/^(departures|disruption|node_failures|uninstallation)::/) \
    | test(/key_servers_come_go|the_operator_used_every_right/))";
const UNIT_FILTER: &str = "not binary_id(/^(e2e|simulation)::(pages|worlds|chart|lab|cluster)$/)";

/// CEL validation unit tests, which are rerun against a real API server to confirm the same
/// results.
const CEL_RULES_FILTER: &str = "binary_id(crds::cel_rules)";
/// Cluster tests that run on the production-like cluster too.
const BOTH_CLUSTERS_FILTER: &str = "binary_id(e2e::cluster) & test(/^(injection|pod_life|quickstart|services)::/) \
    - test(the_webhook_answers_quickly)";
/// Tests that need the production-like cluster.
const PRODUCTION_FILTER: &str = "binary_id(e2e::cluster) & test(/^production::/)";

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Run only this test suite
    #[arg(long, value_enum)]
    only: Option<Suite>,
}

/// Test suites that `--only` can select.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Suite {
    /// Format, lints, layers, generated files, documentation, licences
    Static,
    /// Unit and property tests, the simulation, and instruction counts
    Unit,
    /// Tests on real processes in network namespaces, and with independent tools
    Lab,
    /// Chart tests, and tests on temporary local Kubernetes clusters
    Cluster,
}

impl Suite {
    const ALL: [Self; 4] = [Self::Static, Self::Unit, Self::Lab, Self::Cluster];

    /// Returns the third-party tools that the suite needs.
    fn required_tools(self) -> &'static [&'static str] {
        match self {
            Self::Static => &["git"],
            Self::Unit => &["ip", "nft", "openssl", "python3", "tshark", "valgrind"],
            Self::Lab => &[
                "charon-systemd",
                "curl",
                "ip",
                "nft",
                "openssl",
                "ping",
                "prometheus",
                "promtool",
                "python3",
                "swanctl",
                "tshark",
            ],
            // `cluster::check_prerequisites` checks for the tools that the cluster itself needs.
            Self::Cluster => &[
                "busybox",
                "conntrack",
                "curl",
                "etcdctl",
                "iperf3",
                "lua5.4",
                "ping",
                "promtool",
                "python3",
            ],
        }
    }
}

/// Runs the selected suites and prints a summary. Fails if a check or a test failed.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let suites = arguments
        .only
        .map_or(Suite::ALL.to_vec(), |suite| vec![suite]);
    let mut needed: Vec<&str> = suites
        .iter()
        .flat_map(|suite| suite.required_tools())
        .copied()
        .collect();
    needed.sort_unstable();
    needed.dedup();
    programs::require(&needed, "xtask/setup --tests")?;
    if suites.contains(&Suite::Cluster) && programs::is_root() {
        cluster::check_prerequisites()?;
    }
    interrupt::install_handlers()?;

    let run = TestRun::new("test-logs")?;
    let mut prepared = true;
    let nextest = std::thread::scope(|scope| {
        if suites.contains(&Suite::Cluster) {
            scope.spawn(|| {
                prepared = run.check_fn("download or build Kubernetes", install_kubernetes)
            });
        }
        Nextest::build(&run, with_rustc_wrapper(cargo(), &suites))
    })?;
    if let Some(nextest) = nextest.filter(|_| prepared) {
        SuiteRunner {
            run: &run,
            nextest,
            suites: &suites,
        }
        .run()?;
    }
    if run.save_results()? && arguments.only.is_none() {
        run.check_fn("conformance rows", conformance::check_results);
    }
    run.finish()
}

/// Tunes a cargo command for a run of all suites, unless the user has set a wrapper. A single suite
/// keeps incremental compilation.
fn with_rustc_wrapper(mut cargo: Command, suites: &[Suite]) -> Command {
    if suites == Suite::ALL && std::env::var_os("RUSTC_WRAPPER").is_none() {
        cargo.env("RUSTC_WRAPPER", crate::root().join("xtask/rustc-for-tests"));
    }
    cargo
}

fn install_kubernetes() -> Result<()> {
    let paths = ClusterPaths::from_environment()?;
    e2e_cluster::up::build(&paths, Versions::Current)?;
    if has_micromamba() && programs::is_root() {
        Versions::Oldest.install(&paths)?;
        e2e_cluster::kube_router::build(&paths)?;
    }
    Ok(())
}

fn has_micromamba() -> bool {
    processes::find_executable("micromamba").is_some()
}

/// Runs both functions concurrently and waits for both to finish.
fn run_concurrently(
    first: impl FnOnce() -> Result<()> + Send,
    second: impl FnOnce() -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let first = scope.spawn(first);
        let second = second();
        first
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            .and(second)
    })
}

struct SuiteRunner<'a> {
    run: &'a TestRun,
    nextest: Nextest<'a>,
    suites: &'a [Suite],
}

impl SuiteRunner<'_> {
    fn run(&self) -> Result<()> {
        if self.is_selected(Suite::Static) {
            self.run.check_fn("layers", layers::run);
            self.run
                .check_fn("conformance page", conformance::check_page);
            // This check temporarily rewrites chart files, so nothing else may run at the same
            // time.
            self.run.check_fn("generated files", generate::check);
        }
        if self.is_selected(Suite::Cluster) && programs::is_root() {
            self.run.check_fn("images", || images::pack_all("dev"));
        }
        run_concurrently(
            || self.run_background_checks(),
            || {
                if self.is_selected(Suite::Unit) {
                    self.nextest
                        .run(&Stage::new("unit tests", UNIT_FILTER, 6))?;
                }
                if self.is_selected(Suite::Cluster) {
                    self.cluster_and_lab_tests()?;
                } else {
                    self.lab_tests()?;
                }
                if self.is_selected(Suite::Lab) {
                    self.nextest.run(&Stage::new(
                        "lab tests that measure",
                        LAB_EXCLUSIVE_FILTER,
                        1,
                    ))?;
                }
                Ok(())
            },
        )
    }

    fn is_selected(&self, suite: Suite) -> bool {
        self.suites.contains(&suite)
    }

    fn lab_tests(&self) -> Result<()> {
        if self.is_selected(Suite::Lab) {
            self.nextest.run(&Stage::new("lab tests", LAB_FILTER, 4))?;
        }
        Ok(())
    }

    fn cluster_and_lab_tests(&self) -> Result<()> {
        self.on_cluster("plain", &[], |run| {
            run(Stage::new("validation rules", CEL_RULES_FILTER, 1))?;
            run(Stage::new(
                "cluster tests",
                &format!("{CLUSTER_FILTER} - ({CLUSTER_EXCLUSIVE_FILTER})"),
                4,
            ))?;
            // The exclusive tests mostly wait, so run the lab and production cluster tests alongside
            // them.
            run_concurrently(
                || {
                    run(Stage::new(
                        "exclusive cluster tests",
                        CLUSTER_EXCLUSIVE_FILTER,
                        1,
                    ))
                },
                || {
                    self.lab_tests()
                        .and_then(|()| self.production_cluster_tests())
                },
            )
        })
    }

    fn production_cluster_tests(&self) -> Result<()> {
        let oldest = has_micromamba().then_some("--oldest");
        if oldest.is_none() {
            self.run
                .skip("the oldest supported Kubernetes needs micromamba");
        }
        let options = [oldest.as_slice(), &["--socket-lb"]].concat();
        self.on_cluster("production", &options, |run| {
            run(Stage::new(
                "validation rules like production",
                CEL_RULES_FILTER,
                1,
            ))?;
            run(Stage::new(
                "cluster tests like production",
                &format!("({BOTH_CLUSTERS_FILTER}) | ({PRODUCTION_FILTER})"),
                4,
            ))
        })
    }

    /// Creates a cluster, installs getvpn, calls `tests` and removes the cluster.
    ///
    /// `tests` receives a callback that runs a stage on the cluster, or skips the stage if the
    /// cluster could not be created.
    fn on_cluster(
        &self,
        flavor: &str,
        options: &[&str],
        tests: impl FnOnce(&(dyn Fn(Stage) -> Result<()> + Sync)) -> Result<()>,
    ) -> Result<()> {
        if !programs::is_root() {
            return tests(&|stage| self.nextest.skip(&stage, "needs root for a cluster"));
        }
        let temp_cluster = TempCluster::new(&format!("getvpn-tests-{flavor}"))?;
        temp_cluster.remove_after(self.run, || {
            let up = temp_cluster.xtask(&[&["up", "--like", flavor], options].concat());
            let install = temp_cluster.xtask(&["install", "--packed"]);
            if self
                .run
                .check_command(&format!("create the {flavor} cluster"), &up)?
                && self
                    .run
                    .check_command(&format!("install on the {flavor} cluster"), &install)?
            {
                tests(&|stage| self.nextest.run(&temp_cluster.configure_stage(stage)?))
            } else {
                tests(&|stage| self.nextest.skip(&stage, "the cluster did not start"))
            }
        })
    }

    /// Runs the checks whose results do not depend on how busy the machine is.
    fn run_background_checks(&self) -> Result<()> {
        run_concurrently(|| self.compiler_checks(), || self.background_tests())
    }

    /// Runs the checks that hold cargo's build lock.
    fn compiler_checks(&self) -> Result<()> {
        if self.is_selected(Suite::Static) {
            let lints = ["clippy", "--workspace", "--all-targets", "--locked"];
            self.check_when_idle("lints", cargo().args(lints).args(["--", "-Dwarnings"]))?;
            // A workspace build enables every feature of this public crate.
            let crds = ["check", "--package", "crds", "--locked"];
            self.check_when_idle("crds with default features", cargo().args(crds))?;
            self.check_when_idle("kubectl plugin for Windows", &windows::clippy_command())?;
            self.check_when_idle("documentation", &doc_command())?;
        }
        if self.is_selected(Suite::Unit) {
            self.check_when_idle(
                "examples in the documentation",
                cargo().args(["test", "--workspace", "--locked", "--doc"]),
            )?;
        }
        Ok(())
    }

    fn background_tests(&self) -> Result<()> {
        let test = |name, filter| {
            self.nextest
                .run(&Stage::new(name, filter, 2).at_idle_priority())
        };
        if self.is_selected(Suite::Static) {
            self.check_when_idle("format", cargo().args(["fmt", "--all", "--check"]))?;
            licences::check(self.run)?;
            test("pages", DOCS_FILTER)?;
        }
        if self.is_selected(Suite::Cluster) {
            test("charts", CHART_FILTER)?;
        }
        if self.is_selected(Suite::Unit) {
            test("simulation", SIMULATION_FILTER)?;
            self.check_when_idle("instructions", workspace::xtask().arg("instructions"))?;
        }
        Ok(())
    }

    fn check_when_idle(&self, name: &str, command: &Command) -> Result<()> {
        let command = with_rustc_wrapper(at_idle_priority(command), self.suites);
        self.run.check_command(name, &command).map(drop)
    }
}

/// Returns a command that builds the API documentation and fails on warnings.
fn doc_command() -> Command {
    let mut command = cargo();
    command.args(["doc", "--workspace", "--no-deps", "--locked"]);
    command.arg("--document-private-items");
    command.env("RUSTDOCFLAGS", "-D warnings");
    // With the environment of `cargo clippy`, cargo reuses its output instead of checking the
    // workspace again.
    let clippy = Path::new(env!("CARGO")).with_file_name("clippy-driver");
    command.env("RUSTC_WORKSPACE_WRAPPER", clippy);
    command.env("CLIPPY_ARGS", "-Dwarnings__CLIPPY_HACKERY__");
    command
}
