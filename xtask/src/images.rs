//! `cargo xtask images`: container images of our programs, built without a registry or a daemon.
//!
//! The programs are static, so an image holds a program, its licence and little else; the group
//! member brings `nft` with exactly the libraries it needs. No image of the product holds a shell.
//!
//! With `--profile dev` the programs are those that tests on this machine use already, with the
//! libraries they need: a second build of everything would take minutes. That profile is for tests,
//! not for use.

mod recipe;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};
use e2e_cluster::files;
use e2e_cluster::image::write_all;
use e2e_cluster::load::load;
use e2e_cluster::paths::ClusterPaths;

use crate::architecture::Architecture;
use crate::bill::CrateGraph;
use crate::debian::{Package, System};
use crate::{programs, revision, target_directory, workspace};
pub(crate) use recipe::Build;
use recipe::{RECIPES, Recipe};

/// Options of `cargo xtask images`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Only these images; without it those of the product, which leaves out `e2e-tools`
    #[arg(long = "only", value_name = "NAME", value_parser = names())]
    only: Vec<String>,
    /// Build profile of our programs
    #[arg(long, default_value = "release")]
    profile: String,
    /// Folder with programs of another version, to pack those instead of building any
    #[arg(long, value_name = "FOLDER", conflicts_with = "profile")]
    programs: Option<PathBuf>,
    /// Tag of the images; by default the version of the sources, which names the commit unless it
    /// has a release tag
    #[arg(long)]
    tag: Option<String>,
    /// Load the images into the running cluster too
    #[arg(long)]
    load: bool,
}

/// Tag of the images for test clusters, which install the chart in the repository as it is.
const TEST_TAG: &str = env!("CARGO_PKG_VERSION");

/// Builds and packs all images for a test cluster.
pub(crate) fn pack_all(profile: &str) -> Result<()> {
    let recipes = Vec::from_iter(&RECIPES);
    pack(&recipes, &build(&recipes, profile)?, TEST_TAG)
}

/// Builds and packs the images that only tests use.
pub(crate) fn pack_tools() -> Result<()> {
    let recipes = Vec::from_iter(RECIPES.iter().filter(|recipe| !recipe.is_of_the_product()));
    pack(&recipes, &build(&recipes, "dev")?, TEST_TAG)
}

/// Packs the images of the product with the programs in `directory`.
pub(crate) fn pack_programs(directory: &Path, tag: &str) -> Result<()> {
    pack(&chosen(&[]), directory, tag)
}

/// Loads the images that were packed last into the nodes of a cluster.
pub(crate) fn load_all(place: &ClusterPaths) -> Result<()> {
    RECIPES
        .iter()
        .try_for_each(|recipe| load(place, &archive(recipe.name)))
}

fn names() -> clap::builder::PossibleValuesParser {
    clap::builder::PossibleValuesParser::new(RECIPES.map(|recipe| recipe.name))
}

/// The images with these names; without any, those of the product.
fn chosen(only: &[String]) -> Vec<&'static Recipe> {
    let wanted = |recipe: &&Recipe| {
        if only.is_empty() {
            recipe.is_of_the_product()
        } else {
            only.iter().any(|name| name == recipe.name)
        }
    };
    RECIPES.iter().filter(wanted).collect()
}

/// Builds the programs and packs the images.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let wanted = chosen(&arguments.only);
    let directory = match &arguments.programs {
        Some(folder) => folder.clone(),
        None => build(&wanted, &arguments.profile)?,
    };
    pack(
        &wanted,
        &directory,
        arguments.tag.as_deref().unwrap_or(revision::version()),
    )?;
    for recipe in wanted.iter().filter(|_| arguments.load) {
        load(&ClusterPaths::from_environment()?, &archive(recipe.name))?;
    }
    Ok(())
}

/// Builds the programs of these images, and returns their directory.
fn build(recipes: &[&Recipe], profile: &str) -> Result<PathBuf> {
    let programs: Vec<&str> = recipes.iter().map(|recipe| recipe.program).collect();
    if profile == "dev" {
        development_programs(&programs, &mut workspace::builder())
    } else {
        static_programs(&programs, profile)
    }
}

