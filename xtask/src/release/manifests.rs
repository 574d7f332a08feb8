//! The charts, packed, and everything that `kubectl apply` needs in one file.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use e2e_cluster::files;
use processes::run;

use crate::generate::kustomize;
use crate::revision::version;
use crate::root;

/// Helm, or what gives it.
pub(super) fn helm() -> Result<PathBuf> {
    kustomize::helm()
        .context("there is no Helm on this machine: install it, or run `cargo xtask cluster build`")
}

pub(super) fn write(helm: &Path, directory: &Path) -> Result<()> {
    for chart in ["getvpn", "getvpn-crds"] {
        run(Command::new(helm)
            .args([
                "package",
                "--version",
                version(),
                "--app-version",
                version(),
            ])
            .arg(root().join("charts").join(chart))
            .arg("--destination")
            .arg(directory))?;
    }
    let chart = directory.join(format!("getvpn-{}.tgz", version()));
    files::write(&directory.join("install.yaml"), install(helm, &chart)?)
}

/// The Kustomize base in one file, for images that were copied to the nodes.
fn install(helm: &Path, chart: &Path) -> Result<String> {
    let namespace = files::read_text(&root().join(kustomize::BASE).join("namespace.yaml"))?;
    let (definitions, objects) = kustomize::render(chart, helm, &["global.imagesOnNodes=true"])?;
    Ok(format!(
        "# getvpn {}, for clusters whose nodes have its images: they are never pulled.\n\
         # kubectl apply --server-side -f install.yaml\n{namespace}{definitions}{objects}",
        version()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn charts_have_the_version_of_the_programs() {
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
