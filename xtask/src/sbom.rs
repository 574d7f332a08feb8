//! Generates licence notices and a CycloneDX SBOM from the dependencies that `cargo metadata`
//! reports for the shipped binaries.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, bail};
use cargo_metadata::{DependencyKind, Metadata, MetadataCommand, Node, Package, PackageId};
use serde_json::{Value, json};

use crate::architecture::Architecture;
use crate::debian;
use crate::root;

/// Binaries included in a release.
pub(crate) const SHIPPED_BINARIES: [&str; 4] =
    ["gm-sidecar", "kubectl-getvpn", "keyserver", "operator"];

/// A set of crates with the direct dependencies of each.
pub(crate) struct CrateGraph(BTreeMap<PackageId, (Package, BTreeSet<PackageId>)>);

impl CrateGraph {
    /// Collects the crates linked into the shipped binaries on `architectures`, excluding build and
    /// dev dependencies.
    pub(crate) fn for_shipped_binaries(architectures: &[Architecture]) -> Result<Self> {
        let mut crates = Self(BTreeMap::new());
        for architecture in architectures {
            crates.add_target(architecture.target(), &SHIPPED_BINARIES)?;
        }
        Ok(crates)
    }

    /// Adds the crates linked into `binaries` on `target`.
    pub(crate) fn add_target(&mut self, target: &str, binaries: &[&str]) -> Result<()> {
        let metadata = MetadataCommand::new()
            .current_dir(root())
            .other_options(["--locked".to_owned(), format!("--filter-platform={target}")])
            .exec()
            .context("cargo metadata")?;
        self.add_transitive(&metadata, binaries)
    }

    /// Adds `binaries` and their transitive dependencies.
    fn add_transitive(&mut self, metadata: &Metadata, binaries: &[&str]) -> Result<()> {
        let graph =
            metadata.resolve.as_ref().context("cargo metadata returned no dependency graph")?;
        let workspace_packages = metadata.workspace_packages().into_iter();
        let mut pending: Vec<&PackageId> = workspace_packages
            .filter(|package| binaries.contains(&package.name.as_str()))
            .map(|package| &package.id)
            .collect();
        let mut seen = BTreeSet::new();
        while let Some(id) = pending.pop() {
            if !seen.insert(id) {
                continue;
            }
            let deps: Vec<&PackageId> = normal_dependencies(&graph[id]).collect();
            let entry = self.0.entry(id.clone());
            let (_, all) = entry.or_insert_with(|| (metadata[id].clone(), BTreeSet::new()));
            all.extend(deps.iter().map(|id| (*id).clone()));
            pending.extend(deps);
        }
        Ok(())
    }

    /// Iterates over all crates, sorted by name and version.
    fn iter(&self) -> impl Iterator<Item = &Package> {
        let mut sorted: Vec<&Package> = self.0.values().map(|(package, _)| package).collect();
        sorted.sort_by(|a, b| (&a.name, &a.version).cmp(&(&b.name, &b.version)));
        sorted.into_iter()
    }

    fn third_party(&self) -> impl Iterator<Item = &Package> {
        self.iter().filter(|package| package.source.is_some())
    }

    /// Returns the copyright notices and licence texts of third-party crates. Each distinct text
    /// appears once, after the names of the crates that use it.
    pub(crate) fn notices(&self) -> Result<String> {
        let mut texts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut list = String::new();
        for package in self.third_party() {
            let name = format!("{} {}", package.name, package.version);
            let found = licence_files(package)?;
            let no_text_note = if found.is_empty() {
                let authors = package.authors.join(", ");
                format!("; by {authors}; the crate includes no licence text")
            } else {
                String::new()
            };
            list.push_str(&format!("  {name}: {}{no_text_note}\n", licence(package)?));
            for text in found {
                texts.entry(text).or_default().insert(name.clone());
            }
        }
        let mut notices = format!(
            "getvpn is under the licence in the file LICENSE. Its binaries include the following third-party software:\n\n{list}"
        );
        for (text, names) in texts {
            let names = Vec::from_iter(names).join(", ");
            let rule = "=".repeat(80);
            let text = text.trim();
            notices.push_str(&format!("\n{rule}\n{names}\n\n{text}\n"));
        }
        Ok(notices)
    }

