//! Debian packages of the programs that run on hosts, with a systemd unit each.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use e2e_cluster::files::read;
use e2e_cluster::tar::{Entry, Tree, pack};
use processes::run;

use crate::images::Build;
use crate::root;

/// A package to build.
pub(super) struct Recipe {
    /// Of the package, its program and its unit. The folder `package` of the crate with this name
    /// has the unit and the scripts.
    name: &'static str,
    depends: &'static [&'static str],
    summary: &'static str,
    description: &'static str,
}

pub(super) const PACKAGES: [Recipe; 2] = [
    Recipe {
        name: "gm-sidecar",
        depends: &["nftables"],
        summary: "member of GET VPN groups",
        description: "Encrypts the traffic of this host, and of those behind it, with the keys of a group.",
    },
    Recipe {
        name: "keyserver",
        depends: &[],
        summary: "key server of GET VPN groups",
        description: "Gives policy and keys to the members of groups, together with other key servers.",
    },
];

impl Recipe {
    /// Writes the package into `directory`.
    pub(super) fn write(&self, build: &Build<'_>, directory: &Path) -> Result<()> {
        let (name, architecture) = (self.name, build.system.architecture.name());
        let tree = self.tree(build)?;
        let place = tempfile::tempdir()?;
        let unpacked = place.path().join("all");
        let packed = pack(&tree)?;
        let mut archive = tar::Archive::new(packed.as_slice());
        archive.set_preserve_permissions(true);
        archive.unpack(&unpacked)?;
        run(Command::new("dpkg-deb")
            .args(["--build", "--root-owner-group"])
            // The same content gives the same package.
            .env("SOURCE_DATE_EPOCH", "0")
            .arg(&unpacked)
            .arg(directory.join(format!("{name}_{}_{architecture}.deb", build.tag))))?;
        Ok(())
    }

    /// Everything in the package, and below `DEBIAN` what is about it.
    fn tree(&self, build: &Build<'_>) -> Result<Tree> {
        let name = self.name;
        let program = build.programs.join(name);
        let own = root().join(name).join("package");
        let mut depends: Vec<String> = self.depends.iter().map(|&name| name.to_owned()).collect();
        let libraries = build.system.libraries(&program)?;
        if !libraries.is_empty() {
            let packages = build
                .system
                .packages(libraries.keys().map(String::as_str))?;
            depends.extend(packages.into_iter().map(|package| package.name));
        }
        let program = read(&program)?;
        let size = program.len().div_ceil(1024);
        let mut tree = Tree::from([
            // Keys will lie there.
            ("etc/getvpn".to_owned(), Entry::Directory(0o700)),
            (format!("usr/bin/{name}"), Entry::File(0o755, program)),
        ]);
        let unit = format!("{name}.service");
        let control = self.control(build.system.architecture.name(), size, &depends);
        let mut add = |path: &str, mode, content| {
            tree.insert(path.to_owned(), Entry::File(mode, content));
        };
        add("DEBIAN/control", 0o644, control.into_bytes());
        add("DEBIAN/postinst", 0o755, read(&own.join("postinst"))?);
        add("DEBIAN/prerm", 0o755, read(&own.join("prerm"))?);
        let service = read(&own.join(&unit))?;
        add(&format!("usr/lib/systemd/system/{unit}"), 0o644, service);
        let (notices, licence) = (build.notices.into(), read(&root().join("LICENSE"))?);
        add(&format!("usr/share/doc/{name}/copyright"), 0o644, notices);
        add(&format!("usr/share/doc/{name}/LICENSE"), 0o644, licence);
        Ok(tree)
    }

    fn control(&self, architecture: &str, size: usize, depends: &[String]) -> String {
        let depends = match depends {
            [] => String::new(),
            names => format!("Depends: {}\n", names.join(", ")),
        };
        format!(
            "Package: {}\nVersion: {}\nArchitecture: {architecture}\nMaintainer: {}\n\
             Installed-Size: {size}\n{depends}Section: net\nPriority: optional\nDescription: {}\n {}\n",
            self.name,
            // In Debian, a tilde sorts a pre-release before its release.
            crate::revision::version().replace('-', "~"),
            env!("CARGO_PKG_AUTHORS"),
            self.summary,
            self.description
        )
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::architecture::Architecture;
    use crate::debian::System;

    /// Any program is as good as ours for what is looked at here.
    fn packed(recipe: &Recipe) -> (tempfile::TempDir, std::path::PathBuf) {
        let place = tempfile::tempdir().expect("a directory");
        std::fs::copy("/bin/true", place.path().join(recipe.name)).expect("a program");
        let build = Build {
            programs: place.path(),
            system: &System::of(Architecture::host().expect("known")).expect("this machine"),
            notices: "notices\n",
            tag: "1",
            source: None,
            is_compressed: false,
        };
        recipe.write(&build, place.path()).expect("a package");
        let unpacked = place.path().join("unpacked");
        let file = std::fs::read_dir(place.path())
            .expect("a directory")
            .flatten();
        let file = file.map(|entry| entry.path());
        let file = { file }.find(|file| file.extension().is_some_and(|it| it == "deb"));
        run(Command::new("dpkg-deb")
            .arg("--raw-extract")
            .args([&file.expect("a package"), &unpacked]))
        .expect("dpkg reads it");
        (place, unpacked)
    }

    #[test]
    #[ignore = "needs Debian with the packages of `xtask/setup`"]
    fn a_package_has_the_program_that_its_unit_starts_and_overwrites_no_configuration() {
        for recipe in &PACKAGES {
            let (_place, files) = packed(recipe);
            let text = |path: &str| {
                std::fs::read_to_string(files.join(path)).unwrap_or_else(|_| panic!("no {path}"))
            };
            let unit = text(&format!("usr/lib/systemd/system/{}.service", recipe.name));
            let line = |begin: &str| {
                let mut lines = unit.lines();
                let found = lines.find_map(|line| line.strip_prefix(begin));
                found.unwrap_or_else(|| panic!("no {begin} in {unit}"))
            };
            let started = line("ExecStart=/").split(' ').next().expect("a program");
            let program = std::fs::metadata(files.join(started)).expect("the unit's program");
            assert_eq!(program.permissions().mode() & 0o777, 0o755);
            // Without a configuration nothing starts, and none comes with the package.
            let configuration = line("ConditionPathExists=");
            assert!(
                unit.contains(&format!("--config {configuration}")),
                "{unit}"
            );
            let etc = files.join("etc/getvpn");
            assert_eq!(std::fs::read_dir(&etc).expect("a directory").count(), 0);
            let mode = std::fs::metadata(&etc).expect("a directory").permissions();
            assert_eq!(mode.mode() & 0o777, 0o700);
            let control = text("DEBIAN/control");
            assert!(
                control.contains(concat!("\nVersion: ", env!("CARGO_PKG_VERSION"))),
                "{control}"
            );
            assert!(
                control.contains("libc6"),
                "what its libraries are from: {control}"
            );
            for script in ["postinst", "prerm"] {
                let script = files.join("DEBIAN").join(script);
                run(Command::new("sh").arg("-n").arg(&script)).expect("a shell reads it");
            }
            assert_eq!(
                text(&format!("usr/share/doc/{}/copyright", recipe.name)),
                "notices\n"
            );
        }
    }
}
