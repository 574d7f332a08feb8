//! Derives the build version from the Git commit.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

use processes::run;

use crate::root;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the version for binaries, images, charts and packages built from this checkout.
///
/// Only a clean checkout of the tag `v0.2.0` has the version `0.2.0`. Other commits get a
/// pre-release version with the commit time and hash, such as `0.2.0-20260102030405.gabcdef1`.
/// Uncommitted changes append a hash of the changes.
pub(crate) fn version() -> &'static str {
    static CACHED: LazyLock<String> = LazyLock::new(|| compute_version(root()));
    &CACHED
}

/// Returns the 7-character commit hash, with `-dirty` appended if there are uncommitted changes.
/// Returns `None` outside a Git checkout.
pub(crate) fn short_commit() -> Option<String> {
    git(root(), &["describe", "--always", "--dirty", "--abbrev=7", "--exclude=*"])
}

pub(crate) fn full_commit() -> Option<String> {
    git(root(), &["rev-parse", "HEAD"])
}

fn compute_version(sources: &Path) -> String {
    let format =
        ["log", "-1", "--abbrev=7", "--date=format-local:%Y%m%d%H%M%S", "--format=%cd.g%h"];
    let Some(commit) = git(sources, &format) else {
        return format!("{VERSION}-dev");
    };
    if let Some(changes) = hash_uncommitted_changes(sources) {
        return format!("{VERSION}-{commit}.d{:07x}", changes >> 36);
    }
    match git(sources, &["tag", "--points-at", "HEAD", &format!("v{VERSION}")]) {
        Some(_) => VERSION.to_owned(),
        None => format!("{VERSION}-{commit}"),
    }
}

/// Returns a hash of the uncommitted changes, if there are any.
fn hash_uncommitted_changes(sources: &Path) -> Option<u64> {
    git(sources, &["status", "--porcelain"])?;
    let mut hasher = DefaultHasher::new();
    git(sources, &["diff", "--binary", "HEAD"]).hash(&mut hasher);
    let untracked = git(sources, &["ls-files", "-z", "--others", "--exclude-standard"]);
    for file in untracked.unwrap_or_default().split_terminator('\0') {
        (file, std::fs::read(sources.join(file)).ok()).hash(&mut hasher);
    }
    Some(hasher.finish())
}

/// Runs git and returns its output, or `None` if it fails or prints nothing.
fn git(sources: &Path, arguments: &[&str]) -> Option<String> {
    // Without a `.git` here, git could pick up the repository of an enclosing project.
    if !sources.join(".git").exists() {
        return None;
    }
    let output =
        run(Command::new("git").current_dir(sources).env("TZ", "UTC").args(arguments)).ok()?;
    let output = output.trim();
    (!output.is_empty()).then(|| output.to_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    #[ignore = "needs git"]
    fn different_sources_never_have_the_same_version() {
        let directory = tempfile::tempdir().expect("a directory");
        let after = |script: &str| {
            let commit = "commit() { git add . && git -c user.name=test -c user.email=test@example.com commit -qm test; }";
            let mut shell = Command::new("sh");
            run(shell.current_dir(&directory).args(["-e", "-c", &format!("{commit}\n{script}")]))
                .expect(script);
            compute_version(directory.path())
        };
        let versions = [
            after("echo 1 >file"),
            after("git init -q; commit"),
            after(&format!("git tag v{VERSION}")),
            after("echo 2 >file"),
            after("echo 3 >file"),
            after("echo 1 >untracked"),
            after("echo 2 >untracked"),
            after("commit"),
        ];
        assert_eq!(versions[2], VERSION);
        assert_eq!(BTreeSet::from_iter(&versions).len(), versions.len(), "{versions:?}");
        let commit = git(directory.path(), &["rev-parse", "--short=7", "HEAD"]).expect("a commit");
        assert!(versions[7].ends_with(&format!(".g{commit}")), "{versions:?}");
    }
}