    /// Returns a reproducible SBOM in CycloneDX 1.5 format.
    pub(crate) fn to_sbom(
        &self,
        packages: &[(Architecture, BTreeSet<debian::Package>)],
    ) -> Result<Value> {
        let mut components = Vec::new();
        let mut dependencies = vec![json!({
            "ref": "getvpn",
            "dependsOn": self
                .iter()
                .filter(|package| SHIPPED_BINARIES.contains(&package.name.as_str()))
                .map(package_url)
                .collect::<Vec<_>>(),
        })];
        for (package, deps) in self.0.values() {
            components.push(json!({
                "type": "library",
                "bom-ref": package_url(package),
                "name": package.name.as_str(),
                "version": package.version.to_string(),
                "licenses": [{ "expression": licence(package)? }],
                "purl": package_url(package),
            }));
            let deps = deps.iter().filter_map(|id| self.0.get(id));
            dependencies.push(json!({
                "ref": package_url(package),
                "dependsOn": deps.map(|(package, _)| package_url(package)).collect::<BTreeSet<_>>(),
            }));
        }
        for (architecture, packages) in packages {
            for package in packages {
                // Percent-encode `+` and `:`, which are reserved in a package URL.
                let version = package.version.replace('+', "%2B").replace(':', "%3A");
                let name = format!(
                    "pkg:deb/debian/{}@{version}?arch={}",
                    package.name.replace('+', "%2B"),
                    architecture.name()
                );
                components.push(json!({
                    "type": "library",
                    "bom-ref": name,
                    "name": package.name,
                    "version": package.version,
                    "purl": name,
                }));
            }
        }
        Ok(json!({
            "bomFormat": "CycloneDX",
            "specVersion": "1.5",
            "version": 1,
            "metadata": { "component": {
                "type": "application",
                "bom-ref": "getvpn",
                "name": "getvpn",
                "version": crate::revision::version(),
                "licenses": [{ "expression": env!("CARGO_PKG_LICENSE") }],
            }},
            "components": components,
            "dependencies": dependencies,
        }))
    }
}

/// Returns a crate's normal dependencies, excluding build and dev dependencies.
pub(crate) fn normal_dependencies(node: &Node) -> impl Iterator<Item = &PackageId> {
    let normal = node.deps.iter().filter(|dependency| {
        let mut kinds = dependency.dep_kinds.iter();
        kinds.any(|kind| kind.kind == DependencyKind::Normal)
    });
    normal.map(|dependency| &dependency.pkg)
}

fn package_url(package: &Package) -> String {
    // Percent-encode the `+` that precedes SemVer build metadata.
    let version = package.version.to_string().replace('+', "%2B");
    format!("pkg:cargo/{}@{version}", package.name)
}

/// Returns the crate's licence as an SPDX expression, converting the legacy `/` separator to `OR`.
fn licence(package: &Package) -> Result<String> {
    let Some(licence) = &package.license else {
        bail!("the crate {} declares no licence", package.name);
    };
    let choices: Vec<&str> = licence.split('/').map(str::trim).collect();
    Ok(choices.join(" OR "))
}

/// Reads a crate's licence and notice files.
fn licence_files(package: &Package) -> Result<Vec<String>> {
    let directory =
        package.manifest_path.parent().context("the manifest path has no parent directory")?;
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| directory.to_string())? {
        let entry = entry?;
        let path = entry.path();
        let name = entry.file_name();
        let name = name.to_string_lossy().to_uppercase();
        let prefixes = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];
        if path.is_file() && prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            files.push(path);
        }
    }
    files.sort_unstable();
    files.iter().map(|file| read_normalized_text(file)).collect()
}

fn read_normalized_text(file: &Path) -> Result<String> {
    let bytes = std::fs::read(file).with_context(|| file.display().to_string())?;
    Ok(String::from_utf8_lossy(&bytes).replace("\r\n", "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sbom_lists_every_linked_crate() {
        let host = Architecture::host().expect("known");
        let crates = CrateGraph::for_shipped_binaries(&[host]).expect("metadata");
        let bill = crates.to_sbom(&[]).expect("a bill").to_string();
        let mut tree = crate::workspace::cargo();
        tree.args(["tree", "--locked", "--edges=normal", "--prefix=none"]);
        tree.args(["--format={p}", "--target", host.target()]);
        tree.args(SHIPPED_BINARIES.map(|program| format!("--package={program}")));
        let output = processes::run(&mut tree).expect("cargo tree");
        let mut count = 0;
        for line in output.lines() {
            let Some((name, version)) = line.split_once(" v") else {
                continue;
            };
            let version = version.split(' ').next().unwrap_or_default();
            let listed = format!("\"pkg:cargo/{name}@{}\"", version.replace('+', "%2B"));
            assert!(bill.contains(&listed), "{listed} is missing");
            count += 1;
        }
        assert!(count > 200, "{output}");
        assert!(!bill.contains("pkg:cargo/proptest@"), "dev dependencies must not be in the SBOM");
    }

    #[test]
    fn notices_cover_every_third_party_crate() {
        let host = Architecture::host().expect("known");
        let crates = CrateGraph::for_shipped_binaries(&[host]).expect("metadata");
        let notices = crates.notices().expect("notices");
        for package in crates.third_party() {
            let line = format!("\n  {} {}: ", package.name, package.version);
            assert!(notices.contains(&line), "{line}");
        }
        assert!(notices.contains("Permission is hereby granted"));
        assert!(
            !notices.contains("\n  gikev2 "),
            "workspace crates must not be listed as third-party"
        );
    }
}
