//! Files with resources as kubectl takes them: several, folders, standard input, and with objects of others in between.

use std::collections::HashSet;
use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use crds::Manifests;
use crds::load::begins_document;
use runtime::text;
use serde_json::Value;
use zeroize::Zeroizing;

use super::error::LabError;

/// Kinds that are never taken for somebody else's, however their version is written.
const OURS: [&str; 3] = ["GetVpnGroup", "SecurityAssociation", "GroupMember"];
/// Octets that are read of one file: a resource has a few hundred.
const MOST_OCTETS: u64 = 16 << 20;
/// What a folder is searched for, as kubectl does.
const ENDINGS: [&str; 3] = ["yaml", "yml", "json"];

/// Our objects of some files, and the names of the others.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) manifests: Manifests,
    /// Objects that are for a cluster only, such as ``Namespace `wan` ``.
    pub(super) others: Vec<String>,
}

/// Reads all of `files`; `-` is standard input, and of a folder the files in it count.
/// Errors: All mistakes in them, or that one cannot be read.
pub(super) fn read(files: &[PathBuf]) -> Result<Found, LabError> {
    let mut found = Found::default();
    let mut mistakes = Vec::new();
    for (name, text) in texts(files)? {
        let (own, others) = without_others(&text);
        let only_others = !others.is_empty()
            && own
                .lines()
                .all(|line| line.is_empty() || line.starts_with('#'));
        found.others.extend(others);
        if only_others {
            continue;
        }
        match crds::load(&name, &own) {
            Ok(manifests) => {
                let all = &mut found.manifests;
                all.groups.extend(manifests.groups);
                all.security_associations
                    .extend(manifests.security_associations);
                all.members.extend(manifests.members);
            }
            Err(errors) => mistakes.push(errors.to_string()),
        }
    }
    mistakes.extend(repeated(&found.manifests));
    if mistakes.is_empty() {
        Ok(found)
    } else {
        Err(LabError::Usage(mistakes.join("\n")))
    }
}

/// Names and contents of all files.
fn texts(files: &[PathBuf]) -> Result<Vec<(String, Zeroizing<String>)>, LabError> {
    let unreadable = |path: &Path, error: std::io::Error| {
        LabError::Usage(format!("cannot read {}: {error}", path.display()))
    };
    let mut texts = Vec::new();
    for path in files {
        if path == Path::new("-") {
            let text = read_text(std::io::stdin())
                .map_err(|error| unreadable(Path::new("standard input"), error))?;
            texts.push(("standard input".to_owned(), text));
            continue;
        }
        let mut paths = vec![path.clone()];
        if path.is_dir() {
            let entries = std::fs::read_dir(path).map_err(|error| unreadable(path, error))?;
            let wanted = |path: &PathBuf| {
                path.is_file()
                    && path
                        .extension()
                        .is_some_and(|it| ENDINGS.iter().any(|ending| it == *ending))
            };
            paths = entries
                .filter_map(|entry| Some(entry.ok()?.path()))
                .filter(wanted)
                .collect();
            paths.sort();
        }
        for path in paths {
            let text = File::open(&path)
                .and_then(read_text)
                .map_err(|error| unreadable(&path, error))?;
            texts.push((path.display().to_string(), text));
        }
    }
    Ok(texts)
}

fn read_text(from: impl Read) -> std::io::Result<Zeroizing<String>> {
    let octets = Zeroizing::new(read_octets(from)?);
    text::decode(&octets).map_err(|error| std::io::Error::new(ErrorKind::InvalidData, error))
}

/// Reads a file, and of one that is too long no more than shows that.
/// Errors: What the system says, or that it is too long.
pub fn read_octets(from: impl Read) -> std::io::Result<Vec<u8>> {
    let mut octets = Vec::new();
    from.take(MOST_OCTETS + 1).read_to_end(&mut octets)?;
    if octets.len() as u64 > MOST_OCTETS {
        let message = format!("it has more than {} MiB; split it", MOST_OCTETS >> 20);
        return Err(std::io::Error::new(ErrorKind::FileTooLarge, message));
    }
    Ok(octets)
}

