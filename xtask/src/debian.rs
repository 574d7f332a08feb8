//! What we take from Debian: programs with exactly the shared libraries that they need, public
//! certificate authorities, and what the packages say about themselves.
//!
//! For this machine's architecture the installed files are used; for another one packages are
//! downloaded and unpacked, which needs no change of this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use e2e_cluster::files::read;
use e2e_cluster::tar::{Entry, Tree};
use processes::{find_executable, run};

use crate::architecture::Architecture;
use crate::target_directory;

/// What is downloaded for another architecture: what images of the product hold, and the C library
/// that our programs are linked with.
const DOWNLOADED: [&str; 2] = ["libc6-dev", "nftables"];

/// Debian's files for an architecture.
pub(crate) struct System {
    root: PathBuf,
    pub(crate) architecture: Architecture,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) version: String,
    /// What Debian's tools keep about it.
    pub(crate) control: String,
    pub(crate) copyright: Vec<u8>,
}

impl System {
    /// The files for `architecture`: those of this machine, or downloaded ones.
    pub(crate) fn of(architecture: Architecture) -> Result<Self> {
        let root = if architecture == Architecture::host()? {
            PathBuf::from("/")
        } else {
            download(architecture)
                .with_context(|| format!("Debian's packages for {}", architecture.name()))?
        };
        Ok(Self { root, architecture })
    }

    /// Where libraries to link with are.
    pub(crate) fn library_directory(&self) -> PathBuf {
        self.root.join("usr/lib").join(self.architecture.triplet())
    }

    /// The program in `/usr/bin`, and its libraries and loader where it looks for them.
    pub(crate) fn program_with_libraries(&self, name: &str) -> Result<Tree> {
        let program = if self.root == Path::new("/") {
            find_executable(name)
        } else {
            let places = ["usr/sbin", "usr/bin", "sbin", "bin"];
            let files = places.map(|place| self.root.join(place).join(name));
            files.into_iter().find(|file| file.is_file())
        };
        let program = program
            .with_context(|| format!("{name} is not installed: run `xtask/setup --tests`"))?;
        let mut files = self.libraries(&program)?;
        let program = Entry::File(0o755, read(&program)?);
        files.insert(format!("usr/bin/{name}"), program);
        Ok(files)
    }

    /// What the loader would open for a program, and the loader; nothing for a static program.
    pub(crate) fn libraries(&self, program: &Path) -> Result<Tree> {
        let mut found = Tree::new();
        let mut next = vec![program.to_owned()];
        while let Some(file) = next.pop() {
            let said = run(Command::new("readelf")
                .env("LC_ALL", "C")
                .args(["--wide", "--program-headers", "--dynamic"])
                .arg(&file))?;
            for library in needed(&said) {
                let path = self
                    .find_library(library)
                    .with_context(|| format!("{} needs {library}", file.display()))?;
                if found.contains_key(&path) {
                    continue;
                }
                let library = self.root.join(&path);
                found.insert(path, Entry::File(0o755, read(&library)?));
                next.push(library);
            }
        }
        Ok(found)
    }

    /// The relative path of a library, given by its path or by its name alone.
    fn find_library(&self, library: &str) -> Result<String> {
        let triplet = self.architecture.triplet();
        let places = match library.strip_prefix('/') {
            Some(path) => vec![path.to_owned()],
            None => vec![
                format!("lib/{triplet}/{library}"),
                format!("lib/{library}"),
                format!("usr/lib/{triplet}/{library}"),
                format!("usr/lib/{library}"),
            ],
        };
        let mut places = places.into_iter();
        places
            .find(|path| self.root.join(path).is_file())
            .with_context(|| format!("{library} is not below {}", self.root.display()))
    }

