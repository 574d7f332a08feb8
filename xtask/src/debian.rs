//! Collects Debian files for container images: binaries with their shared libraries, public CA
//! certificates and package metadata.
//!
//! The host's architecture uses the installed files. For another architecture, packages are
//! downloaded and unpacked without modifying the host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use e2e_cluster::files::read;
use e2e_cluster::tar::{Entry, Tree};
use processes::{find_executable, run};

use crate::architecture::Architecture;
use crate::target_directory;

/// Packages downloaded for a cross build: the C library for linking, and nftables for the images.
const CROSS_PACKAGES: [&str; 2] = ["libc6-dev", "nftables"];

/// The dpkg status database, which a download writes last.
const STATUS_FILE: &str = "var/lib/dpkg/status";

/// Root of a Debian file tree for one architecture.
pub(crate) struct Sysroot {
    root: PathBuf,
    pub(crate) architecture: Architecture,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) version: String,
    /// The package's entry in the dpkg status database.
    pub(crate) control: String,
    pub(crate) copyright: Vec<u8>,
}

impl Sysroot {
    /// Returns `/` for the host's architecture, and downloads a sysroot for any other.
    pub(crate) fn for_architecture(architecture: Architecture) -> Result<Self> {
        let root = if architecture == Architecture::host()? {
            PathBuf::from("/")
        } else {
            let home = target_directory().join("debian").join(architecture.name());
            // Always download again to pick up package fixes.
            download(architecture, None, &CROSS_PACKAGES, &home).with_context(|| {
                format!("cannot download Debian packages for {}", architecture.name())
            })?
        };
        Ok(Self { root, architecture })
    }

    /// Returns a sysroot with `packages` for the host's architecture. Downloads it into `home`
    /// unless it is there.
    pub(crate) fn with_packages(packages: &[&str], home: &Path) -> Result<Self> {
        let architecture = Architecture::host()?;
        let mut root = home.join("root");
        if !root.join(STATUS_FILE).is_file() {
            println!("downloading from Debian: {}", packages.join(" "));
            root = download(architecture, None, packages, home)?;
        }
        Ok(Self { root, architecture })
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the library search directory for the linker.
    pub(crate) fn library_directory(&self) -> PathBuf {
        self.root.join("usr/lib").join(self.architecture.triplet())
    }

    /// Returns image entries for the binary `name` in `/usr/bin`, its shared libraries and the
    /// dynamic loader.
    pub(crate) fn binary_with_libraries(&self, name: &str) -> Result<Tree> {
        let program = if self.root == Path::new("/") {
            find_executable(name)
        } else {
            let candidates = ["usr/sbin", "usr/bin", "sbin", "bin"];
            let files = candidates.map(|dir| self.root.join(dir).join(name));
            files.into_iter().find(|file| file.is_file())
        };
        let program = program
            .with_context(|| format!("{name} is not installed: run `xtask/setup --tests`"))?;
        let mut files = self.shared_libraries(&program)?;
        let program = Entry::File(0o755, read(&program)?);
        files.insert(format!("usr/bin/{name}"), program);
        Ok(files)
    }

    /// Returns the dynamic loader and all shared libraries that `program` loads. The result is
    /// empty for a static binary.
    pub(crate) fn shared_libraries(&self, program: &Path) -> Result<Tree> {
        let mut found = Tree::new();
        let mut pending = vec![program.to_owned()];
        while let Some(file) = pending.pop() {
            let output = run(Command::new("readelf")
                .env("LC_ALL", "C")
                .args(["--wide", "--program-headers", "--dynamic"])
                .arg(&file))?;
            for library in parse_needed_libraries(&output) {
                let path = self
                    .find_library(library)
                    .with_context(|| format!("{} needs {library}", file.display()))?;
                if found.contains_key(&path) {
                    continue;
                }
                let library = self.root.join(&path);
                found.insert(path, Entry::File(0o755, read(&library)?));
                pending.push(library);
            }
        }
        Ok(found)
    }

    /// Resolves a library's name or absolute path to a path relative to the sysroot.
    fn find_library(&self, library: &str) -> Result<String> {
        let triplet = self.architecture.triplet();
        let candidates = match library.strip_prefix('/') {
            Some(path) => vec![path.to_owned()],
            None => vec![
                format!("lib/{triplet}/{library}"),
                format!("lib/{library}"),
                format!("usr/lib/{triplet}/{library}"),
                format!("usr/lib/{library}"),
            ],
        };
        let mut candidates = candidates.into_iter();
        candidates
            .find(|path| self.root.join(path).is_file())
            .with_context(|| format!("{library} not found under {}", self.root.display()))
    }

    /// Returns the packages that own `files`, skipping files that no package owns.
    ///
    /// Paths are relative. Each is looked up with and without a `/usr` prefix, because packages use
    /// both forms.
    pub(crate) fn owning_packages<'a>(
        &self,
        files: impl IntoIterator<Item = &'a str>,
    ) -> Result<BTreeSet<Package>> {
        let mut search = self.dpkg_query();
        search.arg("--search");
        for file in files {
            let file = file.trim_start_matches("usr/");
            search.args([format!("/{file}"), format!("/usr/{file}")]);
            // Images put every binary in `bin`, but the package may install it in `sbin`.
            if let Some(program) = file.strip_prefix("bin/") {
                search.args([format!("/sbin/{program}"), format!("/usr/sbin/{program}")]);
            }
        }
        // Ignore the exit status, because `dpkg-query` fails if any path is unknown.
        let output = search.output().context("cannot start dpkg-query")?;
        let names: BTreeSet<String> = parse_owners(&String::from_utf8_lossy(&output.stdout));
        names.iter().map(|name| self.package(name)).collect()
    }