/// The text with empty lines in the place of documents that are for others, and what these are. So a mistake in what is
/// left is told with the right line.
fn without_others(text: &str) -> (String, Vec<String>) {
    let lines: Vec<&str> = text.lines().collect();
    let mut kept = Vec::new();
    let mut others = Vec::new();
    for document in lines.chunk_by(|_, next| !begins_document(next)) {
        match foreign(&document.join("\n")) {
            Some(object) => {
                others.push(object);
                kept.extend(document.iter().map(|_| ""));
            }
            None => kept.extend(document),
        }
    }
    (kept.join("\n") + "\n", others)
}

/// The name of an object that is none of ours. What cannot be read is left to those who say what is wrong with it.
fn foreign(document: &str) -> Option<String> {
    // Seen without parsing, which takes a while for thousands of documents.
    let own = format!("apiVersion: {}/", crds::GROUP);
    if document.lines().any(|line| line.starts_with(&own)) {
        return None;
    }
    let object: Value = serde_saphyr::from_str(document).ok()?;
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str);
    let (version, kind) = (text("/apiVersion")?, text("/kind")?);
    let own = version.starts_with(crds::GROUP) || OURS.contains(&kind);
    // A list may hold ours.
    (!own && kind != "List").then(|| match text("/metadata/name") {
        Some(name) => format!("{kind} `{name}`"),
        None => kind.to_owned(),
    })
}

/// Objects that two files have. Within one file that is found when it is read.
fn repeated(manifests: &Manifests) -> Vec<String> {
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

    const GROUP: &str = "apiVersion: getvpn.dev/v1alpha1\nkind: GetVpnGroup\nmetadata: { name: wan }\nspec: { groupID: 7, keyServers: {} }\n";
    const OTHERS: &str = "apiVersion: v1\nkind: Namespace\nmetadata: { name: wan }\n---\napiVersion: v1\nkind: Secret\nmetadata: { name: psk }\nstringData: { a: b }\n";

    #[test]
    fn objects_of_others_are_passed_over_and_mistakes_keep_their_lines() {
        let home = tempfile::tempdir().expect("directory");
        let file = |name: &str, text: &str| {
            let path = home.path().join(name);
            std::fs::write(&path, text).expect("written");
            path
        };
        file("a.yaml", OTHERS);
        file("b.yaml", &format!("# Ours.\n{OTHERS}---\n{GROUP}"));
        file("notes.txt", "not YAML: [");
        let found = read(&[home.path().to_owned()]).expect("a folder");
        assert_eq!(found.manifests.groups.len(), 1);
        assert_eq!(
            found.others,
            [
                "Namespace `wan`",
                "Secret `psk`",
                "Namespace `wan`",
                "Secret `psk`"
            ]
        );

        let wrong = format!("{OTHERS}---\n{}", GROUP.replace("groupID: 7", "groupId: 7"));
        let error = read(&[file("wrong.yaml", &wrong)])
            .expect_err("a mistake")
            .to_string();
        assert!(error.contains("wrong.yaml:13"), "{error}");
        let misspelt = GROUP.replace("getvpn.dev", "getvpn.dve");
        let error = read(&[file("misspelt.yaml", &misspelt)])
            .expect_err("a mistake")
            .to_string();
        assert!(error.contains("getvpn.dve"), "{error}");
        let long = "# \n".repeat(6 << 20);
        let error = read(&[file("long.yaml", &long)]).expect_err("a refusal");
        let error = error.to_string();
        assert!(
            error.ends_with("long.yaml: it has more than 16 MiB; split it"),
            "{error}"
        );
        let twice = [file("one.yaml", GROUP), file("two.yaml", GROUP)];
        let error = read(&twice).expect_err("a mistake").to_string();
        assert_eq!(error, "GetVpnGroup `wan` is in two files");
    }
}
