//! `cargo xtask layers`: checks the direction of dependencies among crates and modules, and that
//! the cores do no I/O.

mod cycles;

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, bail};
use cargo_metadata::{Metadata, MetadataCommand};

use crate::root;
use crate::sbom::normal_dependencies;

/// The workspace crates that each crate may depend on. Every crate must be listed.
const ALLOWED: &[(&str, &[&str])] = &[
    ("crds-base", &[]),
    ("crds", &["crds-base"]),
    ("gikev2", &[]),
    ("processes", &[]),
    ("runtime", &[]),
    ("e2e-cluster", &["processes"]),
    ("gdoi", &["gikev2"]),
    ("test-support", &["gdoi", "gikev2"]),
    ("gm-core", &["crds", "gdoi", "gikev2"]),
    ("gm-feed", &["crds", "gikev2", "gm-core"]),
    ("gm-firewall", &["crds", "gm-core", "gm-feed"]),
    ("keyserver-core", &["crds-base", "gdoi", "gikev2"]),
    ("operator-core", &["crds"]),
    (
        "gm-sidecar-member",
        &["crds", "gdoi", "gikev2", "gm-core", "gm-feed", "gm-firewall", "runtime"],
    ),
    (
        "gm-sidecar-agent",
        &["crds", "gikev2", "gm-core", "gm-feed", "gm-sidecar-member", "operator-core", "runtime"],
    ),
    (
        "gm-sidecar",
        &[
            "crds",
            "gikev2",
            "gm-core",
            "gm-firewall",
            "gm-sidecar-agent",
            "gm-sidecar-member",
            "runtime",
        ],
    ),
    ("keyserver", &["crds", "gdoi", "gikev2", "keyserver-core", "runtime"]),
    ("key-servers", &["crds", "gikev2", "keyserver", "processes", "runtime", "test-support"]),
    ("operator", &["crds", "gikev2", "operator-core", "runtime"]),
    ("testbed", &["crds", "operator-core", "processes", "runtime", "sites"]),
    ("sites", &["crds", "gikev2", "operator-core", "runtime"]),
    ("kubectl-getvpn", &["crds", "gikev2", "operator-core", "runtime", "sites", "testbed"]),
    ("instructions", &["crds", "gikev2", "gm-core", "keyserver-core"]),
    ("e2e-exposition", &["gm-sidecar-member", "keyserver", "operator", "runtime"]),
    (
        "e2e",
        &[
            "crds",
            "e2e-cluster",
            "e2e-exposition",
            "gdoi",
            "gikev2",
            "gm-core",
            "gm-sidecar",
            "gm-sidecar-member",
            "keyserver",
            "keyserver-core",
            "kubectl-getvpn",
            "operator",
            "operator-core",
            "processes",
            "runtime",
            "simulation",
            "sites",
            "test-support",
            "testbed",
        ],
    ),
    (
        "benchmarks",
        &[
            "crds",
            "e2e",
            "e2e-cluster",
            "gikev2",
            "gm-sidecar-member",
            "key-servers",
            "keyserver",
            "operator-core",
            "processes",
            "runtime",
            "sites",
            "testbed",
        ],
    ),
    (
        "simulation",
        &["crds", "gdoi", "gikev2", "gm-core", "gm-sidecar-member", "keyserver-core", "runtime"],
    ),
    ("cluster-simulation", &["crds", "gm-core", "gm-feed", "gm-firewall", "operator-core"]),
    (
        "fuzz",
        &[
            "crds",
            "gdoi",
            "gikev2",
            "keyserver",
            "keyserver-core",
            "kubectl-getvpn",
            "operator",
            "operator-core",
            "runtime",
            "simulation",
        ],
    ),
    ("soak", &["crds", "e2e", "e2e-cluster", "operator-core", "processes", "runtime", "testbed"]),
    ("core-tests", &["crds", "gdoi", "gikev2", "gm-core", "keyserver-core", "test-support"]),
    ("xtask", &["e2e-cluster", "processes"]),
];

/// Crates that must not use I/O, clocks or the operating system's entropy.
const PURE: &[&str] =
    &["gdoi", "gikev2", "gm-core", "gm-feed", "gm-firewall", "keyserver-core", "operator-core"];

/// Attribute with which a pure crate enables the lists of `clippy.toml`, without whitespace.
const PURITY_LINTS: &str = "#![cfg_attr(not(test),forbid(clippy::disallowed_macros,clippy::disallowed_methods,clippy::disallowed_types))]";

