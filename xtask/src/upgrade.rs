//! `cargo xtask test-upgrade`: builds each release from its commit, installs it on a cluster, and
//! upgrades it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e_cluster::files;
use e2e_cluster::paths::ClusterPaths;

use crate::architecture::Architecture;
use crate::bill::SHIPPED_BINARIES;
use crate::cluster::{self, Own};
use crate::nextest::{Nextest, Stage};
use crate::stage::Run;
use crate::workspace::{self, cargo};
use crate::{images, interrupt, release, root};

/// Options of `cargo xtask test-upgrade`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only the release of this commit; all in `e2e/releases` by default
    #[arg(long, value_name = "COMMIT")]
    release: Option<String>,
    /// Directory with the files of `cargo xtask release` to upgrade to; a development build by
    /// default
    #[arg(long, value_name = "DIRECTORY")]
    files: Option<PathBuf>,
    /// Also record the interfaces of each release in `e2e/releases`
    #[arg(long)]
    record: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    cluster::check()?;
    let mut commits = Vec::new();
    for entry in fs::read_dir(root().join("e2e/releases"))? {
        let entry = entry?;
        let commit = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_dir()
            && arguments
                .release
                .as_ref()
                .is_none_or(|only| *only == commit)
        {
            commits.push(commit);
        }
    }
    ensure!(
        !commits.is_empty(),
        "--release: e2e/releases has no such directory"
    );
    interrupt::defer()?;

    let run = Run::new("upgrade-logs")?;
    let place = ClusterPaths::from_environment()?;
    e2e_cluster::up::build(&place, Default::default())?;
    let Some(nextest) = Nextest::build(&run)? else {
        return run.finish();
    };
    let mut pack = workspace::xtask();
    pack.args([
        "release",
        "--profile",
        "dev",
        "--arch",
        Architecture::host()?.name(),
    ]);
    if arguments.files.is_none() && !run.check("pack the new version", &pack)? {
        return run.finish();
    }
    let new = std::path::absolute(arguments.files.clone().unwrap_or_else(release::directory))?;
    let cache = place.cache.join("releases");
    for commit in &commits {
        let release = Release {
            commit,
            cache: &cache,
        };
        if release.build(&run)? {
            release.test(&run, &nextest, &new, arguments.record)?;
        }
    }
    // Only the programs are worth keeping.
    let _ = fs::remove_dir_all(cache.join("target"));
    run.finish()
}

/// A release, with its sources and programs in the cache.
struct Release<'a> {
    commit: &'a str,
    cache: &'a Path,
}

impl Release<'_> {
    fn sources(&self) -> PathBuf {
        self.cache.join(self.commit).join("source")
    }

    fn programs(&self) -> PathBuf {
        self.cache.join(self.commit).join("programs")
    }

    /// Builds the programs unless they are in the cache.
    fn build(&self, run: &Run) -> Result<bool> {
        if self.programs().is_dir() {
            return Ok(true);
        }
        let (commit, sources) = (self.commit, self.sources());
        files::create_dir_all(&sources)?;
        let archive = sources.with_extension("tar");
        processes::run(
            Command::new("git")
                .current_dir(root())
                .args(["archive", commit, "-o"])
                .arg(&archive),
        )
        .with_context(|| {
            format!("this clone lacks the commit {commit}: run `git fetch --unshallow`")
        })?;
        // With the commit's times, cargo could take another release's build for this one's.
        let mut reader = tar::Archive::new(fs::File::open(&archive)?);
        reader.set_preserve_mtime(false);
        reader.unpack(&sources)?;
        fs::remove_file(archive)?;

        // The releases share a target directory, because most of their dependencies are the same.
        let target = self.cache.join("target");
        let mut build = cargo();
        build.current_dir(&sources).env("CARGO_INCREMENTAL", "0");
        build
            .args(["build", "--locked", "--workspace", "--target-dir"])
            .arg(&target);
        build.args(SHIPPED_BINARIES.map(|name| format!("--bin={name}")));
        if !run.check(&format!("build {commit}"), &build)? {
            return Ok(false);
        }
        let partial = self.programs().with_extension("part");
        images::strip(&SHIPPED_BINARIES, &target.join("debug"), &partial)?;
        fs::rename(partial, self.programs())?;
        Ok(true)
    }

    fn test(&self, run: &Run, nextest: &Nextest<'_>, new: &Path, record: bool) -> Result<()> {
        let commit = self.commit;
        let own = Own::new("getvpn-upgrade")?;
        own.remove_after(run, || {
            if !(run.check(
                &format!("create a cluster for {commit}"),
                &own.xtask(&["up"]),
            )? && run.call(&format!("install {commit}"), || self.install(own.place())))
            {
                return Ok(());
            }
            if record {
                let stage = Stage::new(
                    &format!("record {commit}"),
                    "package(e2e) & kind(test) & test(/^compatibility::/)",
                    3,
                )
                .env("GETVPN_RECORD", commit)
                .env("GETVPN_RELEASE_SOURCES", self.sources())
                .env("GETVPN_BIN_DIR", self.programs());
                nextest.run(&own.connect(stage)?)?;
            }
            let stage = Stage::new(
                &format!("upgrade from {commit}"),
                "binary_id(e2e::cluster) & test(/^upgrade::/)",
                1,
            )
            .env("GETVPN_UPGRADE_FILES", new)
            .env("GETVPN_UPGRADE_VERSION", version_in(new)?)
            .env("NEXTEST_SUCCESS_OUTPUT", "final");
            nextest.run(&own.connect(stage)?)
        })
    }

    /// Installs the release as its users did: its chart, and its images under the tag that the
    /// chart names.
    fn install(&self, place: &ClusterPaths) -> Result<()> {
        let chart = self.sources().join("charts/getvpn");
        let description = files::read_text(&chart.join("Chart.yaml"))?;
        let tag = description
            .lines()
            .find_map(|line| line.strip_prefix("appVersion: "));
        images::pack_tools()?;
        images::pack_programs(
            &self.programs(),
            tag.context("the chart has no appVersion")?,
        )?;
        images::load_all(place)?;
        // The first release has neither node agents nor `imagesOnNodes`.
        let has_agents = files::read_text(&chart.join("values.yaml"))?.contains("\nnodeAgent:");
        cluster::install_chart(
            place,
            &chart,
            has_agents.then_some(e2e_cluster::CHART_VALUES),
        )
    }
}

/// Returns the version of the files of a release.
fn version_in(directory: &Path) -> Result<String> {
    let names = fs::read_dir(directory)?
        .flatten()
        .map(|entry| entry.file_name());
    { names }
        .find_map(|name| {
            Some(
                name.to_str()?
                    .strip_prefix("getvpn-crds-")?
                    .strip_suffix(".tgz")?
                    .to_owned(),
            )
        })
        .with_context(|| format!("{} has no charts", directory.display()))
}