    /// The packages that these files are from; files of no package are passed over. Paths are
    /// relative, and `/usr` may be left out or put before, since packages differ in it.
    pub(crate) fn packages<'a>(
        &self,
        files: impl IntoIterator<Item = &'a str>,
    ) -> Result<BTreeSet<Package>> {
        let mut asked = self.query();
        asked.arg("--search");
        for file in files {
            let file = file.trim_start_matches("usr/");
            asked.args([format!("/{file}"), format!("/usr/{file}")]);
            // Where programs lie in images does not say whether they are the administrator's.
            if let Some(program) = file.strip_prefix("bin/") {
                asked.args([format!("/sbin/{program}"), format!("/usr/sbin/{program}")]);
            }
        }
        // It fails when one of them is unknown.
        let output = asked.output().context("cannot start dpkg-query")?;
        let names: BTreeSet<String> = owners(&String::from_utf8_lossy(&output.stdout));
        names.iter().map(|name| self.package(name)).collect()
    }

    /// The package whose C library is in our static programs.
    pub(crate) fn linked(&self) -> Result<BTreeSet<Package>> {
        let library = format!("usr/lib/{}/libc.a", self.architecture.triplet());
        self.packages([library.as_str()])
    }

    fn package(&self, name: &str) -> Result<Package> {
        let control = run(self.query().args(["--status", name]))?;
        let field = |wanted: &str| {
            let value = field(&control, wanted).map(str::to_owned);
            value.with_context(|| format!("the package {name} has no {wanted}"))
        };
        let short = field("Package")?;
        let copyright = format!("usr/share/doc/{short}/copyright");
        Ok(Package {
            version: field("Version")?,
            copyright: read(&self.root.join(copyright))?,
            name: short,
            control,
        })
    }

    fn query(&self) -> Command {
        let mut command = Command::new("dpkg-query");
        command
            .env("LC_ALL", "C")
            .arg("--admindir")
            .arg(self.root.join("var/lib/dpkg"));
        command
    }
}

/// A field of what Debian's tools keep about a package.
fn field<'a>(control: &'a str, name: &str) -> Option<&'a str> {
    let mut lines = control.lines();
    lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// Where images hold what packages say about themselves, as scanners look for it.
pub(crate) fn descriptions(packages: &BTreeSet<Package>) -> Result<Tree> {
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

/// Where Debian's certificate authorities are.
const SHIPPED: &str = "/usr/share/ca-certificates/mozilla";

/// The package of [`authorities`].
pub(super) fn package_of_authorities() -> Result<BTreeSet<Package>> {
    System::of(Architecture::host()?)?.packages([SHIPPED.trim_start_matches('/')])
}

/// The certificate authorities that Debian ships, in PEM. Those that somebody added on this machine
/// are not for others.
pub(super) fn authorities() -> Result<Vec<u8>> {
    let missing = || format!("{SHIPPED} cannot be read: run `xtask/setup`");
    let mut files = Vec::new();
    for entry in std::fs::read_dir(SHIPPED).with_context(missing)? {
        files.push(entry.with_context(missing)?.path());
    }
    files.sort_unstable();
    let mut all = Vec::new();
    for file in files {
        all.extend(read(&file)?);
    }
    Ok(all)
}

/// Libraries and the loader in what `readelf` says about a file.
fn needed(said: &str) -> Vec<&str> {
    let named = |line: &'_ str| -> Option<usize> {
        let marks = ["Shared library: [", "program interpreter: "];
        let mut ends = marks.iter().map(|mark| Some(line.find(mark)? + mark.len()));
        ends.find_map(|end| end)
    };
    said.lines()
        .filter_map(|line| line.get(named(line)?..)?.split(']').next())
        // The C library names the loader too; programs say where it has to be.
        .filter(|name| !name.starts_with("ld-linux"))
        .collect()
}

/// Names of packages in what `dpkg-query --search` says.
fn owners(said: &str) -> BTreeSet<String> {
    said.lines()
        .filter(|line| !line.starts_with("diversion "))
        .filter_map(|line| line.split_once(": /"))
        .flat_map(|(names, _)| names.split(", "))
        .map(str::to_owned)
        .collect()
}

