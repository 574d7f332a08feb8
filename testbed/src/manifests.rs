//! Reads manifests the way `kubectl -f` does, from files, directories or stdin. Objects of
//! non-getvpn kinds are skipped.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use crds::Manifests;
use crds::load::begins_document;
use crds::text::{join_errors, to_single_line};
use runtime::text;
use serde_json::Value;
use zeroize::Zeroizing;

use super::error::LabError;

/// The kinds of getvpn's custom resources. Manifests of these kinds are always validated, even with
/// a misspelled `apiVersion`.
const GETVPN_KINDS: [&str; 3] = ["GetVpnGroup", "SecurityAssociation", "GroupMember"];
/// File extensions that are read from a directory, as in kubectl.
const MANIFEST_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// The getvpn objects from a set of files, and the names of the skipped objects.
#[derive(Debug, Default)]
pub(super) struct LoadedManifests {
    pub(super) manifests: Manifests,
    /// Kinds and names of the non-getvpn objects that were skipped, such as Namespaces.
    pub(super) skipped: Vec<String>,
    pub(super) sources: BTreeMap<String, PathBuf>,
}

/// The name and content of each input.
pub(super) type Texts = Vec<(String, Zeroizing<String>)>;

/// Fails with all validation errors.
pub(super) fn parse(texts: Texts, complete: fn(&mut Value)) -> Result<LoadedManifests, LabError> {
    let mut loaded = LoadedManifests::default();
    let mut messages = Vec::new();
    for (name, text) in texts {
        let (filtered, skipped) = blank_out_non_getvpn_documents(&text);
        let all_skipped = !skipped.is_empty()
            && filtered.lines().all(|line| line.is_empty() || line.starts_with('#'));
        loaded.skipped.extend(skipped);
        if all_skipped {
            continue;
        }
        match crds::load::load_with(&name, &filtered, complete) {
            Ok(manifests) => {
                if let Some(path) = std::path::absolute(&name).ok().filter(|it| it.is_file()) {
                    let names = manifests
                        .security_associations
                        .iter()
                        .flat_map(|it| it.metadata.name.clone());
                    loaded.sources.extend(names.map(|it| (it, path.clone())));
                }
                let all = &mut loaded.manifests;
                all.groups.extend(manifests.groups);
                all.security_associations.extend(manifests.security_associations);
                all.members.extend(manifests.members);
            }
            Err(errors) => messages.push(errors.to_string()),
        }
    }
    let duplicates = find_duplicate_objects(&loaded.manifests);
    messages.extend((!duplicates.is_empty()).then(|| join_errors(&duplicates, "\n")));
    if messages.is_empty() { Ok(loaded) } else { Err(LabError::Usage(messages.join("\n"))) }
}

/// `-` means stdin, and a directory is expanded to its files.
pub(super) fn read_files(files: &[PathBuf]) -> Result<Texts, LabError> {
    let read_error = |path: &Path, error: std::io::Error| {
        LabError::Usage(format!("cannot read {}: {error}", path.display()))
    };
    let mut texts = Vec::new();
    for path in files {
        if path == Path::new("-") {
            let text = text::read_from(std::io::stdin())
                .map_err(|error| read_error(Path::new("standard input"), error))?;
            texts.push(("standard input".to_owned(), text));
            continue;
        }
        let mut paths = vec![path.clone()];
        if path.is_dir() {
            let entries = std::fs::read_dir(path).map_err(|error| read_error(path, error))?;
            let is_manifest = |path: &PathBuf| {
                path.is_file()
                    && path.extension().is_some_and(|it| {
                        MANIFEST_EXTENSIONS.iter().any(|extension| it == *extension)
                    })
            };
            paths =
                entries.filter_map(|entry| Some(entry.ok()?.path())).filter(is_manifest).collect();
            paths.sort();
        }
        for path in paths {
            let text = text::read(&path).map_err(|error| read_error(&path, error))?;
            texts.push((path.display().to_string(), text));
        }
    }
    Ok(texts)
}

/// Replaces non-getvpn documents with blank lines, so that errors keep their line numbers. Returns
/// the resulting text and the names of the skipped objects.
fn blank_out_non_getvpn_documents(text: &str) -> (String, Vec<String>) {
    let lines: Vec<&str> = text.lines().collect();
    let mut kept = Vec::new();
    let mut skipped = Vec::new();
    for document in lines.chunk_by(|_, next| !begins_document(next)) {
        match describe_non_getvpn_object(&document.join("\n")) {
            Some(object) => {
                skipped.push(to_single_line(&object));
                kept.extend(document.iter().map(|_| ""));
            }
            None => kept.extend(document),
        }
    }
    (kept.join("\n") + "\n", skipped)
}

