//! Finds sibling modules that import each other in a cycle.
//!
//! A module counts together with its submodules, and re-exports are followed to the defining file.
//! A module and its own submodules may use each other. Test modules are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

/// Segments of a Rust path. The crate root has none.
type ModulePath = Vec<String>;
/// The paths that each module's source file mentions.
type Imports = BTreeMap<ModulePath, Vec<ModulePath>>;
/// The siblings that each module depends on.
type Graph = BTreeMap<String, BTreeSet<String>>;

/// Maximum number of re-exports that are followed for one path.
const MAX_REEXPORTS: usize = 8;

/// Returns a description of each cycle in the crate whose sources are in `directory`.
pub(super) fn find(directory: &Path) -> Result<Vec<String>> {
    let mut imports = Imports::new();
    read_modules(directory, &[], &mut imports)?;
    let mut graph = Graph::new();
    for (module, paths) in &imports {
        for path in paths {
            let target = resolve(&imports, module, path, MAX_REEXPORTS);
            if let Some(depth) = module.iter().zip(&target).position(|(a, b)| a != b) {
                let dependencies = graph.entry(module[..=depth].join("::")).or_default();
                dependencies.insert(target[..=depth].join("::"));
            }
        }
    }
    Ok(describe_cycles(&graph))
}

fn read_modules(directory: &Path, parent: &[String], imports: &mut Imports) -> Result<()> {
    let context = || format!("cannot read {}", directory.display());
    for entry in fs::read_dir(directory).with_context(context)? {
        let path = entry?.path();
        let name = path.file_stem().unwrap_or_default().to_string_lossy();
        let module = match &*name {
            "tests" | "test_support" | "bin" => continue,
            "lib" | "main" => parent.to_vec(),
            _ => [parent, &[name.into_owned()]].concat(),
        };
        if path.is_dir() {
            read_modules(&path, &module, imports)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let paths = parse_paths(&fs::read_to_string(&path)?);
            imports.entry(module).or_default().extend(paths);
        }
    }
    Ok(())
}

/// Returns the paths of two or more segments in `source`, with `use` lists expanded.
fn parse_paths(source: &str) -> Vec<ModulePath> {
    let code: String = source
        .lines()
        .take_while(|line| !line.ends_with("mod tests {"))
        .flat_map(|line| [line.split("//").next().unwrap_or_default(), "\n"])
        .collect();
    let mut paths = Vec::new();
    let mut prefixes: Vec<String> = Vec::new();
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_' && c != ':';
    for piece in code.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        if piece.ends_with("::{") {
            prefixes.push(word.to_owned());
            continue;
        }
        let path = prefixes.concat() + word;
        if !word.is_empty() && path.contains("::") {
            paths.push(path.split("::").map(str::to_owned).collect());
        }
        if piece.ends_with('}') {
            prefixes.pop();
        }
    }
    paths
}

/// Returns the module that defines `path`, which is written in the module `from`.
fn resolve(imports: &Imports, from: &[String], path: &[String], limit: usize) -> ModulePath {
    let mut module = from.to_vec();
    for segment in path {
        match segment.as_str() {
            "crate" => module.clear(),
            "super" => drop(module.pop()),
            "self" => {}
            _ => {
                module.push(segment.clone());
                if imports.contains_key(&module) {
                    continue;
                }
                module.pop();
                if module == from || limit == 0 {
                    break;
                }
                let mut paths = imports.get(&module).into_iter().flatten();
                return match paths.find(|path| path.last() == Some(segment)) {
                    Some(reexport) => resolve(imports, &module, reexport, limit - 1),
                    None => module,
                };
            }
        }
    }
    module
}

/// Describes every strongly connected component of `graph`.
fn describe_cycles(graph: &Graph) -> Vec<String> {
    let reachable = |from: &str| {
        let mut visited = BTreeSet::new();
        let mut pending = vec![from];
        while let Some(module) = pending.pop() {
            for next in graph.get(module).into_iter().flatten() {
                if visited.insert(next.as_str()) {
                    pending.push(next);
                }
            }
        }
        visited
    };
    let mut cycles = BTreeSet::new();
    for module in graph.keys() {
        let mut cycle = Vec::from_iter(reachable(module));
        cycle.retain(|other| reachable(other).contains(module.as_str()));
        if !cycle.is_empty() {
            cycles.insert(format!("{} depend on each other", cycle.join(", ")));
        }
    }
    cycles.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles_in(files: &[(&str, &str)]) -> Vec<String> {
        let directory = tempfile::tempdir().expect("a directory");
        for (name, source) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            fs::write(path, source).expect("written");
        }
        find(directory.path()).expect("read")
    }

    #[test]
    fn finds_cycles_through_submodules_and_ignores_comments_and_tests() {
        let cycles = cycles_in(&[
            ("lib.rs", "pub mod a;\npub mod b;\npub mod c;\n"),
            ("a.rs", "use crate::{\n    c::{self, b},\n    b::Thing,\n};\n"),
            ("b.rs", "mod deep;\n"),
            ("b/deep.rs", "fn f() { crate::a::g() }\n"),
            ("c.rs", "// use crate::a;\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}\n"),
        ]);
        assert_eq!(cycles, ["a, b depend on each other"]);
    }

    #[test]
    fn finds_cycles_between_nested_files_through_reexports() {
        let cycles = |spi| {
            cycles_in(&[
                ("wire.rs", "pub use header::Header;\nstruct Shared;\n"),
                ("wire/header.rs", "use super::spi::Spi;\n"),
                ("wire/spi.rs", spi),
            ])
        };
        assert_eq!(
            cycles("use crate::wire::Header;\n"),
            ["wire::header, wire::spi depend on each other"]
        );
        assert!(cycles("use super::Shared;\n").is_empty());
    }
}