fn pack(recipes: &[&Recipe], directory: &Path, tag: &str) -> Result<()> {
    let architecture = Architecture::host()?;
    let build = Build {
        programs: directory,
        system: &System::of(architecture)?,
        notices: &CrateGraph::for_shipped_binaries(&[architecture])?.notices()?,
        tag,
        source: None,
        is_compressed: false,
    };
    for recipe in recipes {
        let (image, _) = recipe.image(&build)?;
        let file = archive(recipe.name);
        let digest = image.write(&file)?;
        let size = std::fs::metadata(&file)?.len() / 1024;
        println!(
            "{}  {digest}  {size} KiB  {}",
            image.reference,
            file.display()
        );
    }
    Ok(())
}

/// Packs the images of the product into one archive; answers the packages that parts of them are
/// from.
pub(crate) fn pack_product(build: &Build<'_>, file: &Path) -> Result<BTreeSet<Package>> {
    let (mut images, mut packages) = (Vec::new(), BTreeSet::new());
    for recipe in chosen(&[]) {
        let (image, from) = recipe.image(build)?;
        images.push(image);
        packages.extend(from);
    }
    write_all(&images, file)?;
    Ok(packages)
}

/// Where an image is put.
fn archive(name: &str) -> PathBuf {
    target_directory()
        .join("images")
        .join(format!("{name}.tar"))
}

/// The programs for use, which must need nothing of an image; answers their directory.
fn static_programs(names: &[&str], profile: &str) -> Result<PathBuf> {
    let directory = workspace::build_for_use(profile)?;
    must_be_static(&directory, names, &System::of(Architecture::host()?)?)?;
    Ok(directory)
}

pub(crate) fn must_be_static(directory: &Path, names: &[&str], system: &System) -> Result<()> {
    for name in names {
        let file = directory.join(name);
        let libraries = Vec::from_iter(system.libraries(&file)?.into_keys());
        if !libraries.is_empty() {
            bail!(
                "{} is not static: it needs {}",
                file.display(),
                libraries.join(", ")
            );
        }
    }
    Ok(())
}

/// Runs a development build, and returns a directory with stripped copies of these programs.
pub(crate) fn development_programs(names: &[&str], build: &mut Command) -> Result<PathBuf> {
    programs::run_shown(build, "the workspace does not build")?;
    let stripped = target_directory().join("images").join("programs");
    strip(names, &workspace::development_directory(), &stripped)?;
    Ok(stripped)
}

/// Copies programs without their symbols, which would make them several times as large.
pub(crate) fn strip(names: &[&str], from: &Path, to: &Path) -> Result<()> {
    files::create_dir_all(to)?;
    for name in names {
        processes::run(
            Command::new("strip")
                .arg("-o")
                .arg(to.join(name))
                .arg(from.join(name)),
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_for_tests_is_packed_only_when_it_is_named() {
        let names = |only: &[String]| -> Vec<&str> {
            let chosen = chosen(only).into_iter();
            chosen.map(|recipe| recipe.name).collect()
        };
        assert_eq!(names(&[]), ["keyserver", "operator", "gm-sidecar"]);
        assert_eq!(names(&["e2e-tools".to_owned()]), ["e2e-tools"]);
    }

    #[test]
    #[ignore = "needs Debian with the packages of `xtask/setup`"]
    fn an_image_says_which_packages_are_in_it_and_holds_all_licences() {
        let programs = tempfile::tempdir().expect("a directory");
        std::fs::copy("/bin/true", programs.path().join("gm-sidecar")).expect("a program");
        let build = Build {
            programs: programs.path(),
            system: &System::of(Architecture::host().expect("known")).expect("this machine"),
            notices: "notices",
            tag: "1",
            source: Some("https://example.com/getvpn"),
            is_compressed: false,
        };
        let recipe = RECIPES.iter().find(|recipe| recipe.name == "gm-sidecar");
        let (image, packages) = recipe.expect("a recipe").image(&build).expect("an image");
        for name in ["ca-certificates", "libc6", "libnftables1", "nftables"] {
            for file in [
                format!("var/lib/dpkg/status.d/{name}"),
                format!("usr/share/doc/{name}/copyright"),
            ] {
                assert!(image.files.contains_key(&file), "no {file}");
            }
            assert!(
                packages.iter().any(|package| package.name == name),
                "{name}"
            );
        }
        assert!(image.files.contains_key("usr/share/doc/getvpn/NOTICES"));
        assert_eq!(
            image.labels["org.opencontainers.image.source"],
            "https://example.com/getvpn"
        );
    }
}
