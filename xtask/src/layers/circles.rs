//! Modules that need each other: whoever reads one of them has to read all.
//!
//! Looks at what `use` statements and paths name, among the top modules of a crate. Tests do not
//! count.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

type Needs = BTreeMap<String, BTreeSet<String>>;

/// The circles among the modules of the crate whose sources are in `sources`.
pub(super) fn circles(sources: &Path) -> Result<Vec<String>> {
    let mut texts = BTreeMap::new();
    read(sources, &mut texts)?;
    let tests = |name: &str| {
        texts.values().any(|text: &String| {
            text.contains(&format!("#[cfg(test)]\nmod {name};"))
                || text.contains(&format!("#[cfg(test)]\npub(crate) mod {name};"))
        })
    };
    let mut needs = Needs::new();
    for (file, text) in &texts {
        let mut parts = file.trim_end_matches(".rs").split('/');
        let top = parts.next().unwrap_or_default();
        if matches!(top, "lib" | "main" | "bin") || file.split(['/', '.']).any(tests) {
            continue;
        }
        let named = needs.entry(top.to_owned()).or_default();
        named.extend(named_in(text).filter(|other| other != top));
    }
    let modules: BTreeSet<String> = needs.keys().cloned().collect();
    for named in needs.values_mut() {
        named.retain(|other| modules.contains(other));
    }
    Ok(found(&needs))
}

fn read(directory: &Path, texts: &mut BTreeMap<String, String>) -> Result<()> {
    let mut below = vec![directory.to_owned()];
    while let Some(folder) = below.pop() {
        for entry in fs::read_dir(&folder).with_context(|| folder.display().to_string())? {
            let path = entry?.path();
            if path.is_dir() {
                below.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path.strip_prefix(directory)?.to_string_lossy().into_owned();
                texts.insert(name, fs::read_to_string(&path)?);
            }
        }
    }
    Ok(())
}

/// What follows `crate::` in a source file, comments and the tests at its end left out.
fn named_in(text: &str) -> impl Iterator<Item = String> {
    let code = text.split("#[cfg(test)]\nmod tests {").next();
    let lines = code.unwrap_or_default().lines();
    let code: Vec<&str> = lines
        .map(|line| line.split("//").next().unwrap_or_default().trim())
        .collect();
    let code = code.join(" ");
    let mut names = Vec::new();
    for rest in code.split("crate::").skip(1) {
        match rest.strip_prefix('{') {
            None => names.extend(first_word(rest)),
            Some(list) => {
                let mut depth = 0;
                for item in list.split_inclusive([',', '{', '}']) {
                    if depth == 0 {
                        names.extend(first_word(item));
                    }
                    depth += i32::from(item.ends_with('{')) - i32::from(item.ends_with('}'));
                    if depth < 0 {
                        break;
                    }
                }
            }
        }
    }
    names.into_iter()
}

fn first_word(text: &str) -> Option<String> {
    let is_apart = |letter: char| !letter.is_alphanumeric() && letter != '_';
    let word = text.trim().split(is_apart).next()?;
    (!word.is_empty()).then(|| word.to_owned())
}

/// Every set of modules that reach each other.
fn found(needs: &Needs) -> Vec<String> {
    let reached = |from: &String| {
        let mut reached = BTreeSet::new();
        let mut next = vec![from];
        while let Some(module) = next.pop() {
            for other in needs.get(module).into_iter().flatten() {
                if reached.insert(other) {
                    next.push(other);
                }
            }
        }
        reached
    };
    let reach: BTreeMap<&String, BTreeSet<&String>> = needs
        .keys()
        .map(|module| (module, reached(module)))
        .collect();
    let circles: BTreeSet<Vec<&str>> = reach
        .iter()
        .filter(|(module, reached)| reached.contains(*module))
        .map(|(module, reached)| {
            let back = reached
                .iter()
                .filter(|other| reach[*other].contains(module));
            back.map(|other| other.as_str()).collect()
        })
        .collect();
    circles
        .into_iter()
        .map(|circle| format!("{} need each other", circle.join(", ")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(files: &[(&str, &str)]) -> Vec<String> {
        let directory = tempfile::tempdir().expect("a directory");
        for (name, text) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().expect("a folder")).expect("made");
            fs::write(path, text).expect("written");
        }
        circles(directory.path()).expect("read")
    }

    #[test]
    fn modules_that_need_each_other_are_found_however_they_are_named() {
        let found = of(&[
            ("lib.rs", "pub mod a;\npub mod b;\npub mod c;\n"),
            (
                "a.rs",
                "use crate::{\n    c::{self, b},\n    b::Thing,\n};\n",
            ),
            ("b/mod.rs", "mod deep;\n"),
            ("b/deep.rs", "fn f() { crate::a::g() }\n"),
            (
                "c.rs",
                "// use crate::a;\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}\n",
            ),
        ]);
        assert_eq!(found, ["a, b need each other"]);
        assert!(of(&[("a.rs", "use crate::b;\n"), ("b.rs", "use std::fmt;\n")]).is_empty());
    }
}
