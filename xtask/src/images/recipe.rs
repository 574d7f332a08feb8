//! What goes into which image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use e2e_cluster::files::read;
use e2e_cluster::image::Image;
use e2e_cluster::tar::{Entry, Tree};

use crate::debian::{self, Package, System};
use crate::{revision, root};

/// A user without rights, as in other images without a distribution.
const NOBODY: &str = "65532:65532";
/// Only its owner may open a TUN device.
const ROOT: &str = "0:0";

/// Where programs look for the authorities that everybody trusts: a collector of traces may have a
/// certificate of one.
const AUTHORITIES: &str = "etc/ssl/certs/ca-certificates.crt";

/// What all images of a build have in common.
pub(crate) struct Build<'a> {
    /// Where our programs are.
    pub(crate) programs: &'a Path,
    pub(crate) system: &'a System,
    /// Licences of the crates in our programs.
    pub(crate) notices: &'a str,
    pub(crate) tag: &'a str,
    /// Address of the repository.
    pub(crate) source: Option<&'a str>,
    /// For people to download.
    pub(crate) is_compressed: bool,
}

/// An image to build.
pub(super) struct Recipe {
    /// Name below `docker.io/getvpn/`, and of the archive.
    pub(super) name: &'static str,
    /// Our program, which a container runs.
    pub(super) program: &'static str,
    title: &'static str,
    user: &'static str,
    /// Programs of this machine, with the libraries they need.
    system: &'static [&'static str],
    /// A shell and the usual tools, as links to one program; then a container says what it runs.
    tools: bool,
}

/// Every image.
pub(super) const RECIPES: [Recipe; 4] = [
    Recipe {
        name: "keyserver",
        program: "keyserver",
        title: "Cooperative key server of GET VPN groups",
        user: NOBODY,
        system: &[],
        tools: false,
    },
    Recipe {
        name: "operator",
        program: "operator",
        title: "Kubernetes operator of GET VPN groups",
        user: NOBODY,
        system: &[],
        tools: false,
    },
    Recipe {
        name: "gm-sidecar",
        program: "gm-sidecar",
        title: "Member of GET VPN groups",
        user: ROOT,
        system: &["nft"],
        tools: false,
    },
    Recipe {
        name: "e2e-tools",
        program: "probe",
        title: "Tools for tests of getvpn, not for use elsewhere",
        user: NOBODY,
        system: &["iperf3", "ping", "etcd", "etcdctl"],
        tools: true,
    },
];

impl Recipe {
    /// Whether it is for users: no image of the product holds a shell.
    pub(super) fn is_of_the_product(&self) -> bool {
        !self.tools
    }

    /// The image, and the packages that parts of it are from.
    pub(super) fn image(&self, build: &Build<'_>) -> Result<(Image, BTreeSet<Package>)> {
        let file = build.programs.join(self.program);
        let path = format!("usr/bin/{}", self.program);
        let mut files = build.system.libraries(&file)?;
        let is_static = files.is_empty();
        for program in self.system {
            files.extend(build.system.program_with_libraries(program)?);
        }
        let mut entry_point = Vec::new();
        if self.tools {
            files.extend(shell(build.system)?);
        } else {
            entry_point.push(format!("/{path}"));
        }
        // The shell's tools are links, and have the names of programs that are not here.
        let held = files.iter().filter_map(|(path, entry)| match entry {
            Entry::File(..) => Some(path.as_str()),
            _ => None,
        });
        let mut packages = build.system.packages(held)?;
        if is_static {
            packages.extend(build.system.linked()?);
        }
        packages.extend(debian::package_of_authorities()?);
        files.extend(debian::descriptions(&packages)?);
        files.insert(path, Entry::File(0o755, read(&file)?));
        files.extend(self.common(build.notices)?);
        let labels = [
            ("title", Some(format!("getvpn {}", self.name))),
            ("description", Some(self.title.to_owned())),
            ("version", Some(build.tag.to_owned())),
            ("licenses", Some(env!("CARGO_PKG_LICENSE").to_owned())),
            ("revision", revision::full()),
            ("source", build.source.map(str::to_owned)),
        ];
        let labels = labels
            .into_iter()
            .filter_map(|(name, value)| Some((format!("org.opencontainers.image.{name}"), value?)));
        let image = Image {
            reference: format!("docker.io/getvpn/{}:{}", self.name, build.tag),
            files,
            entry_point,
            user: self.user.to_owned(),
            environment: vec!["PATH=/usr/bin:/bin".to_owned()],
            labels: BTreeMap::from_iter(labels),
            architecture: Some(build.system.architecture.name()),
            is_compressed: build.is_compressed,
        };
        Ok((image, packages))
    }

    /// What every image holds beside its programs.
    fn common(&self, notices: &str) -> Result<Tree> {
        let mut files = Tree::new();
        // The sidecar's probes name the program by a path that does not depend on how an image is
        // laid out.
        if !self.tools {
            let link = Entry::Link(format!("usr/bin/{}", self.program));
            files.insert(self.program.to_owned(), link);
        }
        let mut add = |path: &str, content: Vec<u8>| {
            files.insert(path.to_owned(), Entry::File(0o644, content));
        };
        let licence = read(&root().join("LICENSE"))?;
        add("usr/share/doc/getvpn/LICENSE", licence);
        add("usr/share/doc/getvpn/NOTICES", notices.as_bytes().to_vec());
        // Names of the two users; /etc/hosts is asked before DNS.
        let users = b"root:x:0:0:root:/:/nologin\nnonroot:x:65532:65532:nonroot:/:/nologin\n";
        add("etc/passwd", users.to_vec());
        add("etc/group", b"root:x:0:\nnonroot:x:65532:\n".to_vec());
        add("etc/nsswitch.conf", b"hosts: files dns\n".to_vec());
        add(AUTHORITIES, debian::authorities()?);
        files.insert("tmp".to_owned(), Entry::Directory(0o1777));
        Ok(files)
    }
}

/// Busybox, which must be the one with shared libraries (the static one cannot resolve names), and
/// a link for each of its tools.
fn shell(system: &System) -> Result<Tree> {
    let mut files = system.program_with_libraries("busybox")?;
    let list = processes::run(Command::new("busybox").arg("--list"))?;
    for name in list.lines().filter(|name| *name != "busybox") {
        let link = Entry::Link("/usr/bin/busybox".to_owned());
        files.insert(format!("bin/{name}"), link);
    }
    Ok(files)
}
