//! `cargo xtask images`: container images of our programs, built without a registry or a daemon.
//!
//! The programs are static, so an image holds a program, its licence and little else; the group member
//! brings `nft` with exactly the libraries it needs. No image of the product holds a shell.
//!
//! With `--profile dev` the programs are those that tests on this machine use already, with the libraries they need: a
//! second build of everything would take minutes. That profile is for tests, not for use.

mod recipe;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, bail};
use e2e_cluster::files;
use e2e_cluster::image::write_all;
use e2e_cluster::place::Place;

use crate::architecture::Architecture;
use crate::bill::Crates;
use crate::debian::{Package, System};
use crate::{target_directory, workspace};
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
    /// Tag of the images; the version of the workspace without it
    #[arg(long)]
    tag: Option<String>,
    /// Load the images into the running cluster too
    #[arg(long)]
    load: bool,
}

impl Arguments {
    /// All images with programs of a profile, those for tests too, loaded into the running cluster.
    pub(crate) fn all(profile: &str) -> Self {
        Self {
            only: RECIPES.map(|recipe| recipe.name.to_owned()).into(),
            profile: profile.to_owned(),
            programs: None,
            tag: None,
            load: true,
        }
    }
}

/// Packs the product's programs that are in `folder`. The archives.
pub(crate) fn of_version(folder: &Path, tag: &str) -> Result<Vec<PathBuf>> {
    run(&Arguments {
        only: Vec::new(),
        profile: "release".to_owned(),
        programs: Some(folder.to_owned()),
        tag: Some(tag.to_owned()),
        load: false,
    })?;
    Ok(chosen(&[]).iter().map(|it| archive(it.name)).collect())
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
    let programs: Vec<&str> = wanted.iter().map(|recipe| recipe.program).collect();
    let directory = match &arguments.programs {
        Some(folder) => folder.clone(),
        None if arguments.profile == "dev" => development_programs(&programs)?,
        None => static_programs(&programs, &arguments.profile)?,
    };
    let architecture = Architecture::own()?;
    let build = Build {
        programs: &directory,
        system: &System::of(architecture)?,
        notices: &Crates::of_programs(&[architecture])?.notices()?,
        tag: arguments
            .tag
            .as_deref()
            .unwrap_or(env!("CARGO_PKG_VERSION")),
        source: None,
        is_compressed: false,
    };
    for recipe in wanted {
        let (image, _) = recipe.image(&build)?;
        let file = archive(recipe.name);
        let digest = image.write(&file)?;
        let size = std::fs::metadata(&file)?.len() / 1024;
        println!(
            "{}  {digest}  {size} KiB  {}",
            image.reference,
            file.display()
        );
        if arguments.load {
            e2e_cluster::load::load(&Place::from_environment()?, &file)?;
        }
    }
    Ok(())
}

/// Packs the images of the product into one archive; answers the packages that parts of them are from.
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
    must_be_static(&directory, names, &System::of(Architecture::own()?)?)?;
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

/// The programs as tests build them, without their line tables, which would make them several times as large; answers
/// their directory.
pub(crate) fn development_programs(programs: &[&str]) -> Result<PathBuf> {
    workspace::build()?;
    let built = workspace::development_directory();
    let stripped = target_directory().join("images").join("programs");
    files::make_directory(&stripped)?;
    for program in programs {
        processes::run(
            Command::new("strip")
                .arg("-o")
                .arg(stripped.join(program))
                .arg(built.join(program)),
        )?;
    }
    Ok(stripped)
}

#[cfg(test)]
mod self_tests {
    use super::*;

    #[test]
    fn the_image_for_tests_is_packed_only_when_it_is_named() {
        let names = |only: &[String]| -> Vec<&str> {
            let chosen = chosen(only).into_iter();
            chosen.map(|recipe| recipe.name).collect()
        };
        assert_eq!(names(&[]), ["keyserver", "operator", "gm-sidecar"]);
        assert_eq!(names(&["e2e-tools".to_owned()]), ["e2e-tools"]);
        assert_eq!(names(&Arguments::all("dev").only).len(), RECIPES.len());
    }

    #[test]
    fn an_image_says_which_packages_are_in_it_and_holds_all_licences() {
        let programs = tempfile::tempdir().expect("a directory");
        std::fs::copy("/bin/true", programs.path().join("gm-sidecar")).expect("a program");
        let build = Build {
            programs: programs.path(),
            system: &System::of(Architecture::own().expect("known")).expect("this machine"),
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
