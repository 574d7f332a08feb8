//! The first version that people could install, for tests of an upgrade from it: its chart from the repository's history, its
//! programs from a folder beside the repository, where there is one.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use e2e_cluster::files;
use processes::run;

use crate::stage::Tally;
use crate::{cluster, images, root, target_directory};

const COMMIT: &str = "7fb3e13";
/// Tag of its images, which would have the number of present ones otherwise.
const TAG: &str = "released";

/// Loads its images into the nodes and unpacks its chart. The folder with the chart; none where its programs are missing.
pub(crate) fn prepare(tally: &mut Tally, own: &cluster::Own) -> Result<Option<PathBuf>> {
    let kept = root().join("../shared/released").join(COMMIT);
    let kept = kept.join("programs");
    if !kept.is_dir() {
        println!("note: no upgrade from {COMMIT} is tried, since its programs are not here");
        return Ok(None);
    }
    let folder = target_directory().join("released");
    files::make_directory(&folder)?;
    let mut unpacked = false;
    tally.call("the first version", || {
        unpack(&kept, &folder)?;
        for archive in images::of_version(&folder, TAG)? {
            run(own.xtask(&["load"]).arg(archive))?;
        }
        unpacked = true;
        Ok(())
    });
    Ok(unpacked.then_some(folder))
}

fn unpack(kept: &Path, folder: &Path) -> Result<()> {
    for program in ["operator", "keyserver", "gm-sidecar"] {
        run(Command::new("zstd")
            .args(["-dqf", "-o"])
            .arg(folder.join(program))
            .arg(kept.join(program).with_extension("zst")))?;
    }
    let mut archive = Command::new("git")
        .current_dir(root())
        .args(["archive", COMMIT, "charts/getvpn"])
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start git")?;
    let chart = archive.stdout.take().context("git has no output")?;
    let extracted = Command::new("tar")
        .args(["-x", "-C"])
        .arg(folder)
        .stdin(chart)
        .status()
        .context("cannot start tar")?;
    ensure!(
        archive.wait()?.success() && extracted.success(),
        "the repository's history has no chart of {COMMIT}"
    );
    Ok(())
}