/// Downloads and unpacks packages with all that they depend on; answers the directory.
fn download(architecture: Architecture) -> Result<PathBuf> {
    let name = architecture.name();
    let home = std::path::absolute(target_directory().join("debian").join(name))?;
    let (root, cache) = (home.join("root"), home.join("cache"));
    // All are downloaded each time: there may be corrected ones.
    for directory in [&root, &cache] {
        if directory.exists() {
            std::fs::remove_dir_all(directory)?;
        }
    }
    let (status, lists) = (home.join("status"), home.join("lists"));
    let archives = cache.join("archives");
    std::fs::create_dir_all(lists.join("lists/partial"))?;
    std::fs::create_dir_all(archives.join("partial"))?;
    std::fs::write(&status, "")?;
    let apt = |arguments: &[&str]| -> Result<String> {
        let mut command = Command::new("apt-get");
        let option = |name: &str, value: &Path| format!("{name}={}", value.display());
        command.args(["--quiet", "--yes", "--no-install-recommends"]);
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
    apt(&[&["--download-only", "install"], &DOWNLOADED[..]].concat())?;
    let mut installed = BTreeMap::new();
    for entry in std::fs::read_dir(&archives)? {
        let file = entry?.path();
        if file.extension().is_some_and(|kind| kind == "deb") {
            let (package, control) = unpack(&file, &root)?;
            installed.insert(package, control);
        }
    }
    let controls: Vec<String> = installed.into_values().collect();
    std::fs::write(root.join("var/lib/dpkg/status"), controls.join("\n"))?;
    Ok(root)
}

/// Unpacks a package and notes its files, as `dpkg` would; answers its name and what is to be noted
/// about it.
fn unpack(file: &Path, root: &Path) -> Result<(String, String)> {
    let notes = root.join("var/lib/dpkg/info");
    std::fs::create_dir_all(&notes)?;
    std::fs::write(notes.join("format"), "1\n")?;
    run(Command::new("dpkg-deb").arg("--extract").args([file, root]))?;
    let control = run(Command::new("dpkg-deb").arg("--field").arg(file))?;
    let field = |name| field(&control, name);
    let package = field("Package").context("a package has a name")?.to_owned();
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
    std::fs::write(
        notes.join(format!("{listed}.list")),
        files.join("\n") + "\n",
    )?;
    let control = control.replacen('\n', "\nStatus: install ok installed\n", 1);
    Ok((package, control.trim_end().to_owned() + "\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs Debian with the packages of `xtask/setup`"]
    fn images_have_the_authorities_that_debian_ships_and_none_of_this_machine() {
        let all = String::from_utf8(authorities().expect("ca-certificates is installed"));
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
    fn a_program_comes_with_the_libraries_that_its_loader_opens_and_with_their_packages() {
        let system = System::of(Architecture::host().expect("known")).expect("this machine");
        let program = find_executable("sh").expect("a shell");
        let files = system.libraries(&program).expect("libraries");
        let said = run(Command::new("ldd").arg(&program)).expect("ldd");
        let opened = said.lines().filter(|line| line.contains(" => /"));
        // Its libraries and the loader.
        assert_eq!(
            files.len(),
            opened.count() + 1,
            "{said}\n{:?}",
            files.keys()
        );
        let packages = system.packages(files.keys().map(String::as_str));
        let packages = packages.expect("packages");
        let library = packages.iter().find(|package| package.name == "libc6");
        let library = library.expect("the C library's package");
        assert!(library.control.contains("\nSource: glibc\n"));
        assert!(!library.copyright.is_empty() && !library.version.is_empty());
    }

    #[test]
    fn owners_are_read_and_diversions_are_not() {
        let said = "diversion by dash from: /bin/sh\nlibc6:amd64: /lib/x86_64-linux-gnu/libc.so.6\n\
                    a, b:amd64: /usr/share/doc\n";
        assert_eq!(
            Vec::from_iter(owners(said)),
            ["a", "b:amd64", "libc6:amd64"]
        );
    }
}
