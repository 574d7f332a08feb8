//! `cargo xtask release`: builds all release artifacts into one directory.

mod krew;
mod manifests;
mod package;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use e2e_cluster::files::{self, read};
use e2e_cluster::image::{Image, write_all};
use e2e_cluster::tar::{Entry, Tree, compress, pack};
use processes::find_executable;

use crate::architecture::Architecture;
use crate::debian::{self, Package};
use crate::images;
use crate::revision::version;
use crate::sbom::{CrateGraph, SHIPPED_BINARIES};
use crate::windows::{self, PLUGIN_BINARY};
use crate::{root, target_directory, workspace};

/// One of the two targets for macOS, which only a Mac can build.
pub(crate) const MACOS_TARGET: &str = "aarch64-apple-darwin";

/// Options of `cargo xtask release`.
#[derive(Default, clap::Args)]
pub(crate) struct Arguments {
    /// Architecture to build for; may be repeated. Defaults to every architecture that this machine
    /// has a toolchain for
    #[arg(long = "arch", value_enum, value_name = "NAME")]
    architectures: Vec<Architecture>,
    /// Cargo profile for the binaries; `dev` builds quickly but is not for production
    #[arg(long, default_value = "release")]
    profile: String,
    /// Base URL at which the artifacts will be published, used in the kubectl plugin's krew
    /// manifest
    #[arg(long, value_name = "URL")]
    published_at: Option<String>,
    /// URL of the source repository, used in image labels
    #[arg(long, value_name = "URL")]
    source: Option<String>,
    /// Registry to which `xtask/publish` will push the images and charts, such as
    /// `registry.example.com/team`. The chart and the plugin get it as their default
    #[arg(long, value_name = "REGISTRY", value_parser = parse_registry)]
    registry: Option<String>,
    /// Directory with the plugin for macOS, as `amd64/kubectl-getvpn` and `arm64/kubectl-getvpn`
    #[arg(long, value_name = "DIRECTORY")]
    macos_plugins: Option<PathBuf>,
    /// Whether development builds keep their version, which saves compiling them all again.
    #[arg(skip)]
    reuses_test_build: bool,
}

impl Arguments {
    pub(crate) fn for_tests(registry: &str) -> Result<Self> {
        Ok(Self {
            architectures: vec![Architecture::host()?],
            profile: "dev".to_owned(),
            registry: Some(registry.to_owned()),
            reuses_test_build: true,
            ..Self::default()
        })
    }
}

/// Returns the registry in lower case, as image names require.
fn parse_registry(text: &str) -> Result<String, &'static str> {
    let is_valid = |letter: char| letter.is_ascii_alphanumeric() || "._-:/".contains(letter);
    if !text.is_empty() && !text.contains("//") && text.chars().all(is_valid) {
        Ok(text.trim_end_matches('/').to_ascii_lowercase())
    } else {
        Err("expected a host and a path without a scheme, such as registry.example.com/team")
    }
}

/// Packs the member's Debian package from the development build, and returns its path.
pub(crate) fn pack_member_for_tests() -> Result<PathBuf> {
    let names = ["gm-sidecar"];
    let bin_dir = images::build_dev_binaries(&names, &mut workspace::build_command(&names))?;
    images::with_host_inputs(&bin_dir, "test", |build| {
        package::PACKAGES[0].write(build, &bin_dir)
    })?;
    let name = format!("gm-sidecar_test_{}.deb", Architecture::host()?.name());
    Ok(std::path::absolute(bin_dir.join(name))?)
}

/// Returns the output directory for release artifacts.
pub(crate) fn output_dir() -> PathBuf {
    target_directory().join("release-artefacts")
}

