//! `cargo xtask soak`: prepares a cluster for `getvpn-soak`, and runs that program on it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e_cluster::paths::ClusterPaths;
use e2e_cluster::{CHART_VALUES, down, files};

use crate::cluster::{self, ClusterArgs, TempCluster};
use crate::earlier_release::Release;
use crate::stage::TestRun;
use crate::{application_image, images, interrupt, programs, root, workspace};

const PROGRAM: &str = "getvpn-soak";
const PLUGIN: &str = "kubectl-getvpn";
const NODE_COUNT: u8 = 3;
const PROTECT_ALL_VALUES: &str = "defaultKeying=Pairs,protect.all=true,\
    protect.except={plain-*,outside},protect.outgoingPlaintext=Deny";

/// Options of `cargo xtask soak`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Seed that chooses the events
    #[arg(long, required_unless_present = "events")]
    seed: Option<u32>,
    /// Minutes in which events start. Setup and the final checks take about five more
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1440))]
    minutes: u32,
    /// Replay this file, such as the `events.yaml` of an earlier run
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "minutes"])]
    events: Option<PathBuf>,
    /// Where the members run
    #[arg(long, default_value = "node", value_parser = ["node", "sidecar"])]
    placement: String,
    /// Which members share a key
    #[arg(long, default_value = "group", value_parser = ["group", "pairs"], conflicts_with = "release")]
    keying: String,
    /// Let the chart protect all namespaces and forbid plaintext, with node agents and pair keys
    #[arg(long, conflicts_with_all = ["placement", "keying", "release"])]
    protect_all: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Test the programs of this release in `e2e/releases`, and never upgrade them
    #[arg(long, value_name = "COMMIT")]
    release: Option<String>,
    /// Cargo profile of the programs. Optimised ones leave CPU time for more runs at once
    #[arg(long, default_value = "dev", value_parser = ["dev", "release"])]
    profile: String,
    /// Leave the cluster running
    #[arg(long)]
    keep: bool,
    /// Skip the build and use the most recently built programs and images
    #[arg(long, hide = true)]
    packed: bool,
}

impl Arguments {
    fn program(&self, name: &str) -> PathBuf {
        match &*self.profile {
            "dev" => workspace::dev_bin_dir().join(name),
            _ => workspace::production_bin_dir().join(name),
        }
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    cluster::check_prerequisites()?;
    let tested_release = arguments.release.as_deref().map(Release::find).transpose()?;
    if !arguments.packed {
        workspace::build_with_tool(&arguments.profile, PROGRAM)?;
        images::pack_all(&arguments.profile)?;
    }
    let events = plan(arguments)?;
    // Runs of different seeds do not share a cluster or a directory.
    let name = match arguments.seed {
        Some(seed) => format!("soak-{seed}"),
        None => "soak-replay".to_owned(),
    };
    let run = TestRun::new(&format!("{name}-logs"))?;
    let events_file = std::path::absolute(run.stage_file("events", "yaml"))?;
    files::write(&events_file, &events)?;

    let has_upgrade = events.contains(r#""do":"upgrade""#);
    ensure!(
        !(has_upgrade && arguments.protect_all),
        "the last release has no `protect.all`; choose a seed that is no multiple of four"
    );
    let first_release = match tested_release {
        None if has_upgrade => Release::all()?.pop(),
        release => release,
    };
    if let Some(release) = &first_release {
        ensure!(release.build(&run)?, "cannot build {}", release.commit);
        release.remove_build_files();
    }

    interrupt::install_handlers()?;
    let cluster = TempCluster::new(&name)?;
    let paths = cluster.paths();
    down::down(paths)?;
    let result = cluster::start(paths, NODE_COUNT, &arguments.cluster)
        .and_then(|()| soak(arguments, paths, &events_file, first_release.as_ref()));
    for log in fs::read_dir(paths.log_dir()).into_iter().flatten().flatten() {
        let _ = fs::copy(log.path(), events_file.with_file_name(log.file_name()));
    }
    if arguments.keep {
        let state = paths.state.display();
        println!("to use or remove the cluster, set GETVPN_CLUSTER_DIR={state}");
    } else {
        down::down(paths)?;
    }
    result
}

/// Returns the validated events, one in each line.
fn plan(arguments: &Arguments) -> Result<String> {
    let mut command = Command::new(arguments.program(PROGRAM));
    match &arguments.events {
        Some(file) => command.arg("validate").arg(file),
        None => command
            .arg("plan")
            .args([arguments.seed.unwrap_or_default(), arguments.minutes].map(|it| it.to_string())),
    };
    Ok(processes::run(&mut command)?)
}

fn soak(
    arguments: &Arguments,
    paths: &ClusterPaths,
    events_file: &Path,
    first_release: Option<&Release>,
) -> Result<()> {
    let packages = application_image::download(paths)?;
    application_image::load_image(paths, &packages)?;
    images::load_all(paths)?;
    // Copy the programs, so that a build during the run does not change them.
    let bin_dir = paths.state.join("programs");
    files::create_dir_all(&bin_dir)?;
    for name in [PROGRAM, PLUGIN] {
        fs::copy(arguments.program(name), bin_dir.join(name))
            .with_context(|| format!("cannot copy {name}"))?;
    }

    let mut command = Command::new(bin_dir.join(PROGRAM));
    command.env("GETVPN_CLUSTER_DIR", &paths.state);
    command.arg("run").arg(events_file);
    command.args(["--placement", &arguments.placement]);
    command.args((arguments.keying == "pairs").then_some("--pair-keys"));
    command.args(arguments.protect_all.then_some("--protect-all"));
    command.arg("--prometheus");
    command.arg(packages.root().join("usr/bin/prometheus"));
    let chart = root().join("charts/getvpn");
    let plugin = bin_dir.join(PLUGIN);
    let values = match &*arguments.placement {
        _ if arguments.protect_all => format!("{CHART_VALUES},{PROTECT_ALL_VALUES}"),
        "node" => CHART_VALUES.to_owned(),
        _ => format!("{CHART_VALUES},nodeAgent.enabled=false"),
    };
    if let Some(release) = first_release {
        let tag = &release.commit;
        images::load_prebuilt(paths, &release.bin_dir(), tag)?;
        let tags =
            ["operator", "keyServer", "groupMember"].map(|it| format!("{it}.image.tag={tag}"));
        let old_values = format!("{values},{}", tags.join(","));
        let old_chart = release.source_dir().join("charts/getvpn");
        cluster::install_chart(paths, &old_chart, Some(&old_values))?;
        command.arg("--plugin").arg(release.bin_dir().join(PLUGIN));
        if arguments.release.is_none() {
            command.arg("--new-plugin").arg(plugin);
            command.arg("--new-chart").arg(chart);
            command.args(["--new-values", &values]);
        }
    } else {
        cluster::install_chart(paths, &chart, Some(&values))?;
        command.arg("--plugin").arg(plugin);
    }
    interrupt::check()?;
    let failure = format!(
        "the soak test failed; to replay it, edit a copy of {} and pass it to `--events` instead of `--seed` and `--minutes`",
        events_file.display()
    );
    programs::run_in_foreground(&mut command, &failure)
}
