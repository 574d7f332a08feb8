//! `cargo xtask images`: builds the getvpn container images without a registry or a daemon.
//!
//! The binaries are static, so an image contains little more than one binary and its licence. The
//! member image adds `nft` and its shared libraries. No product image contains a shell.
//!
//! `--profile dev` reuses the local test binaries, which saves a rebuild of several minutes. They
//! are static too, but have debug assertions, so such images are for testing only.

pub(crate) mod dockerfile;
mod recipe;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};
use e2e_cluster::image::{Image, write_all};
use e2e_cluster::load::load;
use e2e_cluster::paths::ClusterPaths;
use e2e_cluster::{files, tar};

use crate::architecture::Architecture;
use crate::debian::{Package, Sysroot};
use crate::sbom::{CrateGraph, SHIPPED_BINARIES};
use crate::{programs, revision, target_directory, workspace};
pub(crate) use recipe::{BuildInputs, NONROOT_USER, busybox_files, system_files};
use recipe::{ImageRecipe, RECIPES};

/// Options of `cargo xtask images`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Build only these images; by default all product images, which excludes `e2e-tools`
    #[arg(long = "only", value_name = "NAME", value_parser = image_name_parser())]
    only: Vec<String>,
    /// Cargo profile for the getvpn binaries
    #[arg(long, default_value = "release")]
    profile: String,
    /// Package the prebuilt binaries in this directory, for example from another version, instead
    /// of building
    #[arg(long, value_name = "FOLDER", conflicts_with = "profile")]
    programs: Option<PathBuf>,
    /// Image tag; defaults to the source version, which includes the commit unless that has a
    /// release tag
    #[arg(long)]
    tag: Option<String>,
    /// Load the images into the running cluster too
    #[arg(long)]
    load: bool,
    /// Write each image's files to a subdirectory of this one, instead of an archive
    #[arg(long, value_name = "FOLDER", conflicts_with = "load")]
    unpack: Option<PathBuf>,
}

/// Image tag for test clusters. Matches the default tag of the chart in the repository.
const TEST_TAG: &str = env!("CARGO_PKG_VERSION");

/// Builds and packs all images for a test cluster.
pub(crate) fn pack_all(profile: &str) -> Result<()> {
    let recipes = Vec::from_iter(&RECIPES);
    pack(&recipes, &build_binaries(&recipes, profile)?, TEST_TAG)
}

/// Builds and packs the images that only tests use, and loads them into the cluster's nodes.
pub(crate) fn load_tools(paths: &ClusterPaths) -> Result<()> {
    let recipes: Vec<_> = RECIPES.iter().filter(|recipe| !recipe.is_product_image()).collect();
    pack(&recipes, &build_binaries(&recipes, "dev")?, TEST_TAG)?;
    recipes.iter().try_for_each(|recipe| load(paths, &archive_path(recipe.name)))
}

/// Packs the product images from the binaries in `directory`, and loads them into the cluster's
/// nodes.
pub(crate) fn load_prebuilt(paths: &ClusterPaths, directory: &Path, tag: &str) -> Result<()> {
    let file = paths.state.join("images/prebuilt.tar");
    with_host_inputs(directory, tag, |build| pack_product(build, &file).map(drop))?;
    load(paths, &file)
}

/// Loads the most recently packed images into the cluster's nodes.
pub(crate) fn load_all(paths: &ClusterPaths) -> Result<()> {
    RECIPES.iter().try_for_each(|recipe| load(paths, &archive_path(recipe.name)))
}

fn image_name_parser() -> clap::builder::PossibleValuesParser {
    clap::builder::PossibleValuesParser::new(RECIPES.map(|recipe| recipe.name))
}

/// Returns the recipes named in `only`, or all product recipes if `only` is empty.
fn select_recipes(only: &[String]) -> Vec<&'static ImageRecipe> {
    let is_selected = |recipe: &&ImageRecipe| {
        if only.is_empty() {
            recipe.is_product_image()
        } else {
            only.iter().any(|name| name == recipe.name)
        }
    };
    RECIPES.iter().filter(is_selected).collect()
}

/// Builds the binaries and packs the images.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let selected = select_recipes(&arguments.only);
    let directory = match &arguments.programs {
        Some(dir) => dir.clone(),
        None => build_binaries(&selected, &arguments.profile)?,
    };
    let tag = arguments.tag.as_deref().unwrap_or(revision::version());
    if let Some(parent) = &arguments.unpack {
        return with_host_inputs(&directory, tag, |build| {
            selected.iter().try_for_each(|recipe| {
                tar::unpack(&recipe.image(build)?.0.files, &parent.join(recipe.name))
            })
        });
    }
    pack(&selected, &directory, tag)?;
    for recipe in selected.iter().filter(|_| arguments.load) {
        load(&ClusterPaths::from_environment()?, &archive_path(recipe.name))?;
    }
    Ok(())
}

/// Builds the binaries for `recipes` and returns their directory.
fn build_binaries(recipes: &[&ImageRecipe], profile: &str) -> Result<PathBuf> {
    let programs: Vec<&str> = recipes.iter().map(|recipe| recipe.binary).collect();
    if profile == "dev" {
        build_dev_binaries(&programs, &mut workspace::build_command(&programs))
    } else {
        build_static_binaries(&programs, profile)
    }
}

