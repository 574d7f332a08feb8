//! `cargo xtask test`: everything that must hold before a change lands.
//!
//! Tests that keep both cores busy run one stage after the other, because they time out when they
//! compete. The checks that only compute run beside them at idle priority.

use std::process::Command;

use anyhow::Result;
use e2e_cluster::binaries::Versions;
use e2e_cluster::paths::ClusterPaths;

use crate::cluster::Own;
use crate::nextest::{Nextest, Stage};
use crate::stage::{Run, at_idle_priority};
use crate::workspace::{self, cargo};
use crate::{
    cluster, conformance, generate, images, interrupt, layers, licences, programs, windows,
};

// These filtersets divide all tests between them, except for the one of `cargo xtask test-upgrade`.
const PAGES: &str = "binary_id(e2e::pages)";
const SIMULATION: &str = "binary_id(e2e::worlds)";
const CHART: &str = "binary_id(e2e::chart)";
const LAB: &str = "binary_id(e2e::lab) - test(/^alone::/)";
const LAB_ALONE: &str = "binary_id(e2e::lab) & test(/^alone::/)";
const CLUSTER: &str = "binary_id(e2e::cluster) - test(/^upgrade::/)";
/// Cluster tests that break or replace parts that all use, or that read what the others did.
const EXCLUSIVE: &str = "binary_id(e2e::cluster) & (test(/^(disruption|node_failures|uninstallation)::/) \
    | test(/key_servers_come_go|the_operator_used_every_right/))";
const UNIT: &str = "not binary_id(/^e2e::(pages|worlds|chart|lab|cluster)$/)";

/// Unit tests that run again with a real API server, which must agree with them.
const VALIDATION_RULES: &str = "binary_id(crds::cel_rules)";
/// Cluster tests that run on the hardened cluster too.
const EVERY_CLUSTER: &str = "binary_id(e2e::cluster) & test(/^(injection|pod_life|quickstart|services)::/) \
    - test(the_webhook_answers_quickly)";

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only this part
    #[arg(long, value_enum)]
    only: Option<Part>,
}

/// Parts of the tests.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// Format, lints, layers, generated files, documentation, licences
    Static,
    /// Unit and property tests, the simulation, and instruction counts
    Unit,
    /// Tests on real processes in network namespaces, and with independent tools
    Lab,
    /// Tests of the charts, and on Kubernetes clusters that are created for them on this machine
    Cluster,
}

impl Part {
    const ALL: [Self; 4] = [Self::Static, Self::Unit, Self::Lab, Self::Cluster];

    /// Returns the third-party programs that its tests run.
    fn programs(self) -> &'static [&'static str] {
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
            // `cluster::check` looks for those of the cluster itself.
            Self::Cluster => &[
                "busybox", "curl", "etcdctl", "iperf3", "lua5.4", "ping", "promtool", "python3",
            ],
        }
    }
}

/// Runs the parts and prints the counts. Fails if a check or a test failed.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let parts = arguments.only.map_or(Part::ALL.to_vec(), |part| vec![part]);
    let mut needed: Vec<&str> = parts
        .iter()
        .flat_map(|part| part.programs())
        .copied()
        .collect();
    needed.sort_unstable();
    needed.dedup();
    programs::require(&needed, "xtask/setup --tests")?;
    if parts.contains(&Part::Cluster) && programs::is_root() {
        cluster::check()?;
    }
    interrupt::defer()?;

    let run = Run::new("test-logs")?;
    let mut prepared = true;
    let nextest = std::thread::scope(|scope| {
        if parts.contains(&Part::Cluster) {
            scope.spawn(|| prepared = run.call("download or build Kubernetes", install_kubernetes));
        }
        Nextest::build(&run)
    })?;
    if let Some(nextest) = nextest.filter(|_| prepared) {
        Tests {
            run: &run,
            nextest,
            parts: &parts,
        }
        .run()?;
    }
    if run.save_results()? && arguments.only.is_none() {
        run.call("conformance rows", conformance::check_results);
    }
    run.finish()
}

fn install_kubernetes() -> Result<()> {
    let place = ClusterPaths::from_environment()?;
    e2e_cluster::up::build(&place, Versions::Current)?;
    if has_micromamba() && programs::is_root() {
        Versions::Oldest.install(&place)?;
    }
    Ok(())
}

fn has_micromamba() -> bool {
    processes::find_executable("micromamba").is_some()
}

/// Calls both functions at the same time.
fn beside(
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

struct Tests<'a> {
    run: &'a Run,
    nextest: Nextest<'a>,
    parts: &'a [Part],
}

