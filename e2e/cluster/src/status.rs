//! Reports the status of the cluster's processes, nodes and pods.

use std::fmt::Write;

use anyhow::Result;

use crate::kubectl::kubectl;
use crate::paths::ClusterPaths;
use crate::record::{Process, ProcessTable};
use crate::topology::ClusterTopology;
use crate::{forward, volumes};
use processes::run;

/// Returns a human-readable status report and whether all components are running, or `None` if
/// there is no cluster.
pub fn status(paths: &ClusterPaths) -> Result<Option<(String, bool)>> {
    let Some(topology) = ClusterTopology::read(paths)? else {
        return Ok(None);
    };
    let records = ProcessTable::read(&paths.state)?;
    let mut report = format!("{:<10} {:<24} {:>8}  STATE\n", "MACHINE", "PROGRAM", "PID");
    let mut healthy = true;
    let mut row = |machine: &str, name: &str, process: Option<&Process>| -> Result<()> {
        let alive = process.is_some_and(Process::is_alive);
        healthy &= alive;
        let pid = process
            .filter(|_| alive)
            .map_or_else(|| "-".to_owned(), |process| process.pid.to_string());
        let state = if alive { "running" } else { "NOT RUNNING" };
        writeln!(report, "{machine:<10} {name:<24} {pid:>8}  {state}")?;
        Ok(())
    };
    for name in [forward::PROCESS_NAME, volumes::PROCESS_NAME] {
        row("(outside)", name, records.find(name, None))?;
    }
    for component in crate::up::components(paths, topology)? {
        let process = records.find(component.name, Some(&component.machine));
        row(&component.machine, component.name, process)?;
    }
    for arguments in [
        &["get", "nodes", "--output=wide"][..],
        &["get", "pods", "--all-namespaces", "--output=wide"],
    ] {
        let result = run(kubectl(paths)?.args(arguments).arg("--request-timeout=5s"));
        match result {
            Ok(table) => write!(report, "\n{table}")?,
            Err(error) => {
                healthy = false;
                writeln!(report, "\n{error:#}")?;
            }
        }
    }
    Ok(Some((report, healthy)))
}
