//! Builds the Debian packages of the member, the key server and the kubectl plugin.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use e2e_cluster::files::read;
use e2e_cluster::tar::{Entry, Tree, unpack};
use processes::run;

use crate::images::BuildInputs;
use crate::root;

/// Definition of a Debian package.
pub(super) struct PackageRecipe {
    /// Name of the package and binary. The unit files and maintainer scripts are in `NAME/package`.
    name: &'static str,
    units: &'static [&'static str],
    depends: &'static [&'static str],
    summary: &'static str,
    description: &'static str,
}

pub(super) const PACKAGES: [PackageRecipe; 3] = [
    PackageRecipe {
        name: "gm-sidecar",
        units: &[
            "gm-sidecar.service",
            "gm-sidecar-firewall.service",
            "gm-sidecar-wait-online.service",
        ],
        depends: &["nftables"],
        summary: "GET VPN group member",
        description: "Encrypts the traffic of this host and the hosts behind it with group keys.",
    },
    PackageRecipe {
        name: "keyserver",
        units: &["keyserver.service"],
        depends: &[],
        summary: "GET VPN key server",
        description: "Distributes policy and keys to group members, together with other key servers.",
    },
    PackageRecipe {
        name: "kubectl-getvpn",
        units: &[],
        depends: &["iproute2", "iputils-ping"],
        summary: "GET VPN command line",
        description: "Manages groups on Kubernetes and on hosts, and runs labs on this machine.",
    },
];

impl PackageRecipe {
    /// Writes the package into `directory`.
    pub(super) fn write(&self, build: &BuildInputs<'_>, directory: &Path) -> Result<()> {
        let name = self.name;
        let architecture = build.sysroot.architecture.name();
        let tree = self.tree(build)?;
        let temp_dir = tempfile::tempdir()?;
        let unpacked = temp_dir.path().join("all");
        unpack(&tree, &unpacked)?;
        run(Command::new("dpkg-deb")
            .args(["--build", "--root-owner-group"])
            // Fix the timestamps to make the package reproducible.
            .env("SOURCE_DATE_EPOCH", "0")
            .arg(&unpacked)
            .arg(directory.join(format!("{name}_{}_{architecture}.deb", build.tag))))?;
        Ok(())
    }

    /// Returns the package's files, including the control files under `DEBIAN`.
    fn tree(&self, build: &BuildInputs<'_>) -> Result<Tree> {
        let name = self.name;
        let program = build.bin_dir.join(name);
        let package_dir = root().join(name).join("package");
        let mut depends: Vec<String> = self.depends.iter().map(|&name| name.to_owned()).collect();
        let libraries = build.sysroot.shared_libraries(&program)?;
        if !libraries.is_empty() {
            let packages = build.sysroot.owning_packages(libraries.keys().map(String::as_str))?;
            depends.extend(packages.into_iter().map(|package| package.name));
        }
        let program = read(&program)?;
        let size = program.len().div_ceil(1024);
        let mut tree = Tree::from([(format!("usr/bin/{name}"), Entry::File(0o755, program))]);
        if !self.units.is_empty() {
            // Restrict `/etc/getvpn` to its owner, because it will hold keys.
            tree.insert("etc/getvpn".to_owned(), Entry::Directory(0o700));
        }
        let control = self.control(build.sysroot.architecture.name(), size, &depends);
        let mut add = |path: &str, mode, content| {
            tree.insert(path.to_owned(), Entry::File(mode, content));
        };
        add("DEBIAN/control", 0o644, control.into_bytes());
        if !self.units.is_empty() {
            add("DEBIAN/postinst", 0o755, read(&package_dir.join("postinst"))?);
            add("DEBIAN/prerm", 0o755, read(&package_dir.join("prerm"))?);
            for unit in self.units {
                let text = read(&package_dir.join(unit))?;
                add(&format!("usr/lib/systemd/system/{unit}"), 0o644, text);
            }
        }
        let notices = build.notices.into();
        let licence = read(&root().join("LICENSE"))?;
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
    use crate::debian::Sysroot;

    /// Builds and extracts a package, with `/bin/true` standing in for the real binary.
    fn build_and_extract(recipe: &PackageRecipe) -> (tempfile::TempDir, std::path::PathBuf) {
        let temp_dir = tempfile::tempdir().expect("a directory");
        std::fs::copy("/bin/true", temp_dir.path().join(recipe.name)).expect("a program");
        let build = BuildInputs {
            bin_dir: temp_dir.path(),
            sysroot: &Sysroot::for_architecture(Architecture::host().expect("known"))
                .expect("this machine"),
            notices: "notices\n",
            tag: "1",
            source: None,
            is_compressed: false,
        };
        recipe.write(&build, temp_dir.path()).expect("a package");
        let unpacked = temp_dir.path().join("unpacked");
        let file = std::fs::read_dir(temp_dir.path()).expect("a directory").flatten();
        let mut file = file.map(|entry| entry.path());
        let file = file.find(|file| file.extension().is_some_and(|it| it == "deb"));
        run(Command::new("dpkg-deb")
            .arg("--raw-extract")
            .args([&file.expect("a package"), &unpacked]))
        .expect("dpkg reads it");
        (temp_dir, unpacked)
    }

    #[test]
    #[ignore = "needs Debian with the packages of `xtask/setup`"]
    fn package_contains_unit_binary_and_no_config() {
        for recipe in PACKAGES.iter().filter(|recipe| !recipe.units.is_empty()) {
            let (_temp_dir, files) = build_and_extract(recipe);
            let text = |path: &str| {
                std::fs::read_to_string(files.join(path)).unwrap_or_else(|_| panic!("no {path}"))
            };
            let unit = text(&format!("usr/lib/systemd/system/{}.service", recipe.name));
            let line = |prefix: &str| {
                let mut lines = unit.lines();
                let found = lines.find_map(|line| line.strip_prefix(prefix));
                found.unwrap_or_else(|| panic!("no {prefix} in {unit}"))
            };
            let exec_path = line("ExecStart=/").split(' ').next().expect("a program");
            let program = std::fs::metadata(files.join(exec_path)).expect("the unit's program");
            assert_eq!(program.permissions().mode() & 0o777, 0o755);
            // The unit starts only if a configuration file exists, and the package ships none.
            let configuration = line("ConditionPathExists=");
            assert!(unit.contains(&format!("--config {configuration}")), "{unit}");
            let etc = files.join("etc/getvpn");
            assert_eq!(std::fs::read_dir(&etc).expect("a directory").count(), 0);
            let mode = std::fs::metadata(&etc).expect("a directory").permissions();
            assert_eq!(mode.mode() & 0o777, 0o700);
            let control = text("DEBIAN/control");
            assert!(
                control.contains(concat!("\nVersion: ", env!("CARGO_PKG_VERSION"))),
                "{control}"
            );
            assert!(control.contains("libc6"), "the package should depend on libc6: {control}");
            for script in ["postinst", "prerm"] {
                let script = files.join("DEBIAN").join(script);
                run(Command::new("sh").arg("-n").arg(&script)).expect("a shell reads it");
            }
            assert_eq!(text(&format!("usr/share/doc/{}/copyright", recipe.name)), "notices\n");
        }
    }
}