/// Returns the kind and name of a non-getvpn object in a YAML document.
///
/// Returns `None` for a getvpn object or invalid YAML. Invalid YAML is reported later, when the
/// manifests are loaded.
fn describe_non_getvpn_object(document: &str) -> Option<String> {
    // Recognize getvpn objects with a text search for their `apiVersion`. Parsing thousands of YAML
    // documents would be slow.
    let own = format!("apiVersion: {}/", crds::GROUP);
    if document.lines().any(|line| line.starts_with(&own)) {
        return None;
    }
    let object: Value = serde_saphyr::from_str(document).ok()?;
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str);
    let version = text("/apiVersion")?;
    let kind = text("/kind")?;
    let own = version.starts_with(crds::GROUP) || GETVPN_KINDS.contains(&kind);
    // Never skip a `kind: List` document, because it may contain getvpn objects.
    (!own && kind != "List").then(|| match text("/metadata/name") {
        Some(name) => format!("{kind} `{name}`"),
        None => kind.to_owned(),
    })
}

/// Returns an error message for each object that two different files define. `crds::load` already
/// rejects duplicates within one file.
fn find_duplicate_objects(manifests: &Manifests) -> Vec<String> {
    let groups = manifests.groups.iter();
    let groups = groups.map(|it| ("GetVpnGroup", &it.metadata));
    let associations = manifests.security_associations.iter();
    let associations = associations.map(|it| ("SecurityAssociation", &it.metadata));
    let members = manifests.members.iter();
    let members = members.map(|it| ("GroupMember", &it.metadata));
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    for (kind, metadata) in groups.chain(associations).chain(members) {
        let name = metadata.name.as_deref().unwrap_or_default();
        let namespace = metadata.namespace.as_deref().unwrap_or("default");
        if !seen.insert((kind, namespace, name)) {
            found.push(format!("{kind} `{name}` is in two files"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(files: &[PathBuf]) -> Result<LoadedManifests, LabError> {
        parse(read_files(files)?, |_| {})
    }

    const GROUP: &str = "apiVersion: getvpn.dev/v1alpha1\nkind: GetVpnGroup\nmetadata: { name: wan }\nspec: { groupID: 7, keyServers: {} }\n";
    const UNRELATED_OBJECTS: &str = "apiVersion: v1\nkind: Namespace\nmetadata: { name: wan }\n---\napiVersion: v1\nkind: Secret\nmetadata: { name: psk }\nstringData: { a: b }\n";

    #[test]
    fn skips_unrelated_objects_and_preserves_error_lines() {
        let home = tempfile::tempdir().expect("directory");
        let file = |name: &str, text: &str| {
            let path = home.path().join(name);
            std::fs::write(&path, text).expect("written");
            path
        };
        file("a.yaml", UNRELATED_OBJECTS);
        file("b.yaml", &format!("# Ours.\n{UNRELATED_OBJECTS}---\n{GROUP}"));
        file("notes.txt", "not YAML: [");
        let found = read(&[home.path().to_owned()]).expect("the directory should load");
        assert_eq!(found.manifests.groups.len(), 1);
        assert_eq!(
            found.skipped,
            ["Namespace `wan`", "Secret `psk`", "Namespace `wan`", "Secret `psk`"]
        );

        let wrong =
            format!("{UNRELATED_OBJECTS}---\n{}", GROUP.replace("groupID: 7", "groupId: 7"));
        let error = read(&[file("wrong.yaml", &wrong)]).expect_err("an unknown field").to_string();
        assert!(error.contains("wrong.yaml:13"), "{error}");
        let misspelt = GROUP.replace("getvpn.dev", "getvpn.dve");
        let error = read(&[file("misspelt.yaml", &misspelt)])
            .expect_err("an unknown API version")
            .to_string();
        assert!(error.contains("getvpn.dve"), "{error}");
        let long = "# \n".repeat(6 << 20);
        let error = read(&[file("long.yaml", &long)]).expect_err("an oversized file");
        let error = error.to_string();
        assert!(error.contains("long.yaml: file is larger than 16 MiB; split it"), "{error}");
        let twice = [file("one.yaml", GROUP), file("two.yaml", GROUP)];
        let error = read(&twice).expect_err("a duplicate object").to_string();
        assert_eq!(error, "GetVpnGroup `wan` is in two files");
    }
}
