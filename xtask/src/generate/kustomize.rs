//! Generates the Kustomize base from the Helm chart.
//!
//! Rendering requires Helm. Without Helm, a stored fingerprint of the chart shows whether the
//! checked-in base is up to date.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use e2e_cluster::files::read_text;
use e2e_cluster::kubectl;
use e2e_cluster::paths::ClusterPaths;

use super::snapshot::Snapshot;

/// Chart files that affect the rendered output.
const CHART_INPUTS: &[&str] = &[
    "charts/getvpn/Chart.yaml",
    "charts/getvpn/monitoring",
    "charts/getvpn/templates",
    "charts/getvpn/values.yaml",
];

pub(crate) const BASE_DIR: &str = "charts/kustomize/base";

/// Name of the file that stores the chart's fingerprint.
const FINGERPRINT_FILE: &str = "made-from";

pub(crate) fn write(root: &Path) -> Result<()> {
    let fingerprint = format!("{:016x}\n", Snapshot::take(root, CHART_INPUTS)?.fingerprint());
    let base = root.join(BASE_DIR);
    let Some(helm) = find_helm() else {
        if read_text(&base.join(FINGERPRINT_FILE)).ok().as_ref() == Some(&fingerprint) {
            println!(
                "note: Helm is not installed, but the Kustomize base matches the chart's fingerprint"
            );
            return Ok(());
        }
        bail!(
            "{BASE_DIR} is out of date and regenerating it requires Helm; run `cargo xtask cluster \
             build` to install Helm"
        );
    };
    let (crd_yaml, objects) = render(&root.join("charts/getvpn"), &helm, &[])?;
    fs::create_dir_all(&base)?;
    fs::write(base.join("crds.yaml"), crd_yaml)?;
    // Overlays change only the image names, and rely on this policy.
    let objects = objects.replace("imagePullPolicy: Never", "imagePullPolicy: IfNotPresent");
    fs::write(base.join("operator.yaml"), objects)?;
    fs::write(base.join(FINGERPRINT_FILE), fingerprint)?;
    Ok(())
}

/// Finds a working Helm binary on the `PATH` or in the test cluster's cache.
pub(crate) fn find_helm() -> Option<PathBuf> {
    let works = |program: &PathBuf| {
        Command::new(program).arg("version").output().is_ok_and(|output| output.status.success())
    };
    let cached = ClusterPaths::from_environment().and_then(|paths| kubectl::helm_path(&paths));
    std::iter::once(PathBuf::from("helm")).chain(cached.ok()).find(works)
}

/// Renders the chart with a `--set` for each of `values`. Returns the CRDs and the remaining
/// objects separately.
pub(crate) fn render(chart: &Path, helm: &Path, values: &[&str]) -> Result<(String, String)> {
    let output = Command::new(helm)
        .args(["template", "getvpn"])
        .arg(chart)
        .args(["--namespace", "getvpn-system", "--no-hooks"])
        // Render as an upgrade to skip the chart's install-time registry check. The registry is set
        // in the base later.
        .arg("--is-upgrade")
        .args(values.iter().flat_map(|value| ["--set", value]))
        .output()
        .context("cannot start helm")?;
    if !output.status.success() {
        bail!("helm: {}", String::from_utf8_lossy(&output.stderr));
    }
    let text = String::from_utf8(output.stdout).context("helm's output is not valid UTF-8")?;
    Ok(split_crds(&text))
}

/// Splits Helm's output into CRDs and other objects, and removes Helm-specific metadata.
fn split_crds(rendered: &str) -> (String, String) {
    const HEADER: &str = "# Generated from charts/getvpn by `cargo xtask generate`. Do not edit.\n";
    let mut crd_yaml = HEADER.to_owned();
    let mut objects = HEADER.to_owned();
    for document in rendered.split("---\n") {
        let lines: Vec<String> = document.lines().filter_map(strip_helm_metadata).collect();
        let text = format!("{}\n", lines.join("\n").trim_matches('\n'));
        if text.trim().is_empty() {
            continue;
        }
        let target = if lines.iter().any(|it| it == "kind: CustomResourceDefinition") {
            &mut crd_yaml
        } else {
            &mut objects
        };
        target.push_str("---\n");
        target.push_str(&text);
    }
    (crd_yaml, objects)
}

/// Converts one line of Helm's output for Kustomize. Returns `None` for Helm-only lines.
fn strip_helm_metadata(line: &str) -> Option<String> {
    let content = line.trim_start();
    if content.starts_with("# Source: ") || content.starts_with("helm.sh/") {
        return None;
    }
    let managed = "app.kubernetes.io/managed-by: ";
    if content.starts_with(managed) {
        return Some(line.replace("managed-by: Helm", "managed-by: Kustomize"));
    }
    Some(line.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_crds_and_strips_helm_metadata() {
        let rendered = "---\n# Source: getvpn/templates/a.yaml\nkind: A\nmetadata:\n  labels:\n    \
                        helm.sh/chart: getvpn-1\n    app.kubernetes.io/managed-by: Helm\n---\n\
                        # Source: b\nkind: CustomResourceDefinition\n";
        let (crd_yaml, objects) = split_crds(rendered);
        assert!(crd_yaml.ends_with("---\nkind: CustomResourceDefinition\n"));
        assert!(objects.ends_with(
            "---\nkind: A\nmetadata:\n  labels:\n    app.kubernetes.io/managed-by: Kustomize\n"
        ));
    }
}