impl Tests<'_> {
    fn run(&self) -> Result<()> {
        if self.wants(Part::Static) {
            self.run.call("layers", layers::run);
            self.run.call("conformance page", conformance::check_page);
            // This rewrites files of the chart for a moment, so nothing may run beside it.
            self.run.call("generated files", generate::check);
        }
        if self.wants(Part::Cluster) && programs::is_root() {
            self.run.call("images", || images::pack_all("dev"));
        }
        beside(
            || self.computations(),
            || {
                if self.wants(Part::Unit) {
                    self.nextest.run(&Stage::new("unit tests", UNIT, 6))?;
                }
                if self.wants(Part::Cluster) {
                    self.cluster_and_lab_tests()?;
                } else {
                    self.lab_tests()?;
                }
                if self.wants(Part::Lab) {
                    self.nextest
                        .run(&Stage::new("lab tests that measure", LAB_ALONE, 1))?;
                }
                Ok(())
            },
        )
    }

    fn wants(&self, part: Part) -> bool {
        self.parts.contains(&part)
    }

    fn lab_tests(&self) -> Result<()> {
        if self.wants(Part::Lab) {
            self.nextest.run(&Stage::new("lab tests", LAB, 4))?;
        }
        Ok(())
    }

    fn cluster_and_lab_tests(&self) -> Result<()> {
        self.on_cluster("plain", &[], |run| {
            run(Stage::new("validation rules", VALIDATION_RULES, 1))?;
            run(Stage::new(
                "cluster tests",
                &format!("{CLUSTER} - ({EXCLUSIVE})"),
                4,
            ))?;
            // The exclusive tests wait most of the time.
            beside(
                || run(Stage::new("exclusive cluster tests", EXCLUSIVE, 1)),
                || {
                    self.lab_tests()
                        .and_then(|()| self.hardened_cluster_tests())
                },
            )
        })
    }

    fn hardened_cluster_tests(&self) -> Result<()> {
        let oldest = has_micromamba().then_some("--oldest");
        if oldest.is_none() {
            self.run
                .skip("the oldest supported Kubernetes needs micromamba");
        }
        self.on_cluster("hardened", oldest.as_slice(), |run| {
            run(Stage::new(
                "validation rules when hardened",
                VALIDATION_RULES,
                1,
            ))?;
            run(Stage::new("cluster tests when hardened", EVERY_CLUSTER, 4))
        })
    }

    /// Creates a cluster, installs getvpn, calls `tests` and removes the cluster. The argument of
    /// `tests` runs a stage on the cluster, or counts it as skipped if there is none.
    fn on_cluster(
        &self,
        like: &str,
        options: &[&str],
        tests: impl FnOnce(&(dyn Fn(Stage) -> Result<()> + Sync)) -> Result<()>,
    ) -> Result<()> {
        if !programs::is_root() {
            return tests(&|stage| self.nextest.skip(&stage, "needs root for a cluster"));
        }
        let own = Own::new(&format!("getvpn-tests-{like}"))?;
        own.remove_after(self.run, || {
            let up = own.xtask(&[&["up", "--like", like], options].concat());
            let install = own.xtask(&["install", "--packed"]);
            if self.run.check(&format!("create the {like} cluster"), &up)?
                && self
                    .run
                    .check(&format!("install on the {like} cluster"), &install)?
            {
                tests(&|stage| self.nextest.run(&own.connect(stage)?))
            } else {
                tests(&|stage| self.nextest.skip(&stage, "the cluster did not start"))
            }
        })
    }

    /// Runs the checks whose results do not depend on how busy the machine is.
    fn computations(&self) -> Result<()> {
        let check = |name, command: &mut Command| {
            self.run.check(name, &at_idle_priority(command)).map(drop)
        };
        let test = |name, filter| {
            self.nextest
                .run(&Stage::new(name, filter, 2).at_idle_priority())
        };
        if self.wants(Part::Static) {
            check("format", cargo().args(["fmt", "--all", "--check"]))?;
            let lints = [
                "clippy",
                "--workspace",
                "--all-targets",
                "--locked",
                "--",
                "-D",
                "warnings",
            ];
            check("lints", cargo().args(lints))?;
            check("kubectl plugin for Windows", &mut windows::check())?;
            let doc = [
                "doc",
                "--workspace",
                "--no-deps",
                "--locked",
                "--document-private-items",
            ];
            check(
                "documentation",
                cargo().args(doc).env("RUSTDOCFLAGS", "-D warnings"),
            )?;
            licences::check(self.run)?;
            test("pages", PAGES)?;
        }
        if self.wants(Part::Unit) {
            check(
                "examples in the documentation",
                cargo().args(["test", "--workspace", "--locked", "--doc"]),
            )?;
            check("instructions", workspace::xtask().arg("instructions"))?;
            test("simulation", SIMULATION)?;
        }
        if self.wants(Part::Cluster) {
            test("charts", CHART)?;
        }
        Ok(())
    }
}