pub(crate) fn with_host_inputs(
    directory: &Path,
    tag: &str,
    pack: impl FnOnce(&BuildInputs<'_>) -> Result<()>,
) -> Result<()> {
    let architecture = Architecture::host()?;
    pack(&BuildInputs {
        bin_dir: directory,
        sysroot: &Sysroot::for_architecture(architecture)?,
        notices: &CrateGraph::for_shipped_binaries(&[architecture])?.notices()?,
        tag,
        source: None,
        is_compressed: false,
    })
}

fn pack(recipes: &[&ImageRecipe], directory: &Path, tag: &str) -> Result<()> {
    with_host_inputs(directory, tag, |build| write_archives(recipes, build))
}

fn write_archives(recipes: &[&ImageRecipe], build: &BuildInputs<'_>) -> Result<()> {
    for recipe in recipes {
        let (image, _) = recipe.image(build)?;
        let file = archive_path(recipe.name);
        let digest = image.write(&file)?;
        let size = std::fs::metadata(&file)?.len() / 1024;
        println!("{}  {digest}  {size} KiB  {}", image.reference, file.display());
    }
    Ok(())
}

/// Packs the product images into one archive. Returns them, and the Debian packages whose files
/// they include.
pub(crate) fn pack_product(
    build: &BuildInputs<'_>,
    file: &Path,
) -> Result<(Vec<Image>, BTreeSet<Package>)> {
    let mut images = Vec::new();
    let mut packages = BTreeSet::new();
    for recipe in select_recipes(&[]) {
        let (image, from) = recipe.image(build)?;
        images.push(image);
        packages.extend(from);
    }
    write_all(&images, file)?;
    Ok((images, packages))
}

/// Returns the archive path for the image called `name`.
fn archive_path(name: &str) -> PathBuf {
    target_directory().join("images").join(format!("{name}.tar"))
}

/// Builds the production binaries, checks that they are statically linked and returns their
/// directory.
fn build_static_binaries(names: &[&str], profile: &str) -> Result<PathBuf> {
    let directory = workspace::build_production(profile, names)?;
    ensure_static(&directory, names, &Sysroot::for_architecture(Architecture::host()?)?)?;
    Ok(directory)
}

pub(crate) fn ensure_static(directory: &Path, names: &[&str], system: &Sysroot) -> Result<()> {
    for name in names {
        let file = directory.join(name);
        let libraries: Vec<_> = system.shared_libraries(&file)?.into_keys().collect();
        if !libraries.is_empty() {
            bail!("{} is not statically linked: it needs {}", file.display(), libraries.join(", "));
        }
    }
    Ok(())
}

/// Runs a development build and returns a directory with stripped copies of the binaries in
/// `names`.
pub(crate) fn build_dev_binaries(names: &[&str], build: &mut Command) -> Result<PathBuf> {
    programs::run_in_foreground(build, "failed to build the workspace")?;
    let shipped: Vec<_> =
        SHIPPED_BINARIES.into_iter().filter(|name| names.contains(name)).collect();
    let system = Sysroot::for_architecture(Architecture::host()?)?;
    ensure_static(&workspace::dev_bin_dir(), &shipped, &system)?;
    let stripped = target_directory().join("images").join("programs");
    strip(names, &workspace::dev_bin_dir(), &stripped)?;
    Ok(stripped)
}

/// Copies binaries and strips their symbols, which account for most of their size.
pub(crate) fn strip(names: &[&str], from: &Path, to: &Path) -> Result<()> {
    files::create_dir_all(to)?;
    for name in names {
        processes::run(Command::new("strip").arg("-o").arg(to.join(name)).arg(from.join(name)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn e2e_tools_image_is_selected_only_by_name() {
        let names = |only: &[String]| -> Vec<&str> {
            let chosen = select_recipes(only).into_iter();
            chosen.map(|recipe| recipe.name).collect()
        };
        assert_eq!(names(&[]), ["keyserver", "operator", "gm-sidecar"]);
        assert_eq!(names(&["e2e-tools".to_owned()]), ["e2e-tools"]);
    }

    #[test]
    #[ignore = "needs Debian with the packages of `xtask/setup`"]
    fn image_contains_package_metadata_and_licences() {
        let programs = tempfile::tempdir().expect("a directory");
        std::fs::copy("/bin/true", programs.path().join("gm-sidecar")).expect("a program");
        let build = BuildInputs {
            bin_dir: programs.path(),
            sysroot: &Sysroot::for_architecture(Architecture::host().expect("known"))
                .expect("this machine"),
            notices: "notices",
            tag: "1",
            source: Some("https://example.com/getvpn"),
            is_compressed: false,
        };
        let recipe = RECIPES.iter().find(|recipe| recipe.name == "gm-sidecar");
        let (image, packages) = recipe.expect("a recipe").image(&build).expect("an image");
        for name in ["ca-certificates", "libc6", "libnftables1", "nftables"] {
            for file in
                [format!("var/lib/dpkg/status.d/{name}"), format!("usr/share/doc/{name}/copyright")]
            {
                assert!(image.files.contains_key(&file), "no {file}");
            }
            assert!(packages.iter().any(|package| package.name == name), "{name}");
        }
        assert!(image.files.contains_key("usr/share/doc/getvpn/NOTICES"));
        assert_eq!(image.labels["org.opencontainers.image.source"], "https://example.com/getvpn");
    }
}