    /// Returns the package that provides the statically linked C library.
    pub(crate) fn static_libc_packages(&self) -> Result<BTreeSet<Package>> {
        let library = format!("usr/lib/{}/libc.a", self.architecture.triplet());
        self.owning_packages([library.as_str()])
    }

    fn package(&self, name: &str) -> Result<Package> {
        let control = run(self.dpkg_query().args(["--status", name]))?;
        let field = |key: &str| {
            let value = control_field(&control, key).map(str::to_owned);
            value.with_context(|| format!("the package {name} has no {key} field"))
        };
        let package_name = field("Package")?;
        let copyright = format!("usr/share/doc/{package_name}/copyright");
        Ok(Package {
            version: field("Version")?,
            copyright: read(&self.root.join(copyright))?,
            name: package_name,
            control,
        })
    }

    fn dpkg_query(&self) -> Command {
        let mut command = Command::new("dpkg-query");
        command.env("LC_ALL", "C").arg("--admindir").arg(self.root.join("var/lib/dpkg"));
        command
    }
}

/// Returns the value of a field in a dpkg control entry.
fn control_field<'a>(control: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = control.lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// Returns the dpkg status, copyright and `os-release` files, at the paths where image scanners
/// expect them.
pub(crate) fn metadata_files(packages: &BTreeSet<Package>) -> Result<Tree> {
    let mut files = Tree::new();
    for package in packages {
        let name = &package.name;
        let control = Entry::File(0o644, package.control.clone().into_bytes());
        files.insert(format!("var/lib/dpkg/status.d/{name}"), control);
        let copyright = Entry::File(0o644, package.copyright.clone());
        files.insert(format!("usr/share/doc/{name}/copyright"), copyright);
    }
    let release = Entry::File(0o644, read(Path::new("/usr/lib/os-release"))?);
    files.insert("etc/os-release".to_owned(), release);
    Ok(files)
}

/// Directory of the CA certificates that Debian ships.
const CA_CERTIFICATES_DIR: &str = "/usr/share/ca-certificates/mozilla";

/// Returns the package that provides the certificates in [`ca_bundle`].
pub(super) fn ca_bundle_packages() -> Result<BTreeSet<Package>> {
    Sysroot::for_architecture(Architecture::host()?)?
        .owning_packages([CA_CERTIFICATES_DIR.trim_start_matches('/')])
}

/// Returns Debian's CA certificates as a PEM bundle. Locally added CAs are excluded so that they
/// are not distributed.
pub(super) fn ca_bundle() -> Result<Vec<u8>> {
    let missing = || format!("cannot read {CA_CERTIFICATES_DIR}: run `xtask/setup`");
    let mut files = Vec::new();
    for entry in std::fs::read_dir(CA_CERTIFICATES_DIR).with_context(missing)? {
        files.push(entry.with_context(missing)?.path());
    }
    files.sort_unstable();
    let mut all = Vec::new();
    for file in files {
        all.extend(read(&file)?);
    }
    Ok(all)
}

