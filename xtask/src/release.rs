//! `cargo xtask release`: everything that is published of a version, in one directory.

mod krew;
mod manifests;
mod package;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use e2e_cluster::files::{self, read};
use e2e_cluster::tar::{Entry, Tree, compress, pack};
use processes::find_executable;

use crate::architecture::Architecture;
use crate::bill::{CrateGraph, SHIPPED_BINARIES};
use crate::debian::{self, Package};
use crate::images;
use crate::revision::version;
use crate::windows::{self, PLUGIN};
use crate::{root, target_directory, workspace};

/// Options of `cargo xtask release`.
#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Architecture to build for; repeat it for several. Without it, all that this machine can
    /// build for
    #[arg(long = "arch", value_enum, value_name = "NAME")]
    architectures: Vec<Architecture>,
    /// Build profile of our programs; `dev` is quick, and not for use
    #[arg(long, default_value = "release")]
    profile: String,
    /// Address of the directory in which the files will be published, for the manifest of the
    /// kubectl plugin
    #[arg(long, value_name = "URL")]
    published_at: Option<String>,
    /// Address of the repository, for the labels of images
    #[arg(long, value_name = "URL")]
    source: Option<String>,
}

/// Where the files are put.
pub(crate) fn directory() -> PathBuf {
    target_directory().join("release-artefacts")
}

/// Builds and packs everything.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    // Everything that can be missing is looked for before anything long is done.
    let architectures = possible(&arguments.architectures)?;
    let helm = manifests::helm()?;
    for program in ["dpkg-deb", "readelf"] {
        if find_executable(program).is_none() {
            bail!("{program} is not installed: run this on Debian, after `xtask/setup`");
        }
    }
    let has_windows = has_windows(arguments, &architectures)?;
    let directory = directory();
    if directory.exists() {
        std::fs::remove_dir_all(&directory)?;
    }
    files::create_dir_all(&directory)?;

    let mut crates = CrateGraph::for_shipped_binaries(&architectures)?;
    if has_windows {
        crates.add_target(windows::TARGET, &[PLUGIN])?;
    }
    let notices = crates.notices()?;
    let mut packages = Vec::new();
    for architecture in &architectures {
        let system = debian::System::of(*architecture)?;
        let programs = build(&arguments.profile, &system)?;
        let build = images::Build {
            programs: &programs,
            system: &system,
            notices: &notices,
            tag: version(),
            source: arguments.source.as_deref(),
            is_compressed: true,
        };
        packages.push((*architecture, pack_for(&build, &directory)?));
    }
    let mut systems: Vec<_> = architectures
        .iter()
        .map(|it| ("linux", it.name()))
        .collect();
    if has_windows {
        let system = ("windows", Architecture::Amd64.name());
        let program = windows::build(&arguments.profile)?;
        let content = archive(&program, &notices)?;
        files::write(&directory.join(archive_name(PLUGIN, system)), content)?;
        systems.push(system);
    }
    manifests::write(&helm, &directory)?;
    let bill = serde_json::to_vec_pretty(&crates.to_sbom(&packages)?)?;
    files::write(
        &directory.join(format!("getvpn-{}.cdx.json", version())),
        bill,
    )?;
    let plugin = krew::manifest(&systems, &directory, arguments.published_at.as_deref())?;
    files::write(&directory.join("getvpn.yaml"), plugin)?;
    finish(&directory)?;
    if arguments.profile == "dev" {
        println!(
            "These are development builds, which keep keys in memory for debugging: not for use."
        );
    }
    Ok(())
}

/// The architectures to build for. One that was asked for must be possible.
fn possible(asked: &[Architecture]) -> Result<Vec<Architecture>> {
    let all = [Architecture::Amd64, Architecture::Arm64];
    let mut possible = Vec::new();
    for architecture in all {
        let is_asked = asked.contains(&architecture);
        if (is_asked || asked.is_empty())
            && is_possible(
                architecture.name(),
                &architecture.missing_tools()?,
                is_asked,
            )?
        {
            possible.push(architecture);
        }
    }
    Ok(possible)
}

/// Whether the kubectl plugin is built for Windows, too: with all that is for use on x86-64.
fn has_windows(arguments: &Arguments, possible: &[Architecture]) -> Result<bool> {
    let is_asked = !arguments.architectures.is_empty();
    Ok(arguments.profile != "dev"
        && possible.contains(&Architecture::Amd64)
        && is_possible("Windows", &windows::missing()?, is_asked)?)
}

/// Whether this machine lacks nothing to build for something; if that `must_be`, it is an error.
fn is_possible(what: &str, missing: &[String], must_be: bool) -> Result<bool> {
    let missing = missing.join(", and ");
    if must_be && !missing.is_empty() {
        bail!("to build for {what}, this machine lacks {missing}");
    }
    if !missing.is_empty() {
        println!("note: nothing for {what}, since this machine lacks {missing}");
    }
    Ok(missing.is_empty())
}

/// The programs; answers their directory.
fn build(profile: &str, system: &debian::System) -> Result<PathBuf> {
    // What tests use already is there.
    if profile == "dev" && system.architecture == Architecture::host()? {
        return images::development_programs(
            &SHIPPED_BINARIES,
            workspace::builder().envs(workspace::version_variables()),
        );
    }
    let programs = workspace::build_for(profile, &SHIPPED_BINARIES, system)?;
    images::must_be_static(&programs, &SHIPPED_BINARIES, system)?;
    Ok(programs)
}

/// Archives of the programs, Debian packages and images for one architecture; answers Debian's
/// packages in the images.
fn pack_for(build: &images::Build<'_>, directory: &Path) -> Result<BTreeSet<Package>> {
    let architecture = build.system.architecture.name();
    for program in SHIPPED_BINARIES {
        let content = archive(&build.programs.join(program), build.notices)?;
        let name = archive_name(program, ("linux", architecture));
        files::write(&directory.join(name), content)?;
    }
    for recipe in &package::PACKAGES {
        recipe.write(build, directory)?;
    }
    let images = directory.join(format!("getvpn-images-{}-{architecture}.tar", version()));
    images::pack_product(build, &images)
}

/// An operating system and an architecture, by the names that Go and krew give them.
type System<'a> = (&'a str, &'a str);

fn archive_name(program: &str, (system, architecture): System<'_>) -> String {
    format!("{program}-{}-{system}-{architecture}.tar.gz", version())
}

/// A program with its licences.
fn archive(file: &Path, notices: &str) -> Result<Vec<u8>> {
    let program = file.file_name().context("a program")?.to_string_lossy();
    let licence = read(&root().join("LICENSE"))?;
    compress(&pack(&Tree::from([
        (program.into_owned(), Entry::File(0o755, read(file)?)),
        ("LICENSE".to_owned(), Entry::File(0o644, licence)),
        ("NOTICES".to_owned(), Entry::File(0o644, notices.into())),
    ]))?)
}

/// Writes the sums and says what there is.
fn finish(directory: &Path) -> Result<()> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    let sums = sums(directory, &names)?;
    files::write(&directory.join("SHA256SUMS"), sums)?;
    for name in &names {
        let size = std::fs::metadata(directory.join(name))?.len();
        println!("{:>8} KiB  {name}", size.div_ceil(1024));
    }
    println!("{}", directory.display());
    Ok(())
}

/// Lines for `sha256sum --check`.
fn sums(directory: &Path, names: &[String]) -> Result<String> {
    names
        .iter()
        .map(|name| {
            let digest = files::sha256_hex(&files::read(&directory.join(name))?);
            Ok(format!("{digest}  {name}\n"))
        })
        .collect()
}
