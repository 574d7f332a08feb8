//! Builds the releases in `e2e/releases` from their commits.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use e2e_cluster::files;
use e2e_cluster::paths::ClusterPaths;

use crate::sbom::SHIPPED_BINARIES;
use crate::stage::TestRun;
use crate::{images, root, workspace};

/// An earlier release, whose sources and binaries are cached.
pub(crate) struct Release {
    pub(crate) commit: String,
    cache: PathBuf,
}

impl Release {
    /// Returns the release at `commit`, which must have a directory in `e2e/releases`.
    pub(crate) fn find(commit: &str) -> Result<Self> {
        let mut all = Self::all()?.into_iter();
        all.find(|release| release.commit == commit)
            .with_context(|| format!("--release: e2e/releases has no directory {commit}"))
    }

    /// Returns all releases, the oldest first.
    pub(crate) fn all() -> Result<Vec<Self>> {
        let cache = ClusterPaths::from_environment()?.cache.join("releases");
        let mut releases = Vec::new();
        for entry in fs::read_dir(root().join("e2e/releases"))? {
            let entry = entry?;
            if entry.path().is_dir() {
                let commit = entry.file_name().to_string_lossy().into_owned();
                let time = git(
                    &commit,
                    Command::new("git").args(["show", "-s", "--format=%ct", &commit]),
                )?;
                let cache = cache.clone();
                releases.push((time.trim().parse::<u64>()?, Self { commit, cache }));
            }
        }
        releases.sort_by_key(|(time, _)| *time);
        Ok(releases.into_iter().map(|(_, release)| release).collect())
    }

    /// Deletes the target directory that the releases share. Later runs need only the stripped
    /// binaries.
    pub(crate) fn remove_build_files(&self) {
        let _ = fs::remove_dir_all(self.cache.join("target"));
    }

    pub(crate) fn source_dir(&self) -> PathBuf {
        self.cache.join(&self.commit).join("source")
    }

    pub(crate) fn bin_dir(&self) -> PathBuf {
        self.cache.join(&self.commit).join("programs")
    }

    /// Builds the release's binaries unless they are cached. Returns `false` if the build fails.
    pub(crate) fn build(&self, run: &TestRun) -> Result<bool> {
        if self.bin_dir().is_dir() {
            return Ok(true);
        }
        let commit = &self.commit;
        let sources = self.source_dir();
        files::create_dir_all(&sources)?;
        let archive = sources.with_extension("tar");
        git(commit, Command::new("git").args(["archive", commit, "-o"]).arg(&archive))?;
        // Extract with fresh mtimes. With the commit's timestamps, cargo could treat another
        // release's build output as up to date.
        let mut reader = tar::Archive::new(fs::File::open(&archive)?);
        reader.set_preserve_mtime(false);
        reader.unpack(&sources)?;
        fs::remove_file(archive)?;

        // The releases share a target directory, because most of their dependencies are the same.
        let target = self.cache.join("target");
        let mut build = workspace::plain_build_command(&SHIPPED_BINARIES);
        build.current_dir(&sources).env("CARGO_INCREMENTAL", "0");
        build.arg("--target-dir").arg(&target);
        if !run.check_command(&format!("build {commit}"), &build)? {
            return Ok(false);
        }
        let partial = self.bin_dir().with_extension("part");
        images::strip(&SHIPPED_BINARIES, &target.join("debug"), &partial)?;
        fs::rename(partial, self.bin_dir())?;
        Ok(true)
    }
}

fn git(commit: &str, command: &mut Command) -> Result<String> {
    processes::run(command.current_dir(root())).with_context(|| {
        format!("this clone lacks the commit {commit}: run `git fetch --unshallow`")
    })
}
