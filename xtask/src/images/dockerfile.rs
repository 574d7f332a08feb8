//! Generates the `Dockerfile` from the image recipes.

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context, Result};
use e2e_cluster::files;

use super::recipe::{ENVIRONMENT, RECIPES};

pub(crate) const PATH: &str = "Dockerfile";

pub(crate) fn write(root: &Path) -> Result<()> {
    let toolchain = files::read_text(&crate::root().join("rust-toolchain.toml"))?;
    let mut lines = toolchain.lines();
    let version = lines.find_map(|line| line.strip_prefix("channel = "));
    let version = version.context("rust-toolchain.toml has no channel")?.trim_matches('"');
    let mut text = format!(
        "# Generated from xtask/src/images/recipe.rs by `cargo xtask generate`. Do not edit.
#
#   docker build --target operator --tag getvpn/operator .
#
# `xtask/install` builds all targets and installs them.

FROM docker.io/library/rust:{version}-slim-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends make nftables
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \\
    cargo xtask build && cargo xtask images --programs target/programs --unpack /images \\
    && cp target/programs/kubectl-getvpn /images

FROM scratch AS plugin
COPY --from=build /images/kubectl-getvpn /
"
    );
    for recipe in RECIPES.iter().filter(|recipe| recipe.is_product_image()) {
        let name = recipe.name;
        let _ = write!(text, "\nFROM scratch AS {name}\nCOPY --from=build /images/{name} /\n");
        for (label, value) in recipe.labels() {
            let _ = writeln!(text, "LABEL {label}={value:?}");
        }
        let user = recipe.user;
        let entry_point = recipe.entry_point();
        let _ = writeln!(text, "ENV {ENVIRONMENT}\nUSER {user}\nENTRYPOINT {entry_point:?}");
    }
    files::write(&root.join(PATH), text)
}