/// Builds and packages all release artifacts.
pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    // Check all prerequisites before starting the slow builds.
    let architectures = buildable_architectures(&arguments.architectures)?;
    let helm = manifests::require_helm()?;
    for program in ["dpkg-deb", "readelf"] {
        if find_executable(program).is_none() {
            bail!("{program} is not installed: run this on Debian, after `xtask/setup`");
        }
    }
    let has_windows = should_build_windows(arguments, &architectures)?;
    let directory = output_dir();
    if directory.exists() {
        std::fs::remove_dir_all(&directory)?;
    }
    files::create_dir_all(&directory)?;

    let mut crates = CrateGraph::for_shipped_binaries(&architectures)?;
    if has_windows {
        crates.add_target(windows::TARGET, &[PLUGIN_BINARY])?;
    }
    if arguments.macos_plugins.is_some() {
        crates.add_target(MACOS_TARGET, &[PLUGIN_BINARY])?;
    }
    let notices = crates.notices()?;
    let registry = arguments.registry.as_deref();
    let chart = registry.map(|registry| format!("oci://{registry}/charts/getvpn:{}", version()));
    let environment = Vec::from_iter(chart.as_deref().map(|url| ("GETVPN_PUBLISHED_CHART", url)));
    let mut packages = Vec::new();
    let mut all_images = Vec::new();
    for architecture in &architectures {
        let system = debian::Sysroot::for_architecture(*architecture)?;
        let bin_dir = build_binaries(arguments, &system, &environment)?;
        let build = images::BuildInputs {
            bin_dir: &bin_dir,
            sysroot: &system,
            notices: &notices,
            tag: version(),
            source: arguments.source.as_deref(),
            is_compressed: true,
        };
        let (images, included) = pack_architecture(&build, &directory)?;
        all_images.extend(images);
        packages.push((*architecture, included));
    }
    write_all(&all_images, &directory.join(format!("getvpn-images-{}.tar", version())))?;
    let mut platforms: Vec<_> = architectures.iter().map(|it| ("linux", it.name())).collect();
    let mut other_plugins = Vec::new();
    if has_windows {
        let program = windows::build(&arguments.profile, &environment)?;
        other_plugins.push((("windows", Architecture::Amd64.name()), program));
    }
    if let Some(parent) = &arguments.macos_plugins {
        for name in [Architecture::Amd64, Architecture::Arm64].map(Architecture::name) {
            other_plugins.push((("darwin", name), parent.join(name).join(PLUGIN_BINARY)));
        }
    }
    for (platform, program) in other_plugins {
        let archive = directory.join(archive_name(PLUGIN_BINARY, platform));
        files::write(&archive, binary_archive(&program, &notices)?)?;
        platforms.push(platform);
    }
    manifests::write(&helm, &directory, registry)?;
    let sbom_json = serde_json::to_vec_pretty(&crates.to_sbom(&packages)?)?;
    files::write(&directory.join(format!("getvpn-{}.cdx.json", version())), sbom_json)?;
    let plugin = krew::manifest(&platforms, &directory, arguments.published_at.as_deref())?;
    files::write(&directory.join("getvpn.yaml"), plugin)?;
    finish(&directory)?;
    if arguments.profile == "dev" {
        println!(
            "These are development builds, which keep keys in memory for debugging. Do not use them in production."
        );
    }
    Ok(())
}

/// Returns the architectures to build for. Fails if the toolchain for an explicitly requested
/// architecture is missing.
fn buildable_architectures(requested: &[Architecture]) -> Result<Vec<Architecture>> {
    let all = [Architecture::Amd64, Architecture::Arm64];
    let mut buildable = Vec::new();
    for architecture in all {
        let is_requested = requested.contains(&architecture);
        if (is_requested || requested.is_empty())
            && check_toolchain(architecture.name(), &architecture.missing_tools()?, is_requested)?
        {
            buildable.push(architecture);
        }
    }
    Ok(buildable)
}

/// Returns whether to build the kubectl plugin for Windows, which is part of every non-`dev`
/// release that includes amd64.
fn should_build_windows(arguments: &Arguments, buildable: &[Architecture]) -> Result<bool> {
    let is_requested = !arguments.architectures.is_empty();
    Ok(arguments.profile != "dev"
        && buildable.contains(&Architecture::Amd64)
        && check_toolchain("Windows", &windows::missing_tools()?, is_requested)?)
}

