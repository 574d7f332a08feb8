//! Packages the Helm charts and generates a single `install.yaml` for `kubectl apply`.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use e2e_cluster::files;
use processes::run;

use crate::generate::kustomize;
use crate::revision::version;
use crate::root;

/// Returns the path of Helm, or an error that explains how to install it.
pub(super) fn require_helm() -> Result<PathBuf> {
    kustomize::find_helm().context("Helm not found: install it, or run `cargo xtask cluster build`")
}

/// With a `registry`, the chart takes its images from there unless the user's values say otherwise.
pub(super) fn write(helm: &Path, directory: &Path, registry: Option<&str>) -> Result<()> {
    let copy = tempfile::tempdir()?;
    let charts = copy.path().join("charts");
    run(Command::new("cp").arg("-RL").args([&root().join("charts"), &charts]))?;
    if let Some(registry) = registry {
        // Unlike a value, an annotation is not carried into the next version by `--reuse-values`.
        let file = charts.join("getvpn/Chart.yaml");
        let annotation = format!("\nannotations:\n  getvpn.dev/image-registry: {registry}\n");
        files::write(&file, files::read_text(&file)?.replace("\nannotations:\n", &annotation))?;
    }
    for chart in ["getvpn", "getvpn-crds"] {
        run(Command::new(helm)
            .args(["package", "--version", version(), "--app-version", version()])
            .arg(charts.join(chart))
            .arg("--destination")
            .arg(directory))?;
    }
    let chart = directory.join(format!("getvpn-{}.tgz", version()));
    files::write(&directory.join("install.yaml"), render_install_yaml(helm, &chart)?)
}

/// Renders the Kustomize base as one file, for clusters with the images preloaded on the nodes.
fn render_install_yaml(helm: &Path, chart: &Path) -> Result<String> {
    let namespace = files::read_text(&root().join(kustomize::BASE_DIR).join("namespace.yaml"))?;
    let (definitions, objects) = kustomize::render(chart, helm, &["global.imagesOnNodes=true"])?;
    Ok(format!(
        "# getvpn {}, for clusters with the images preloaded on the nodes. Images are never \
         pulled.\n\
         # kubectl apply --server-side -f install.yaml\n\
         {namespace}{definitions}{objects}",
        version()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_versions_match_crate_version() {
        for chart in ["getvpn", "getvpn-crds"] {
            let file = root().join("charts").join(chart).join("Chart.yaml");
            let text = std::fs::read_to_string(&file).expect("a chart");
            for field in ["version", "appVersion"] {
                let line = format!("\n{field}: {}\n", env!("CARGO_PKG_VERSION"));
                assert!(text.contains(&line), "{}: {text}", file.display());
            }
        }
    }
}
