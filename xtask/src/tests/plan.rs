//! Assigns every check and test to a tier and a suite.

use std::process::Command;

use anyhow::Result;

use crate::nextest::{Ignored, Stage};
use crate::stage::TestRun;
use crate::workspace::{self, cargo};
use crate::{conformance, generate, layers, licences, release, windows};

/// How much a run covers. Each tier includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    /// Needs neither root nor real time, so the load on the machine does not affect the result.
    Check,
    Test,
    All,
}

impl Tier {
    pub(super) fn next(self) -> Option<Self> {
        match self {
            Self::Check => Some(Self::Test),
            Self::Test => Some(Self::All),
            Self::All => None,
        }
    }

    /// Returns the crates that the tier does not build. A conformance row needs `benchmarks`.
    pub(super) fn excluded_crates(self) -> &'static [&'static str] {
        match self {
            Self::Check => &["benchmarks", "soak"],
            Self::Test => &["soak"],
            Self::All => &[],
        }
    }

    pub(super) fn command(self) -> &'static str {
        match self {
            Self::Check => "cargo xtask check",
            Self::Test => "cargo xtask test",
            Self::All => "cargo xtask test --all",
        }
    }
}

/// Test suites that `--only` can select.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Suite {
    /// Format, lints, layers, generated files, documentation, licences
    Static,
    /// The tests of each crate, the simulation, and instruction counts
    Unit,
    /// Tests on real processes in network namespaces, and with independent tools
    Lab,
    /// Chart tests, and tests on temporary local Kubernetes clusters
    Cluster,
    /// Tests on two linked clusters
    Links,
    /// Reboots of a node and a host under QEMU
    Vm,
    /// A release that is pushed to a local registry and installed from there
    Publish,
    /// Hosts with the `nft` of other Debian releases, and pods beside it
    Nft,
    /// Upgrades from each release, like `cargo xtask test-upgrade`
    Upgrade,
}

/// The kinds of cluster that tests run on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Plain,
    Production,
    /// A plain cluster that other tests have not used.
    ForVms,
}

pub(super) struct Step {
    pub(super) tier: Tier,
    pub(super) suite: Suite,
    pub(super) name: &'static str,
    pub(super) action: Action,
}

pub(super) enum Action {
    Check(Checker),
    Test(Stage),
    /// Consecutive steps with the same shape share one cluster.
    TestOn(Shape, Stage),
    Soak,
    Vms(Stage),
    OtherNft,
    Published,
    TwoClusters,
    Upgrades,
}

/// An action that needs no test binaries.
pub(super) enum Checker {
    Function(fn() -> Result<()>),
    Program(Command),
    Licences,
}

impl Checker {
    pub(super) fn run(&self, name: &str, run: &TestRun) -> Result<()> {
        match self {
            Self::Function(function) => _ = run.check_fn(name, function),
            Self::Program(command) => _ = run.check_command(name, command)?,
            Self::Licences => licences::check(run)?,
        }
        Ok(())
    }
}

// Nextest filtersets. They name binaries and modules, so renaming a test never moves it.
const PAGES: &str = "binary_id(e2e::pages)";
const CHARTS: &str = "binary_id(e2e::chart)";
const SIMULATION: &str = "(binary_id(simulation::worlds) | binary_id(cluster-simulation::seeds))";
const LAB: &str = "binary_id(e2e::lab)";
const CLUSTER: &str = "binary_id(e2e::cluster)";
/// Tests that run key servers in real time, and all tests that must run alone.
const REAL_TIME: &str = "binary_id(keyserver::keyserver) - test(/^(check|storage|storage_damage)::/) \
    | binary_id(benchmarks::key_server_load) | test(/(^|::)alone::/)";
/// Modules whose ignored tests need other programs, but not root.
const TOOLS_ONLY: &str = "package(xtask) | binary_id(gdoi::gdoi) \
    | binary_id(keyserver) & test(/^signing_key::/)";
const WIRE_FORMATS: &str = "test(/^interop_(esp|ike_tshark|inband_rekey|openssl)::/)";
/// Lab tests that wait for minutes. The simulation and the alerts' rule tests cover their logic.
const LONG_LAB: &str =
    "test(/^(install_script|netns_(gdoi_members|partition|restore)::alone|alone::netns_alerts)::/)";
