//! Imports images into containerd on every node.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, bail};

use crate::machine::Machine;
use crate::node::CONTAINERD_SOCKET;
use crate::paths::ClusterPaths;
use crate::record::ProcessTable;
use crate::topology::ClusterTopology;

/// Loads an archive (OCI layout or `docker save`) into every node.
pub fn load(paths: &ClusterPaths, archive: &Path) -> Result<()> {
    let topology = ClusterTopology::read(paths)?
        .context("no cluster is running; run `cargo xtask cluster up`")?;
    let records = ProcessTable::read(&paths.state)?;
    std::thread::scope(|scope| {
        let loads: Vec<_> = topology
            .nodes()
            .into_iter()
            .map(|node| {
                let machine = Machine::find(&records, &node.name);
                scope.spawn(move || load_into(&machine?, archive))
            })
            .collect();
        loads.into_iter().try_for_each(|load| {
            load.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    })
}

fn load_into(machine: &Machine, archive: &Path) -> Result<()> {
    // Pass the archive on stdin, because its path may not be visible in the machine's mount
    // namespace.
    let input =
        File::open(archive).with_context(|| format!("cannot read {}", archive.display()))?;
    let output = machine
        .enter()
        .args(["ctr", "--address", CONTAINERD_SOCKET])
        .args(["--namespace", "k8s.io", "images", "import", "-"])
        .stdin(Stdio::from(input))
        .output()
        .context("cannot start nsenter")?;
    if !output.status.success() {
        bail!(
            "{}: containerd failed to import {}: {}",
            machine.name,
            archive.display(),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}