/// Crates that a pure crate must not depend on, each with the reason.
const IMPURE: &[(&str, &str)] = &[
    ("getrandom", "reads the operating system's random source"),
    ("hyper", "does network I/O"),
    ("kube-client", "does network I/O"),
    ("mio", "does I/O"),
    ("opentelemetry", "is a tracing backend"),
    ("rand", "reads the operating system's random source"),
    ("reqwest", "does network I/O"),
    ("ring", "reads the operating system's random source"),
    ("socket2", "opens sockets"),
    ("tokio", "is an I/O runtime"),
    ("tracing-subscriber", "is a logging backend"),
];

/// Runs all checks and prints each violation.
pub(crate) fn run() -> Result<()> {
    let metadata =
        MetadataCommand::new().current_dir(root()).exec().context("cargo metadata failed")?;
    let mut violations = check_crates(&metadata)?;
    violations.extend(check_dependencies_page()?);
    for package in metadata.workspace_packages() {
        let sources = package.manifest_path.with_file_name("src");
        if !sources.exists() {
            continue;
        }
        let cycles = cycles::find(sources.as_std_path())?.into_iter();
        violations.extend(cycles.map(|cycle| format!("{}: {cycle}", package.name)));
    }
    if violations.is_empty() {
        println!(
            "layers: {} crates, every dependency in the allowed direction, no cycle",
            ALLOWED.len()
        );
        return Ok(());
    }
    for violation in &violations {
        eprintln!("layers: {violation}");
    }
    bail!("{} dependencies break the architecture (ARCHITECTURE.md, \"Layers\")", violations.len())
}

/// Reports the third-party workspace dependencies that the dependencies page does not list.
fn check_dependencies_page() -> Result<Vec<String>> {
    const PAGE: &str = "docs/explanation/dependencies.md";
    let manifest = std::fs::read_to_string(root().join("Cargo.toml"))?;
    let page = std::fs::read_to_string(root().join(PAGE))?;
    let table = manifest
        .split_once("[workspace.dependencies]")
        .and_then(|(_, rest)| rest.split_once("\n["))
        .map(|(table, _)| table)
        .context("Cargo.toml has no [workspace.dependencies] table")?;
    Ok(table
        .lines()
        .filter_map(|line| line.split_once(" = "))
        .filter(|(name, value)| !name.starts_with('#') && !value.contains("path ="))
        .filter(|(name, _)| !page.contains(&format!("`{name}`")))
        .map(|(name, _)| format!("{name} is not justified in {PAGE}"))
        .collect())
}

fn check_crates(metadata: &Metadata) -> Result<Vec<String>> {
    let resolve = metadata.resolve.as_ref().context("cargo metadata resolved nothing")?;

    let mut violations = Vec::new();
    for id in &metadata.workspace_members {
        let from = metadata[id].name.as_str();
        let Some((_, allowed)) = ALLOWED.iter().find(|(member, _)| *member == from) else {
            violations.push(format!("{from} is not in the table of layers (xtask/src/layers.rs)"));
            continue;
        };
        for dependency in normal_dependencies(&resolve[id]) {
            let to = metadata[dependency].name.as_str();
            if metadata.workspace_members.contains(dependency) && !allowed.contains(&to) {
                violations.push(format!("{from} may not depend on {to}"));
            }
        }
        if PURE.contains(&from) {
            violations.extend(check_pure_dependencies(from)?);
            let lib = metadata[id].manifest_path.with_file_name("src/lib.rs");
            let source: String = std::fs::read_to_string(&lib)?.split_whitespace().collect();
            if !source.contains(PURITY_LINTS) {
                violations.push(format!("{lib} lacks the attribute {PURITY_LINTS}"));
            }
        } else if from.ends_with("-core") {
            violations.push(format!("{from} is missing from PURE (xtask/src/layers.rs)"));
        }
    }
    Ok(violations)
}

/// Reports the crates of [`IMPURE`] that `package` depends on, directly or indirectly.
///
/// This runs `cargo tree -p`, which resolves features for the package alone. `cargo metadata`
/// unifies them across the workspace, and would report features that only a binary enables.
fn check_pure_dependencies(package: &str) -> Result<Vec<String>> {
    let output = Command::new(env!("CARGO"))
        .current_dir(root())
        .args(["tree", "--locked", "-p", package, "-e", "normal", "--prefix", "none", "-f", "{p}"])
        .output()
        .context("cannot start cargo tree")?;
    if !output.status.success() {
        bail!("cargo tree -p {package}: {}", String::from_utf8_lossy(&output.stderr));
    }
    let tree = String::from_utf8_lossy(&output.stdout);
    let dependencies: BTreeSet<&str> =
        tree.lines().filter_map(|line| line.split_whitespace().next()).collect();
    Ok(IMPURE
        .iter()
        .filter(|(name, _)| dependencies.contains(name))
        .map(|(name, reason)| {
            format!("the pure crate {package} depends on {name}, which {reason} (see `cargo tree -p {package} -i {name}`)")
        })
        .collect())
}
