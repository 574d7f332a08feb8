//! Builds the images that every cluster needs: pause and CoreDNS.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::files;
use crate::image::Image;
use crate::paths::Place;
use crate::tar::{Entry, Tree};
use processes::run;

/// Reference of the pod sandbox image.
pub(crate) const PAUSE: &str = "docker.io/getvpn/pause:1";
/// Reference of the CoreDNS image.
pub(crate) const COREDNS: &str = "docker.io/getvpn/coredns:1";

/// C source of the pause binary.
const PAUSE_SOURCE: &str = include_str!("../pause.c");
/// Unprivileged UID and GID that the containers run as.
const NOBODY: &str = "65532:65532";

/// Builds the pause binary unless it is cached, and returns its path.
pub(crate) fn pause_program(place: &Place) -> Result<PathBuf> {
    let directory = place.cached("pause", PAUSE_SOURCE.as_bytes());
    let program = directory.join("pause");
    if program.is_file() {
        return Ok(program);
    }
    files::make_directory(&directory)?;
    let part = directory.join(format!("part-{}", std::process::id()));
    run(Command::new("cc")
        .args(["-Os", "-static", "-s", "-o"])
        .arg(&part)
        .arg(Place::source().join("pause.c")))
    .context("failed to build the pause binary")?;
    fs::rename(&part, &program)?;
    Ok(program)
}

/// Writes the pause and CoreDNS image archives and returns their paths.
pub(crate) fn pack(place: &Place, pause: &Path, coredns: &Path) -> Result<Vec<PathBuf>> {
    let images = place.state.join("images");
    [(PAUSE, "pause", pause), (COREDNS, "coredns", coredns)]
        .into_iter()
        .map(|(reference, name, program)| {
            let content = files::read(program)?;
            let image = Image {
                reference: reference.to_owned(),
                files: Tree::from([(name.to_owned(), Entry::File(0o755, content))]),
                entry_point: vec![format!("/{name}")],
                user: NOBODY.to_owned(),
                ..Image::default()
            };
            let file = images.join(format!("{name}.tar"));
            image.write(&file)?;
            Ok(file)
        })
        .collect()
}
