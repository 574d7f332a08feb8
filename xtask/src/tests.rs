//! `cargo xtask test`: everything that must hold before a change lands.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Result, bail};
use clap::ValueEnum as _;
use e2e_cluster::like::Like;

use crate::ahead::Ahead;
use crate::stage::Tally;
use crate::workspace::{self, cargo};
use crate::{
    cluster, conformance, generate, instructions, interrupt, layers, licences, programs, released,
    target_directory, windows,
};

/// Options of `cargo xtask test`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only this part
    #[arg(long, value_enum)]
    only: Option<Part>,
}

/// Parts of the tests.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    /// Format, lints, layers, generated files, documentation, licences
    Static,
    /// Unit and property tests, and what a packet costs in instructions
    Unit,
    /// Tests on real processes in network namespaces, and with independent tools
    Lab,
    /// Tests on a real Kubernetes that is made for them on this machine and removed after them
    Cluster,
}

impl Part {
    /// Programs that its tests call and that are not ours.
    fn programs(self) -> &'static [&'static str] {
        match self {
            Self::Static => &["git"],
            Self::Unit => &["ip", "nft", "openssl", "tcpdump", "tshark", "valgrind"],
            Self::Lab => &[
                "charon-systemd",
                "ip",
                "nft",
                "openssl",
                "ping",
                "prometheus",
                "promtool",
                "swanctl",
                "tshark",
            ],
            // Those of the cluster itself are looked for with all else that it needs.
            Self::Cluster => &[
                "busybox", "curl", "etcdctl", "iperf3", "lua5.4", "ping", "promtool", "zstd",
            ],
        }
    }
}

/// Tests at the same time, where most of them wait for others most of the time: labs, and all others.
const TOGETHER: &str = "--test-threads=4";
const MANY_TOGETHER: &str = "--test-threads=6";
/// Cluster tests that need the cluster for themselves: they break or replace parts that all use, or judge how long something
/// takes. `used_rights` looks back at what all before it did, by name.
const ALONE: &[&str] = &[
    "disruption::",
    "injection::the_webhook_answers_quickly",
    "key_servers::key_servers_come",
    "node_failures::",
    "uninstallation::",
    "used_rights::the_operator_used",
    "versions::",
];

/// Runs the parts and prints the counts; fails when anything failed.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let wanted = |part| arguments.only.is_none_or(|only| only == part);
    let parts = Part::value_variants().iter().copied();
    let programs: BTreeSet<&str> = parts
        .filter(|part| wanted(*part))
        .flat_map(|part| part.programs().iter().copied())
        .collect();
    programs::require(&Vec::from_iter(programs), "xtask/setup --tests")?;
    if (wanted(Part::Lab) || wanted(Part::Cluster)) && !programs::is_root() {
        bail!(
            "the lab and cluster tests make network namespaces: run as root, or `cargo xtask test --only unit`"
        );
    }
    if wanted(Part::Cluster) {
        cluster::check()?;
    }
    interrupt::defer()?;
    // On a new machine that takes longest of all, and many tests leave the processors idle.
    let _kubernetes = match arguments.only {
        None => Some(Ahead::prepare(&["cluster", "build"])?),
        Some(_) => None,
    };
    let mut tally = Tally::default();
    if wanted(Part::Static) {
        static_checks(&mut tally)?;
    }
    if wanted(Part::Unit) {
        unit_tests(&mut tally)?;
    }
    if wanted(Part::Lab) {
        lab_tests(&mut tally)?;
    }
    let mut beside = None;
    if wanted(Part::Cluster) {
        let own = cluster::Own::new(target_directory().join("getvpn-tests"))?;
        let built = tally.check("Kubernetes for the tests", &mut own.xtask(&["build"]))?;
        if arguments.only.is_none() {
            beside = Some(Beside::start()?);
        }
        if built {
            cluster_tests(&mut tally, &own)?;
        }
    }
    match beside {
        Some(beside) => beside.finish(&mut tally)?,
        None if wanted(Part::Unit) => {
            tally.call("instructions", || {
                instructions::run(&instructions::Arguments::default())
            });
            tally.cargo_test("simulation", &mut simulation())?;
        }
        None => {}
    }
    if wanted(Part::Static) {
        licences::check(&mut tally)?;
    }
    tally.report();
    if tally.failed > 0 {
        bail!("{} failed", tally.failed);
    }
    Ok(())
}

fn unit_tests(tally: &mut Tally) -> Result<()> {
    let others = workspace::integration_tests("e2e", true)?;
    tally.cargo_test(
        "unit and property tests",
        workspace::tests(others).args(["--lib", "--bins", "--", MANY_TOGETHER]),
    )?;
    tally.cargo_test(
        "examples in the documentation",
        cargo().args(["test", "--workspace", "--locked", "--doc"]),
    )?;
    Ok(())
}

/// What runs beside cluster tests, which leave the processors idle most of the time.
struct Beside {
    instructions: Ahead,
    simulation: Ahead,
    cargo_deny: Option<Ahead>,
}

impl Beside {
    fn start() -> Result<Self> {
        let build = licences::build()?;
        let xtask = ["run", "--quiet", "--locked", "--package", "xtask", "--"];
        Ok(Self {
            // By way of cargo: this program's own file may have been built again since it started.
            instructions: Ahead::start(cargo().args(xtask).arg("instructions"))?,
            simulation: Ahead::start(&simulation())?,
            cargo_deny: build.as_ref().map(Ahead::start).transpose()?,
        })
    }

