//! Our images and the chart on the cluster, and the quickstart on top.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use e2e_cluster::kubectl;
use e2e_cluster::paths::ClusterPaths;

use crate::{images, root, workspace};

/// Namespace and release of the operator, as the documentation of the chart names them.
const SYSTEM: &str = "getvpn-system";
const RELEASE: &str = "getvpn";

/// Loads the packed images into the nodes and installs the chart, or upgrades to them.
pub(super) fn install(place: &ClusterPaths) -> Result<()> {
    images::load_all(place)?;
    let operator = ["-n", SYSTEM, "get", "deployment", "getvpn-operator"];
    let installed = processes::run(kubectl::kubectl(place)?.args(operator)).is_ok();
    install_chart(
        place,
        &root().join("charts/getvpn"),
        Some(e2e_cluster::CHART_VALUES),
    )?;
    if installed {
        // The tag of an image made here does not change with its content.
        let parts = ["deploy/getvpn-operator", "ds/getvpn-node-agent"];
        for (action, more) in [("restart", None), ("status", Some("--timeout=600s"))] {
            for part in parts {
                let rollout = ["-n", SYSTEM, "rollout", action, part];
                let rollout = rollout.into_iter().chain(more);
                call(kubectl::kubectl(place)?.args(rollout))?;
            }
        }
    }
    println!("getvpn is installed: its operator runs in the namespace {SYSTEM}");
    Ok(())
}

/// Installs or upgrades a chart, with the values of one `--set`.
pub(crate) fn install_chart(
    place: &ClusterPaths,
    chart: &Path,
    values: Option<&str>,
) -> Result<()> {
    // Where namespaces are `restricted` unless they say otherwise, the agents of nodes could not
    // run.
    let namespace = format!(
        "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {SYSTEM}\n  labels:\n    pod-security.kubernetes.io/enforce: privileged\n"
    );
    processes::run_with_input(
        kubectl::kubectl(place)?.args(["apply", "--server-side", "-f", "-"]),
        &namespace,
    )?;
    println!("installing the chart");
    let mut helm = Command::new(kubectl::helm_path(place)?);
    helm.arg("--kubeconfig").arg(place.kubeconfig());
    helm.args(["upgrade", "--install", RELEASE]).arg(chart);
    helm.args(["--namespace", SYSTEM, "--create-namespace"]);
    helm.args(values.iter().flat_map(|values| ["--set", values]));
    helm.args(["--wait", "--timeout", "600s"]);
    processes::run(&mut helm)?;
    Ok(())
}

/// Applies the quickstart and shows what its traffic looks like on the nodes' bridges.
pub(super) fn quickstart(profile: &str) -> Result<()> {
    // It was built with the programs of the images.
    let programs = if profile == "dev" {
        workspace::development_directory()
    } else {
        workspace::program_directory()
    };
    call(&mut Command::new(programs.join("getvpn-quickstart")))
}

fn call(command: &mut Command) -> Result<()> {
    let failure = format!("{} failed: see above", command.get_program().display());
    crate::programs::run_shown(command, &failure)
}