/// `cargo xtask test-kernel` runs these lab tests.
const STOCK_KERNEL: &str = "test(/^stock_kernel::/)";
pub(super) const BESIDE_NEWER_NFT: &str =
    "binary_id(gm-sidecar-member) & test(/::beside_newer_nft::/)";
/// Unit tests of the CEL rules, which run again to show that a real API server agrees.
const CEL_RULES: &str = "binary_id(crds::cel_rules)";
/// Cluster tests that take minutes each. The last reads the audit log of all others.
const LONG_SCENARIOS: &str = "test(/^(applications::quickstart|audit|company_ca|diagnosis|emergency_exit|gitops|hosts|key_servers|label_policy|node_failures|pair_keys|plugin_policies|routers|start_order|tenants|udp_responses|uninstallation|used_permissions)::alone::/)";
const OWN_CLUSTER: &str = "test(/^(announcements|commands|linked_upgrade|links|production|published|upgrade|vm|whole_cluster)::/)";
const ON_PRODUCTION: &str =
    "test(/^(announcements|injection|pod_life|production|quickstart|services)::/)";

const LINTS: &str = "lints";
const SIMULATIONS: &str = "simulation";
const TESTS_IN_REAL_TIME: &str = "tests in real time";
const LAB_TESTS: &str = "lab tests";

/// Returns all steps in the order in which they run.
#[rustfmt::skip]
pub(super) fn steps() -> Vec<Step> {
    use Action::{OtherNft, Published, Soak, TestOn, TwoClusters, Upgrades, Vms};
    use Shape::{Plain, Production};
    use Suite::{Cluster, Lab, Links, Nft, Publish, Static, Unit, Upgrade, Vm};
    use Tier::{All, Check, Test};

    // Subtract, so that a new test binary runs without being listed here.
    let crates = format!("not ({PAGES} | {CHARTS} | {SIMULATION} | {LAB} | {CLUSTER})");
    let unit = format!("({crates}) - ({REAL_TIME})");
    let call = |function| Action::Check(Checker::Function(function));
    let run = |command| Action::Check(Checker::Program(command));
    let tests = |filter: &str| Action::Test(Stage::new(filter));
    let some = |ignored, filter: &str| Action::Test(Stage::new(filter).ignored(ignored));
    // These tests create objects with the same names.
    let cel_rules = || Stage::new(CEL_RULES).threads(1);
    let cluster = |filter: String| Stage::new(&format!("{CLUSTER} {filter}"));
    [
        (Check, Static, "format", run(cargo_with("fmt --all --check"))),
        (Check, Static, "layers", call(layers::run)),
        (Check, Static, "conformance page", call(conformance::check_page)),
        (Check, Static, "licences", Action::Check(Checker::Licences)),
        (Check, Static, LINTS, run(cargo_with("clippy --workspace --all-targets --locked -- -Dwarnings"))),
        (Check, Unit, "unit tests", some(Ignored::Exclude, &unit)),
        (Check, Unit, "unit tests with other programs", some(Ignored::Only, &format!("({unit}) & ({TOOLS_ONLY})"))),
        (Check, Static, "pages", tests(PAGES)),
        (Check, Static, "generated files", call(generate::check)),
        (Check, Cluster, "charts", tests(CHARTS)),
        (Check, Lab, "wire formats", tests(&format!("{LAB} & {WIRE_FORMATS}"))),
        (Check, Unit, "examples in the documentation", run(cargo_with("test --workspace --locked --doc"))),
        (Check, Unit, SIMULATIONS, tests(SIMULATION)),

        (Test, Unit, "tests that need root", some(Ignored::Only, &format!("({unit}) - ({TOOLS_ONLY}) - ({BESIDE_NEWER_NFT})"))),
        (Test, Unit, TESTS_IN_REAL_TIME, tests(&format!("({crates}) & ({REAL_TIME})"))),
        (Test, Lab, LAB_TESTS, tests(&format!("{LAB} - {WIRE_FORMATS} - {STOCK_KERNEL} - {LONG_LAB}"))),
        (Test, Cluster, "validation rules on an API server", TestOn(Plain, cel_rules())),
        (Test, Cluster, "cluster tests", TestOn(Plain, cluster(format!("- {LONG_SCENARIOS} - {OWN_CLUSTER}")))),

        (All, Cluster, "long cluster scenarios", TestOn(Plain, cluster(format!("& {LONG_SCENARIOS}")))),
        (All, Lab, "long lab tests", tests(&format!("{LAB} & {LONG_LAB}"))),
        (All, Cluster, "validation rules like production", TestOn(Production, cel_rules())),
        (All, Cluster, "cluster tests like production", TestOn(Production, cluster(format!("& {ON_PRODUCTION}")))),
        (All, Cluster, "a short soak test", Soak),
        (All, Links, "links between two clusters", TwoClusters),
        (All, Vm, "reboots of a node and a host", Vms(cluster("& test(/^vm::/)".to_owned()).env("NEXTEST_SUCCESS_OUTPUT", "final"))),
        (All, Nft, "other versions of nft", OtherNft),
        (All, Publish, "an installation from a registry", Published),
        (All, Unit, "instruction counts", run(instruction_counts())),
        // A workspace build enables every feature of this public crate.
        (All, Static, "crds with default features", run(cargo_with("check --package crds --locked"))),
        (All, Static, "kubectl plugin for Windows", run(windows::clippy_command(windows::TARGET))),
        (All, Static, "kubectl plugin for macOS", run(windows::clippy_command(release::MACOS_TARGET))),
        (All, Static, "API documentation", run(documentation())),
        // This step is last, because it rebuilds the programs with another version.
        (All, Upgrade, "upgrades from each release", Upgrades),
    ]
    .map(|(tier, suite, name, action)| Step { tier, suite, name, action })
    .into()
}

