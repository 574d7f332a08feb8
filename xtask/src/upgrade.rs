//! `cargo xtask test-upgrade`: builds each release from its commit, installs it on a cluster, and
//! upgrades it.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use e2e_cluster::files;
use e2e_cluster::paths::ClusterPaths;

use crate::architecture::Architecture;
use crate::cluster::{self, TempCluster};
use crate::earlier_release::Release;
use crate::nextest::{Nextest, Stage};
use crate::stage::TestRun;
use crate::{images, interrupt, release, two_clusters, workspace};

/// Options of `cargo xtask test-upgrade`.
#[derive(Default, clap::Args)]
pub(crate) struct Arguments {
    /// Test only the release at this commit; defaults to all releases in `e2e/releases`
    #[arg(long, value_name = "COMMIT")]
    release: Option<String>,
    /// Directory with the `cargo xtask release` artifacts to upgrade to; defaults to a development
    /// build
    #[arg(long, value_name = "DIRECTORY")]
    files: Option<PathBuf>,
    /// Also record the interfaces of each release in `e2e/releases`
    #[arg(long)]
    record: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    cluster::check_prerequisites()?;
    let releases = select_releases(arguments)?;
    interrupt::install_handlers()?;
    let run = TestRun::new("upgrade-logs")?;
    if let Some(nextest) = Nextest::build(&run, 0, &["benchmarks", "soak"])? {
        test(&run, &nextest, &releases, arguments)?;
    }
    run.finish()
}

/// Tests the upgrade from each release to a development build, as part of `run`.
pub(crate) fn test_all(run: &TestRun, nextest: &Nextest<'_>) -> Result<()> {
    let arguments = Arguments::default();
    test(run, nextest, &select_releases(&arguments)?, &arguments)
}

fn select_releases(arguments: &Arguments) -> Result<Vec<Release>> {
    match &arguments.release {
        Some(commit) => Ok(vec![Release::find(commit)?]),
        None => Release::all(),
    }
}

fn test(
    run: &TestRun,
    nextest: &Nextest<'_>,
    releases: &[Release],
    arguments: &Arguments,
) -> Result<()> {
    let paths = ClusterPaths::from_environment()?;
    e2e_cluster::up::build(&paths, Default::default())?;
    let mut pack = workspace::xtask();
    pack.args(["release", "--profile", "dev", "--arch", Architecture::host()?.name()]);
    if arguments.files.is_none() && !run.check_command("pack the new version", &pack)? {
        return Ok(());
    }
    let new_artifacts =
        std::path::absolute(arguments.files.clone().unwrap_or_else(release::output_dir))?;
    for release in releases {
        if release.build(run)? {
            if release.is_latest()? {
                release.test_linked_upgrade(run, nextest)?;
            }
            release.test_upgrade(run, nextest, &new_artifacts, arguments.record)?;
        }
    }
    releases.iter().for_each(Release::remove_build_files);
    Ok(())
}

impl Release {
    fn test_upgrade(
        &self,
        run: &TestRun,
        nextest: &Nextest<'_>,
        new_artifacts: &Path,
        record: bool,
    ) -> Result<()> {
        let commit = &self.commit;
        let temp_cluster = TempCluster::new("getvpn-upgrade")?;
        temp_cluster.remove_after(run, || {
            if !(run.check_command(
                &format!("create a cluster for {commit}"),
                &temp_cluster.xtask(&["up"]),
            )? && run
                .check_fn(&format!("install {commit}"), || self.install(temp_cluster.paths(), "")))
            {
                return Ok(());
            }
            if record {
                let stage = Stage::new("package(e2e) & kind(test) & test(/^compatibility::/)")
                    .env("GETVPN_RECORD", commit)
                    .env("GETVPN_RELEASE_SOURCES", self.source_dir())
                    .env("GETVPN_BIN_DIR", self.bin_dir());
                nextest.run(&format!("record {commit}"), &temp_cluster.configure_stage(stage))?;
            }
            let stage = Stage::new("binary_id(e2e::cluster) & test(/^upgrade::/)")
                .env("GETVPN_UPGRADE_FILES", new_artifacts)
                .env("GETVPN_UPGRADE_VERSION", artifact_version(new_artifacts)?)
                .env("NEXTEST_SUCCESS_OUTPUT", "final");
            nextest.run(&format!("upgrade from {commit}"), &temp_cluster.configure_stage(stage))?;

            let load_images = "load the images of the new version";
            if !(self.is_latest()?
                && run.check_command(load_images, &temp_cluster.xtask(&["install"]))?)
            {
                return Ok(());
            }
            let stage = Stage::new("binary_id(e2e::cluster) & test(/^whole_cluster::/)")
                .env("GETVPN_RELEASE_SOURCES", self.source_dir())
                .env("NEXTEST_SUCCESS_OUTPUT", "final");
            let name = format!("protect a whole cluster, and roll back to {commit}");
            nextest.run(&name, &temp_cluster.configure_stage(stage))
        })
    }

    fn is_latest(&self) -> Result<bool> {
        Ok(Release::all()?.last().is_some_and(|last| last.commit == self.commit))
    }

    fn test_linked_upgrade(&self, run: &TestRun, nextest: &Nextest<'_>) -> Result<()> {
        let install = |cluster: &TempCluster| {
            let name = format!("install {} on {}", self.commit, cluster.paths().name());
            Ok(run.check_fn(&name, || {
                images::load_all(cluster.paths())?;
                self.install(cluster.paths(), ",external.service.type=NodePort")
            }))
        };
        let stage = Stage::new("binary_id(e2e::cluster) & test(/^linked_upgrade::/)")
            .env("GETVPN_RELEASE_PLUGIN", self.bin_dir().join("kubectl-getvpn"));
        let name = format!("upgrade a link from {}", self.commit);
        two_clusters::test(run, nextest, install, [(name.as_str(), stage)])
    }

    /// Installs the release as a user would, from its own chart with images tagged with the chart's
    /// `appVersion`. `more_values` is empty, or starts with a comma.
    fn install(&self, paths: &ClusterPaths, more_values: &str) -> Result<()> {
        let chart = self.source_dir().join("charts/getvpn");
        let chart_yaml = files::read_text(&chart.join("Chart.yaml"))?;
        let tag = chart_yaml.lines().find_map(|line| line.strip_prefix("appVersion: "));
        images::load_tools(paths)?;
        let tag = tag.context("the chart has no appVersion")?;
        images::load_prebuilt(paths, &self.bin_dir(), tag)?;
        // The first release has neither node agents nor `imagesOnNodes`.
        let has_agents = files::read_text(&chart.join("values.yaml"))?.contains("\nnodeAgent:");
        let values = format!("{}{more_values}", e2e_cluster::CHART_VALUES);
        cluster::install_chart(paths, &chart, has_agents.then_some(&values))
    }
}

/// Returns the version of the release artifacts in `directory`, taken from the CRD chart's file
/// name.
fn artifact_version(directory: &Path) -> Result<String> {
    let mut names = fs::read_dir(directory)?.flatten().map(|entry| entry.file_name());
    names
        .find_map(|name| {
            Some(name.to_str()?.strip_prefix("getvpn-crds-")?.strip_suffix(".tgz")?.to_owned())
        })
        .with_context(|| format!("{} has no charts", directory.display()))
}
