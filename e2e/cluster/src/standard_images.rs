//! Builds the images that every cluster needs: pause and CoreDNS.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::files;
use crate::image::Image;
use crate::paths::ClusterPaths;
use crate::tar::{Entry, Tree};
use processes::run;

/// Reference of the pod sandbox image.
pub(crate) const PAUSE_IMAGE: &str = "docker.io/getvpn/pause:1";
/// Reference of the CoreDNS image.
pub(crate) const COREDNS_IMAGE: &str = "docker.io/getvpn/coredns:1";

/// C source of the pause binary.
const PAUSE_SOURCE: &str = include_str!("../pause.c");
/// Unprivileged UID and GID that the containers run as.
const NONROOT_USER: &str = "65532:65532";

/// Builds the pause binary unless it is cached, and returns its path.
pub(crate) fn build_pause_binary(paths: &ClusterPaths) -> Result<PathBuf> {
    let directory = paths.cache_dir_for("pause", PAUSE_SOURCE.as_bytes());
    let binary = directory.join("pause");
    if binary.is_file() {
        return Ok(binary);
    }
    files::create_dir_all(&directory)?;
    let temp_file = directory.join(format!("part-{}", std::process::id()));
    run(Command::new("cc")
        .args(["-Os", "-static", "-s", "-o"])
        .arg(&temp_file)
        .arg(ClusterPaths::source_dir().join("pause.c")))
    .context("failed to build the pause binary")?;
    fs::rename(&temp_file, &binary)?;
    Ok(binary)
}

/// Writes the pause and CoreDNS image archives and returns their paths.
pub(crate) fn pack(paths: &ClusterPaths, pause: &Path, coredns: &Path) -> Result<Vec<PathBuf>> {
    let images = paths.state.join("images");
    [(PAUSE_IMAGE, "pause", pause), (COREDNS_IMAGE, "coredns", coredns)]
        .into_iter()
        .map(|(reference, name, binary)| {
            let content = files::read(binary)?;
            let image = Image {
                reference: reference.to_owned(),
                files: Tree::from([(name.to_owned(), Entry::File(0o755, content))]),
                entry_point: vec![format!("/{name}")],
                user: NONROOT_USER.to_owned(),
                ..Image::default()
            };
            let file = images.join(format!("{name}.tar"));
            image.write(&file)?;
            Ok(file)
        })
        .collect()
}