impl Step {
    /// Returns the third-party programs that the step needs.
    pub(super) fn required_tools(&self) -> impl Iterator<Item = &'static str> {
        match (self.suite, self.tier) {
            (Suite::Static, _) => "git",
            (Suite::Unit | Suite::Lab, Tier::Check) => "git openssl python3 tshark",
            (Suite::Unit, Tier::Test) => "chromium dot ip nft prometheus promtool python3 runc tshark",
            (Suite::Unit, Tier::All) => "valgrind",
            (Suite::Lab, Tier::All) => "apt-get containerd curl ip nft ping podman prometheus promtool runc",
            (Suite::Lab, _) => {
                "bird charon-systemd curl ip keepalived nft ping prometheus promtool swanctl"
            }
            (Suite::Vm, _) => "busybox debootstrap dnsmasq mkfs.ext4 qemu-system-x86_64 systemctl",
            (Suite::Links, _) => "busybox conntrack ip nft python3",
            (Suite::Publish, _) => "busybox docker-registry skopeo",
            (Suite::Nft, _) => "bird curl ip keepalived nft ping",
            (Suite::Cluster, Tier::Check) => "lua5.4 promtool",
            // `cluster::check_prerequisites` checks for the tools that the cluster itself needs.
            (Suite::Cluster | Suite::Upgrade, _) => {
                "avahi-daemon busybox conntrack curl dnsmasq etcdctl iperf3 ping prometheus python3 vsftpd"
            }
        }
        .split(' ')
    }

    pub(super) fn mostly_waits(&self) -> bool {
        [TESTS_IN_REAL_TIME, LAB_TESTS].contains(&self.name)
    }

    /// Returns whether the step only computes, so that it can use the time in which others wait.
    pub(super) fn can_run_when_idle(&self) -> bool {
        [LINTS, SIMULATIONS].contains(&self.name)
    }

    pub(super) fn needs_application_image(&self) -> bool {
        self.tier == Tier::All && self.shape() == Some(Shape::Plain)
    }

    pub(super) fn shape(&self) -> Option<Shape> {
        match self.action {
            Action::TestOn(shape, _) => Some(shape),
            Action::Vms(_) => Some(Shape::ForVms),
            _ => None,
        }
    }
}

fn cargo_with(arguments: &str) -> Command {
    let mut command = cargo();
    command.args(arguments.split(' '));
    command
}

fn instruction_counts() -> Command {
    let mut command = workspace::xtask();
    command.arg("instructions");
    command
}

fn documentation() -> Command {
    let mut command = cargo_with("doc --workspace --no-deps --locked --document-private-items");
    command.env("RUSTDOCFLAGS", "-D warnings");
    command
}