    fn finish(self, tally: &mut Tally) -> Result<()> {
        tally.check_ahead("instructions", self.instructions)?;
        tally.cargo_test_ahead("simulation", self.simulation)?;
        if let Some(build) = self.cargo_deny {
            // Should it fail, whoever needs the program builds it again and says why.
            build.finish()?;
        }
        Ok(())
    }
}

/// Thousands of worlds in virtual time: nothing in them depends on how busy the machine is.
fn simulation() -> Command {
    let mut command = workspace::tests(["worlds"]);
    command.args(["--", "--nocapture"]);
    command
}

fn static_checks(tally: &mut Tally) -> Result<()> {
    tally.check("format", cargo().args(["fmt", "--all", "--check"]))?;
    let mut lints = cargo();
    lints.args(["clippy", "--workspace", "--all-targets", "--locked"]);
    tally.check("lints", lints.args(["--", "-D", "warnings"]))?;
    tally.check("kubectl plugin for Windows", &mut windows::check())?;
    tally.call("layers", layers::run);
    tally.call("generated files", generate::check);
    tally.call("conformance page", conformance::check_page);
    tally.cargo_test("pages", &mut workspace::tests(["pages"]))?;
    let mut doc = cargo();
    doc.args(["doc", "--workspace", "--no-deps", "--locked"]);
    doc.arg("--document-private-items");
    tally.check("documentation", doc.env("RUSTDOCFLAGS", "-D warnings"))?;
    Ok(())
}

/// Tests on real processes, each in network namespaces of its own. Those that measure are alone.
fn lab_tests(tally: &mut Tally) -> Result<()> {
    if !tally.check("programs for the lab", &mut workspace::builder())? {
        return Ok(());
    }
    let lab = |arguments: &[&str]| {
        let mut command = workspace::tests(["lab"]);
        command.arg("--").args(arguments);
        command.env("GETVPN_BIN_DIR", workspace::development_directory());
        command
    };
    let mut together = lab(&["--skip", "alone::", TOGETHER]);
    let mut alone = lab(&["alone::", "--test-threads=1"]);
    let outcome = tally
        .cargo_test("lab and interoperability tests", &mut together)
        .and_then(|_| tally.cargo_test("lab tests that measure", &mut alone));
    if interrupt::requested() {
        println!(
            "\nnote: the lab of a test may still be up: `kubectl-getvpn lab down` says which, and ends it"
        );
    }
    outcome.map(drop)
}

/// Tests on a cluster of their own, beside one that a user may have running.
fn cluster_tests(tally: &mut Tally, own: &cluster::Own) -> Result<()> {
    for like in Like::ALL {
        let outcome = match like {
            Like::Plain => on_cluster(tally, own),
            other => on_other_cluster(tally, own, other.name()),
        };
        // Also after Ctrl-C: nothing else looks for this cluster.
        tally.call("end of the cluster", || own.down());
        outcome?;
    }
    Ok(())
}

/// Cluster tests that cover a day's work and need no cluster for themselves: those that run on every kind of cluster.
const EVERYWHERE: &[&str] = &["injection::", "pod_life::", "quickstart::", "services::"];

/// The same getvpn on a cluster as others run it.
fn on_other_cluster(tally: &mut Tally, own: &cluster::Own, like: &str) -> Result<()> {
    let up = ["up", "--like", like];
    let name = |of: &str| format!("{of} as `{like}`");
    let ready = tally.check(&name("a cluster"), &mut own.xtask(&up))?
        && tally.check(
            &name("images and chart on a cluster"),
            &mut own.xtask(&["install", "--profile", "dev"]),
        )?;
    if ready {
        tally.cargo_test(&name("cluster tests"), &mut together_on(own, EVERYWHERE))?;
    }
    Ok(())
}

/// Cluster tests with these arguments.
fn on(own: &cluster::Own, arguments: &[&str]) -> Command {
    let mut command = workspace::tests(["cluster"]);
    command.args(["--", "--ignored"]).args(arguments);
    command.env("GETVPN_BIN_DIR", workspace::development_directory());
    own.environment(&mut command);
    command
}

/// Those of these cluster tests that can run side by side; of all, when none is named.
fn together_on(own: &cluster::Own, names: &[&str]) -> Command {
    let mut command = on(own, &["--show-output", "--test-threads=3"]);
    command.args(names);
    command.args(ALONE.iter().flat_map(|name| ["--skip", name]));
    command
}

fn on_cluster(tally: &mut Tally, own: &cluster::Own) -> Result<()> {
    tally.cargo_test("charts", own.environment(&mut workspace::tests(["chart"])))?;
    let ready = tally.check("a cluster for the tests", &mut own.xtask(&["up"]))?
        && tally.check(
            "images and chart",
            &mut own.xtask(&["install", "--profile", "dev"]),
        )?;
    if ready {
        tally.cargo_test(
            "admission rules, asked of the API server",
            own.environment(&mut workspace::tests(["cel_rules"])),
        )?;
        tally.cargo_test("cluster tests", &mut together_on(own, &[]))?;
        let mut tests = on(own, &["--nocapture", "--test-threads=1"]);
        tests.args(ALONE);
        if let Some(folder) = released::prepare(tally, own)? {
            tests.env("GETVPN_RELEASED", folder);
        }
        tally.cargo_test("cluster tests that need it for themselves", &mut tests)?;
    }
    Ok(())
}