/// Parses the shared libraries and the dynamic loader from `readelf` output.
fn parse_needed_libraries(output: &str) -> Vec<&str> {
    let name_offset = |line: &'_ str| -> Option<usize> {
        let prefixes = ["Shared library: [", "program interpreter: "];
        let mut ends = prefixes.iter().map(|prefix| Some(line.find(prefix)? + prefix.len()));
        ends.find_map(|end| end)
    };
    output
        .lines()
        .filter_map(|line| line.get(name_offset(line)?..)?.split(']').next())
        // Skip libc's dependency on the loader, because the binary's interpreter entry already
        // gives the loader's full path.
        .filter(|name| !name.starts_with("ld-linux"))
        .collect()
}

/// Parses package names from `dpkg-query --search` output.
fn parse_owners(output: &str) -> BTreeSet<String> {
    output
        .lines()
        .filter(|line| !line.starts_with("diversion "))
        .filter_map(|line| line.split_once(": /"))
        .flat_map(|(names, _)| names.split(", "))
        .map(str::to_owned)
        .collect()
}

/// Unpacks the `nft` of another Debian release into `home`, unless it is there. Returns a directory
/// for the `PATH`.
pub(crate) fn unpack_nft(suite: &str, home: &Path) -> Result<PathBuf> {
    let architecture = Architecture::host()?;
    let directory = home.join("bin");
    if directory.join("nft").is_file() {
        return Ok(directory);
    }
    let root = download(architecture, Some(suite), &["nftables"], home)?;
    let root = root.display();
    let triplet = architecture.triplet();
    let script = format!(
        "#!/bin/sh\nlibraries={root}/lib/{triplet}:{root}/usr/lib/{triplet}\n\
         for loader in {root}/lib/{triplet}/ld-linux-* {root}/usr/lib/{triplet}/ld-linux-*; do\n\
         [ ! -e $loader ] || exec $loader --library-path $libraries {root}/usr/sbin/nft \"$@\"\ndone\n"
    );
    let tree = Tree::from([("nft".to_owned(), Entry::File(0o755, script.into()))]);
    e2e_cluster::tar::unpack(&tree, &directory)?;
    Ok(directory)
}

/// Downloads and unpacks `packages` and their dependencies, from this machine's release unless
/// `suite` names another. Returns the sysroot directory.
fn download(
    architecture: Architecture,
    suite: Option<&str>,
    packages: &[&str],
    home: &Path,
) -> Result<PathBuf> {
    let name = architecture.name();
    let home = std::path::absolute(home)?;
    let root = home.join("root");
    let cache = home.join("cache");
    for directory in [&root, &cache] {
        if directory.exists() {
            std::fs::remove_dir_all(directory)?;
        }
    }
    let status = home.join("status");
    let lists = home.join("lists");
    let archives = cache.join("archives");
    std::fs::create_dir_all(lists.join("lists/partial"))?;
    std::fs::create_dir_all(archives.join("partial"))?;
    std::fs::write(&status, "")?;
    let mut other_sources = Vec::new();
    if let Some(suite) = suite {
        let query = ["indextargets", "--format=$(REPO_URI)", "Label: Debian"];
        let mirrors = run(Command::new("apt-get").args(query))?;
        let mirror =
            mirrors.lines().next().context("apt knows no Debian mirror; run `apt-get update`")?;
        let sources = home.join("sources.list");
        let keys = "/usr/share/keyrings/debian-archive-keyring.gpg";
        std::fs::write(&sources, format!("deb [signed-by={keys}] {mirror} {suite} main\n"))?;
        other_sources.push(format!("--option=Dir::Etc::SourceList={}", sources.display()));
        other_sources.push("--option=Dir::Etc::SourceParts=-".to_owned());
    }
    let apt = |arguments: &[&str]| -> Result<String> {
        let mut command = Command::new("apt-get");
        let option = |name: &str, value: &Path| format!("{name}={}", value.display());
        command.args(["--quiet", "--yes", "--no-install-recommends"]).args(&other_sources);
        for option in [
            format!("APT::Architecture={name}"),
            format!("APT::Architectures={name}"),
            option("Dir::State", &lists),
            option("Dir::State::status", &status),
            option("Dir::Cache", &cache),
        ] {
            command.args(["--option", &option]);
        }
        Ok(run(command.args(arguments))?)
    };
    apt(&["update"])?;
    apt(&[&["--download-only", "install"], packages].concat())?;
    let mut installed = BTreeMap::new();
    for entry in std::fs::read_dir(&archives)? {
        let file = entry?.path();
        if file.extension().is_some_and(|kind| kind == "deb") {
            let (package, control) = unpack(&file, &root)?;
            installed.insert(package, control);
        }
    }
    let controls: Vec<String> = installed.into_values().collect();
    std::fs::write(root.join(STATUS_FILE), controls.join("\n"))?;
    Ok(root)
}

