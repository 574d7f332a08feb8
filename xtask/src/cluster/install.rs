//! Installs the getvpn images and chart on the test cluster, and runs the quickstart.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use e2e_cluster::kubectl;
use e2e_cluster::paths::ClusterPaths;

use crate::{images, root, workspace};

/// Namespace of the operator. The namespace and release name match the chart's documentation.
const SYSTEM_NAMESPACE: &str = "getvpn-system";
const RELEASE_NAME: &str = "getvpn";

/// Builds the images, and the programs that use the cluster from the host.
pub(super) fn build(profile: &str) -> Result<()> {
    workspace::build_with_tool(profile, "getvpn-quickstart")?;
    images::pack_all(profile)
}

/// Loads the built images into the nodes and installs or upgrades the chart.
pub(super) fn install(paths: &ClusterPaths) -> Result<()> {
    images::load_all(paths)?;
    let operator = ["-n", SYSTEM_NAMESPACE, "get", "deployment", "getvpn-operator"];
    let installed = processes::run(kubectl::kubectl(paths)?.args(operator)).is_ok();
    install_chart(
        paths,
        &root().join("charts/getvpn"),
        Some(&format!("{},defaultKeying=Pairs", e2e_cluster::CHART_VALUES)),
    )?;
    if installed {
        // Locally built images keep the same tag, so restart the workloads to pick up the new
        // content.
        let workloads = ["deploy/getvpn-operator", "ds/getvpn-node-agent"];
        for (action, extra_arg) in [("restart", None), ("status", Some("--timeout=600s"))] {
            for workload in workloads {
                let rollout = ["-n", SYSTEM_NAMESPACE, "rollout", action, workload];
                let rollout = rollout.into_iter().chain(extra_arg);
                run_command(kubectl::kubectl(paths)?.args(rollout))?;
            }
        }
    }
    println!("getvpn is installed: its operator runs in the namespace {SYSTEM_NAMESPACE}");
    Ok(())
}

/// Installs or upgrades `chart`, passing `values` as one `--set` argument.
pub(crate) fn install_chart(
    paths: &ClusterPaths,
    chart: &Path,
    values: Option<&str>,
) -> Result<()> {
    // Label the namespace `privileged`, because node agents cannot run under a default Pod Security
    // level of `restricted`.
    let namespace = format!(
        "apiVersion: v1\nkind: Namespace\nmetadata:\n  name: {SYSTEM_NAMESPACE}\n  labels:\n    pod-security.kubernetes.io/enforce: privileged\n"
    );
    processes::run_with_input(
        kubectl::kubectl(paths)?.args(["apply", "--server-side", "-f", "-"]),
        &namespace,
    )?;
    println!("installing the chart");
    let mut helm = Command::new(kubectl::helm_path(paths)?);
    helm.arg("--kubeconfig").arg(paths.kubeconfig());
    helm.args(["upgrade", "--install", RELEASE_NAME]).arg(chart);
    helm.args(["--namespace", SYSTEM_NAMESPACE, "--create-namespace"]);
    helm.args(values.iter().flat_map(|values| ["--set", values]));
    helm.args(["--wait", "--timeout", "600s"]);
    processes::run(&mut helm)?;
    Ok(())
}

/// Applies the quickstart and shows what its traffic looks like on the nodes' bridges.
pub(super) fn quickstart(profile: &str) -> Result<()> {
    // `getvpn-quickstart` was built with the same profile as the binaries in the images.
    let bin_dir =
        if profile == "dev" { workspace::dev_bin_dir() } else { workspace::production_bin_dir() };
    run_command(&mut Command::new(bin_dir.join("getvpn-quickstart")))
}

fn run_command(command: &mut Command) -> Result<()> {
    let failure = format!("{} failed: see above", command.get_program().display());
    crate::programs::run_in_foreground(command, &failure)
}
