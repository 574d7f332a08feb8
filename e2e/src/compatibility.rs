//! Checks this build's public interface against the interface of each release recorded in
//! `e2e/releases`.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

/// JSON objects whose keys are arbitrary data and therefore not part of the interface.
const FREE_FORM_OBJECTS: [&str; 4] = ["annotations", "drops", "labels", "managedFields"];

/// Returns the directories of the recorded releases, each named after its commit.
pub fn releases() -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(releases_directory())?.map(|entry| Ok(entry?.path()));
    let mut releases = entries.collect::<Result<Vec<_>>>()?;
    releases.retain(|path| path.is_dir());
    releases.sort();
    ensure!(!releases.is_empty(), "no release is recorded");
    Ok(releases)
}

/// Returns the commit of the release that `cargo xtask test-upgrade --record` is recording.
pub fn recording_commit() -> Option<String> {
    std::env::var("GETVPN_RECORD").ok()
}

fn releases_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}

/// The interface of a build: one line for each exit code, JSON path, option or other name.
#[derive(Debug, Default)]
pub struct Interface(BTreeSet<String>);

impl Interface {
    pub fn add(&mut self, line: String) {
        self.0.insert(line);
    }

    /// Adds a command's exit code and, if its output is JSON, the path and type of every value.
    pub fn add_command(&mut self, command: &str, code: i32, output: &str) {
        self.add(format!("{command}: exits {code}"));
        if let Ok(value) = serde_json::from_str(output) {
            self.add_paths(&format!("{command}: "), &value);
        }
    }

    fn add_paths(&mut self, path: &str, value: &Value) {
        match value {
            // For jq and most other readers, null is the same as no field.
            Value::Null => {}
            Value::Bool(_) => self.add(format!("{path} is a boolean")),
            Value::Number(_) => self.add(format!("{path} is a number")),
            Value::String(_) => self.add(format!("{path} is a string")),
            Value::Array(items) => {
                for item in items {
                    self.add_paths(&format!("{path}[]"), item);
                }
            }
            Value::Object(fields) => {
                for (name, field) in fields {
                    if !FREE_FORM_OBJECTS.contains(&name.as_str()) {
                        self.add_paths(&format!("{path}.{name}"), field);
                    }
                }
            }
        }
    }

    /// Checks that this interface contains every line of the file `name` of every release. While a
    /// release is being recorded, writes that file instead.
    pub fn check(&self, name: &str) -> Result<()> {
        if let Some(commit) = recording_commit() {
            let text: String = self.0.iter().map(|line| format!("{line}\n")).collect();
            return Ok(fs::write(releases_directory().join(commit).join(name), text)?);
        }
        let changes = fs::read_to_string(releases_directory().join("changes.txt"))?;
        for release in releases()? {
            let file = release.join(name);
            let recorded = fs::read_to_string(&file).with_context(|| file.display().to_string())?;
            let missing = self.missing_lines(&recorded, &changes);
            ensure!(
                missing.is_empty(),
                "this build lacks {} lines of {}:\n{}",
                missing.len(),
                file.display(),
                missing.join("\n")
            );
        }
        Ok(())
    }

    /// Returns the recorded lines that this interface lacks. An entry `OLD => NEW` in `changes`
    /// allows a line's prefix `OLD` to be replaced by `NEW`.
    fn missing_lines<'a>(&self, recorded: &'a str, changes: &str) -> Vec<&'a str> {
        let changes: Vec<_> = changes.lines().filter_map(|line| line.split_once(" => ")).collect();
        let is_changed = |line: &str| {
            changes.iter().any(|(old, new)| {
                line.strip_prefix(old).is_some_and(|rest| self.0.contains(&format!("{new}{rest}")))
            })
        };
        recorded.lines().filter(|line| !self.0.contains(*line) && !is_changed(line)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORDED: &str = "list: exits 0\nlist: [].id is a number\nlist: [].name is a string\n";

    fn missing(code: i32, output: &str, changes: &str) -> Vec<&'static str> {
        let mut interface = Interface::default();
        interface.add_command("list", code, output);
        interface.missing_lines(RECORDED, changes)
    }

    #[test]
    fn allows_additions_but_not_removals_or_changed_types_or_exit_codes() {
        assert_eq!(missing(0, r#"[{"id": 1, "name": "a", "new": 2}]"#, ""), [""; 0]);
        assert_eq!(missing(0, r#"[{"id": 1}]"#, ""), ["list: [].name is a string"]);
        assert_eq!(missing(0, r#"[{"id": "1", "name": "a"}]"#, ""), ["list: [].id is a number"]);
        assert_eq!(missing(2, r#"[{"id": 1, "name": "a"}]"#, ""), ["list: exits 0"]);
    }

    #[test]
    fn a_listed_change_passes_only_if_its_replacement_exists() {
        let change = "list: [] => list: .items[]";
        assert_eq!(missing(0, r#"{"items": [{"id": 1}]}"#, change), ["list: [].name is a string"]);
    }
}