/// Unpacks a package and records its file list as `dpkg` would. Returns the package name and its
/// dpkg status entry.
fn unpack(file: &Path, root: &Path) -> Result<(String, String)> {
    let info_dir = root.join("var/lib/dpkg/info");
    std::fs::create_dir_all(&info_dir)?;
    std::fs::write(info_dir.join("format"), "1\n")?;
    run(Command::new("dpkg-deb").arg("--extract").args([file, root]))?;
    let control = run(Command::new("dpkg-deb").arg("--field").arg(file))?;
    let field = |name| control_field(&control, name);
    let package = field("Package").context("the control file has no Package field")?.to_owned();
    let listed = match (field("Multi-Arch"), field("Architecture")) {
        (Some("same"), Some(architecture)) => format!("{package}:{architecture}"),
        _ => package.clone(),
    };
    let contents = run(Command::new("sh")
        .args(["-c", "dpkg-deb --fsys-tarfile \"$1\" | tar -t", "sh"])
        .arg(file))?;
    let files: Vec<&str> = contents
        .lines()
        .map(|path| path.trim_start_matches('.').trim_end_matches('/'))
        .map(|path| if path.is_empty() { "/." } else { path })
        .collect();
    std::fs::write(info_dir.join(format!("{listed}.list")), files.join("\n") + "\n")?;
    let control = control.replacen('\n', "\nStatus: install ok installed\n", 1);
    Ok((package, control.trim_end().to_owned() + "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs Debian with the packages of `xtask/setup`"]
    fn ca_bundle_excludes_locally_added_cas() {
        let all = String::from_utf8(ca_bundle().expect("ca-certificates is installed"));
        let all = all.expect("PEM");
        assert!(all.matches("-----BEGIN CERTIFICATE-----").count() > 50);
        assert!(all.ends_with("-----END CERTIFICATE-----\n"));
        let others = std::fs::read_dir("/usr/local/share/ca-certificates");
        for other in others.into_iter().flatten().flatten() {
            let other = std::fs::read_to_string(other.path()).unwrap_or_default();
            assert!(other.is_empty() || !all.contains(other.trim()));
        }
    }

    #[test]
    #[ignore = "needs Debian with the packages of `xtask/setup`"]
    fn finds_shared_libraries_and_their_packages() {
        let system =
            Sysroot::for_architecture(Architecture::host().expect("known")).expect("this machine");
        let program = find_executable("sh").expect("a shell");
        let files = system.shared_libraries(&program).expect("libraries");
        let output = run(Command::new("ldd").arg(&program)).expect("ldd");
        let opened = output.lines().filter(|line| line.contains(" => /"));
        // The extra file is the dynamic loader.
        assert_eq!(files.len(), opened.count() + 1, "{output}\n{:?}", files.keys());
        let packages = system.owning_packages(files.keys().map(String::as_str));
        let packages = packages.expect("packages");
        let library = packages.iter().find(|package| package.name == "libc6");
        let library = library.expect("the C library's package");
        assert!(library.control.contains("\nSource: glibc\n"));
        assert!(!library.copyright.is_empty() && !library.version.is_empty());
    }

    #[test]
    fn parse_owners_skips_diversions() {
        let output = "diversion by dash from: /bin/sh\nlibc6:amd64: /lib/x86_64-linux-gnu/libc.so.6\n\
                    a, b:amd64: /usr/share/doc\n";
        assert_eq!(Vec::from_iter(parse_owners(output)), ["a", "b:amd64", "libc6:amd64"]);
    }
}
