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
pub(crate) const PROGRAMS: [&str; 4] = ["gm-sidecar", "kubectl-getvpn", "keyserver", "operator"];

/// A set of crates with the direct dependencies of each.
pub(crate) struct Crates(BTreeMap<PackageId, (Package, BTreeSet<PackageId>)>);

impl Crates {
    /// Collects the crates linked into the shipped binaries on `architectures`, excluding build and
    /// dev dependencies.
    pub(crate) fn of_programs(architectures: &[Architecture]) -> Result<Self> {
        let mut crates = Self(BTreeMap::new());
        for architecture in architectures {
            crates.add(architecture.target(), &PROGRAMS)?;
        }
        Ok(crates)
    }

    /// Adds the crates linked into `binaries` on `target`.
    pub(crate) fn add(&mut self, target: &str, programs: &[&str]) -> Result<()> {
        let metadata = MetadataCommand::new()
            .current_dir(root())
            .other_options(["--locked".to_owned(), format!("--filter-platform={target}")])
            .exec()
            .context("cargo metadata")?;
        self.follow(&metadata, programs)
    }

    /// Adds `binaries` and their transitive dependencies.
    fn follow(&mut self, metadata: &Metadata, programs: &[&str]) -> Result<()> {
        let graph = metadata
            .resolve
            .as_ref()
            .context("cargo metadata returned no dependency graph")?;
        let ours = metadata.workspace_packages().into_iter();
        let mut next: Vec<&PackageId> = ours
            .filter(|package| programs.contains(&package.name.as_str()))
            .map(|package| &package.id)
            .collect();
        let mut seen = BTreeSet::new();
        while let Some(id) = next.pop() {
            if !seen.insert(id) {
                continue;
            }
            let needed: Vec<&PackageId> = built_in(&graph[id]).collect();
            let entry = self.0.entry(id.clone());
            let (_, all) = entry.or_insert_with(|| (metadata[id].clone(), BTreeSet::new()));
            all.extend(needed.iter().map(|id| (*id).clone()));
            next.extend(needed);
        }
        Ok(())
    }

    /// Iterates over all crates, sorted by name and version.
    fn iter(&self) -> impl Iterator<Item = &Package> {
        let mut sorted: Vec<&Package> = self.0.values().map(|(package, _)| package).collect();
        sorted.sort_by(|a, b| (&a.name, &a.version).cmp(&(&b.name, &b.version)));
        sorted.into_iter()
    }

    fn foreign(&self) -> impl Iterator<Item = &Package> {
        self.iter().filter(|package| package.source.is_some())
    }

    /// Returns the copyright notices and licence texts of third-party crates. Each distinct text
    /// appears once, after the names of the crates that use it.
    pub(crate) fn notices(&self) -> Result<String> {
        let mut texts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        let mut list = String::new();
        for package in self.foreign() {
            let name = format!("{} {}", package.name, package.version);
            let found = licence_files(package)?;
            let without = if found.is_empty() {
                let authors = package.authors.join(", ");
                format!("; by {authors}; the crate includes no licence text")
            } else {
                String::new()
            };
            list.push_str(&format!("  {name}: {}{without}\n", licence(package)?));
            for text in found {
                texts.entry(text).or_default().insert(name.clone());
            }
        }
        let mut whole = format!(
            "getvpn is under the licence in the file LICENSE. Its binaries include the following third-party software:\n\n{list}"
        );
        for (text, names) in texts {
            let names = Vec::from_iter(names).join(", ");
            let (rule, text) = ("=".repeat(80), text.trim());
            whole.push_str(&format!("\n{rule}\n{names}\n\n{text}\n"));
        }
        Ok(whole)
    }

    /// Returns a reproducible SBOM in CycloneDX 1.5 format.
    pub(crate) fn bill(
        &self,
        packages: &[(Architecture, BTreeSet<debian::Package>)],
    ) -> Result<Value> {
        let mut components = Vec::new();
        let mut dependencies = vec![json!({
            "ref": "getvpn",
            "dependsOn": self
                .iter()
                .filter(|package| PROGRAMS.contains(&package.name.as_str()))
                .map(reference)
                .collect::<Vec<_>>(),
        })];
        for (package, needed) in self.0.values() {
            components.push(json!({
                "type": "library",
                "bom-ref": reference(package),
                "name": package.name.as_str(),
                "version": package.version.to_string(),
                "licenses": [{ "expression": licence(package)? }],
                "purl": reference(package),
            }));
            let needed = needed.iter().filter_map(|id| self.0.get(id));
            dependencies.push(json!({
                "ref": reference(package),
                "dependsOn": needed.map(|(package, _)| reference(package)).collect::<BTreeSet<_>>(),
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
pub(crate) fn built_in(node: &Node) -> impl Iterator<Item = &PackageId> {
    let normal = node.deps.iter().filter(|dependency| {
        let mut kinds = dependency.dep_kinds.iter();
        kinds.any(|kind| kind.kind == DependencyKind::Normal)
    });
    normal.map(|dependency| &dependency.pkg)
}

fn reference(package: &Package) -> String {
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
    let directory = package
        .manifest_path
        .parent()
        .context("the manifest path has no parent directory")?;
    let mut files = Vec::new();
    for entry in std::fs::read_dir(directory).with_context(|| directory.to_string())? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name());
        let name = name.to_string_lossy().to_uppercase();
        let begins = [
            "LICENSE",
            "LICENCE",
            "COPYING",
            "COPYRIGHT",
            "NOTICE",
            "UNLICENSE",
        ];
        if path.is_file() && begins.iter().any(|begin| name.starts_with(begin)) {
            files.push(path);
        }
    }
    files.sort_unstable();
    files.iter().map(|file| text(file)).collect()
}

fn text(file: &Path) -> Result<String> {
    let octets = std::fs::read(file).with_context(|| file.display().to_string())?;
    Ok(String::from_utf8_lossy(&octets).replace("\r\n", "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bill_lists_every_crate_that_cargo_links_into_the_programs() {
        let own = Architecture::own().expect("known");
        let crates = Crates::of_programs(&[own]).expect("metadata");
        let bill = crates.bill(&[]).expect("a bill").to_string();
        let mut tree = crate::workspace::cargo();
        tree.args(["tree", "--locked", "--edges=normal", "--prefix=none"]);
        tree.args(["--format={p}", "--target", own.target()]);
        tree.args(PROGRAMS.map(|program| format!("--package={program}")));
        let said = processes::run(&mut tree).expect("cargo tree");
        let mut count = 0;
        for line in said.lines() {
            let Some((name, version)) = line.split_once(" v") else {
                continue;
            };
            let version = version.split(' ').next().unwrap_or_default();
            let listed = format!("\"pkg:cargo/{name}@{}\"", version.replace('+', "%2B"));
            assert!(bill.contains(&listed), "{listed} is missing");
            count += 1;
        }
        assert!(count > 200, "{said}");
        assert!(
            !bill.contains("pkg:cargo/proptest@"),
            "dev dependencies must not be in the SBOM"
        );
    }

    #[test]
    fn notices_name_every_crate_of_others_and_have_its_licence() {
        let own = Architecture::own().expect("known");
        let crates = Crates::of_programs(&[own]).expect("metadata");
        let notices = crates.notices().expect("notices");
        for package in crates.foreign() {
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