/// Returns whether no tools for `target` are `missing`. Missing tools are an error if
/// `is_required`, and otherwise print a note.
fn check_toolchain(target: &str, missing: &[String], is_required: bool) -> Result<bool> {
    let missing = missing.join(", and ");
    if is_required && !missing.is_empty() {
        bail!("cannot build for {target}: this machine lacks {missing}");
    }
    if !missing.is_empty() {
        println!("note: skipping {target} because this machine lacks {missing}");
    }
    Ok(missing.is_empty())
}

/// Builds the release binaries and returns their directory.
fn build_binaries(
    arguments: &Arguments,
    system: &debian::Sysroot,
    environment: &[(&str, &str)],
) -> Result<PathBuf> {
    let profile = &arguments.profile;
    // Reuse the dependencies that the tests have already compiled.
    if profile == "dev" && system.architecture == Architecture::host()? {
        let mut build = workspace::build_command(&SHIPPED_BINARIES);
        if !arguments.reuses_test_build {
            build.envs(workspace::version_variables());
        }
        return images::build_dev_binaries(
            &SHIPPED_BINARIES,
            build.envs(environment.iter().copied()),
        );
    }
    let bin_dir = workspace::build_for_sysroot(profile, &SHIPPED_BINARIES, system, environment)?;
    images::ensure_static(&bin_dir, &SHIPPED_BINARIES, system)?;
    Ok(bin_dir)
}

/// Writes the binary archives, Debian packages and images for one architecture. Returns the images
/// and the Debian packages that they include.
fn pack_architecture(
    build: &images::BuildInputs<'_>,
    directory: &Path,
) -> Result<(Vec<Image>, BTreeSet<Package>)> {
    let architecture = build.sysroot.architecture.name();
    for program in SHIPPED_BINARIES {
        let content = binary_archive(&build.bin_dir.join(program), build.notices)?;
        let name = archive_name(program, ("linux", architecture));
        files::write(&directory.join(name), content)?;
    }
    for recipe in &package::PACKAGES {
        recipe.write(build, directory)?;
    }
    let images = directory.join(format!("getvpn-images-{}-{architecture}.tar", version()));
    images::pack_product(build, &images)
}

/// An operating system and architecture pair, named as in Go and krew.
type Platform<'a> = (&'a str, &'a str);

fn archive_name(program: &str, (os, architecture): Platform<'_>) -> String {
    format!("{program}-{}-{os}-{architecture}.tar.gz", version())
}

/// Returns a `.tar.gz` archive with the binary `file`, the licence and the third-party notices.
fn binary_archive(file: &Path, notices: &str) -> Result<Vec<u8>> {
    let program = file.file_name().context("the binary path has no file name")?.to_string_lossy();
    let licence = read(&root().join("LICENSE"))?;
    compress(&pack(&Tree::from([
        (program.into_owned(), Entry::File(0o755, read(file)?)),
        ("LICENSE".to_owned(), Entry::File(0o644, licence)),
        ("NOTICES".to_owned(), Entry::File(0o644, notices.into())),
    ]))?)
}

/// Writes `SHA256SUMS` and prints the list of artifacts.
fn finish(directory: &Path) -> Result<()> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort_unstable();
    let sums = sha256_sums(directory, &names)?;
    files::write(&directory.join("SHA256SUMS"), sums)?;
    for name in &names {
        let size = std::fs::metadata(directory.join(name))?.len();
        println!("{:>8} KiB  {name}", size.div_ceil(1024));
    }
    println!("{}", directory.display());
    Ok(())
}

/// Returns checksums of the files in `names`, in the format of `sha256sum --check`.
fn sha256_sums(directory: &Path, names: &[String]) -> Result<String> {
    names
        .iter()
        .map(|name| {
            let digest = files::sha256_hex(&files::read(&directory.join(name))?);
            Ok(format!("{digest}  {name}\n"))
        })
        .collect()
}
