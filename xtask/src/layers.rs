//! `cargo xtask layers`: the direction of dependencies among crates and modules, and the purity of
//! the cores.
//!
//! Reads `cargo metadata`, so it judges what cargo would build and not what a document says.

mod circles;

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, bail};
use cargo_metadata::{Metadata, MetadataCommand};

use crate::root;
use crate::sbom::normal_dependencies;

/// Which workspace crates each crate may depend on. A crate that is not named here fails.
const ALLOWED: &[(&str, &[&str])] = &[
    ("crds", &[]),
    ("gikev2", &[]),
    ("processes", &[]),
    ("runtime", &[]),
    ("e2e-cluster", &["processes"]),
    ("gdoi", &["gikev2"]),
    ("test-support", &["gdoi", "gikev2"]),
    ("gm-core", &["crds", "gdoi", "gikev2"]),
    ("keyserver-core", &["crds", "gdoi", "gikev2"]),
    ("operator-core", &["crds"]),
    (
        "gm-sidecar",
        &["crds", "gdoi", "gikev2", "gm-core", "runtime"],
    ),
    (
        "keyserver",
        &["crds", "gdoi", "gikev2", "keyserver-core", "runtime"],
    ),
    ("operator", &["crds", "operator-core", "runtime"]),
    (
        "testbed",
        &["crds", "operator-core", "processes", "runtime"],
    ),
    (
        "kubectl-getvpn",
        &["crds", "operator-core", "runtime", "testbed"],
    ),
    (
        "instructions",
        &["crds", "gikev2", "gm-core", "keyserver-core"],
    ),
    (
        "e2e-exposition",
        &["gm-sidecar", "keyserver", "operator", "runtime"],
    ),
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
            "keyserver",
            "keyserver-core",
            "kubectl-getvpn",
            "operator",
            "operator-core",
            "processes",
            "runtime",
            "testbed",
        ],
    ),
    ("xtask", &["e2e-cluster", "processes"]),
];

/// Crates that decide and never act.
const PURE: &[&str] = &["gdoi", "gikev2", "gm-core", "keyserver-core"];

/// What a pure crate may not reach, and why.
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

/// Checks the workspace that this program belongs to.
pub(crate) fn run() -> Result<()> {
    let metadata = MetadataCommand::new()
        .current_dir(root())
        .exec()
        .context("cargo metadata failed")?;
    let mut faults = faults(&metadata)?;
    faults.extend(unexplained()?);
    for package in metadata.workspace_packages() {
        let sources = package.manifest_path.with_file_name("src");
        let circles = circles::circles(sources.as_std_path())?.into_iter();
        faults.extend(circles.map(|circle| format!("{}: {circle}", package.name)));
    }
    if faults.is_empty() {
        println!(
            "layers: {} crates, every dependency in the allowed direction, no circle",
            ALLOWED.len()
        );
        return Ok(());
    }
    for fault in &faults {
        eprintln!("layers: {fault}");
    }
    bail!(
        "{} dependencies break the architecture (ARCHITECTURE.md, \"Layers\")",
        faults.len()
    )
}

/// Third-party crates of the root table that `docs/explanation/dependencies.md` does not justify.
fn unexplained() -> Result<Vec<String>> {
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

fn faults(metadata: &Metadata) -> Result<Vec<String>> {
    let resolve = metadata
        .resolve
        .as_ref()
        .context("cargo metadata resolved nothing")?;

    let mut faults = Vec::new();
    for id in &metadata.workspace_members {
        let from = metadata[id].name.as_str();
        let Some((_, allowed)) = ALLOWED.iter().find(|(member, _)| *member == from) else {
            faults.push(format!(
                "{from} is not in the table of layers (xtask/src/layers.rs)"
            ));
            continue;
        };
        for needed in normal_dependencies(&resolve[id]) {
            let to = metadata[needed].name.as_str();
            if metadata.workspace_members.contains(needed) && !allowed.contains(&to) {
                faults.push(format!("{from} may not depend on {to}"));
            }
        }
        if PURE.contains(&from) {
            faults.extend(impure(from)?);
        }
    }
    Ok(faults)
}

/// Every impure crate that `package` reaches with the features it asks for itself.
///
/// `cargo metadata` joins the features of the whole workspace, so a random source that only a
/// program switches on would show under a core too; `cargo tree -p` resolves the package alone.
fn impure(package: &str) -> Result<Vec<String>> {
    let output = Command::new(env!("CARGO"))
        .current_dir(root())
        .args([
            "tree", "--locked", "-p", package, "-e", "normal", "--prefix", "none", "-f", "{p}",
        ])
        .output()
        .context("cannot start cargo tree")?;
    if !output.status.success() {
        bail!(
            "cargo tree -p {package}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
    let tree = String::from_utf8_lossy(&output.stdout);
    let reached: BTreeSet<&str> = tree
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    Ok(IMPURE
        .iter()
        .filter(|(name, _)| reached.contains(name))
        .map(|(name, why)| {
            format!("{package} reaches {name}, which {why}: a pure crate may not (see `cargo tree -p {package} -i {name}`)")
        })
        .collect())
}
