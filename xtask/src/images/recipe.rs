//! Defines the contents of each container image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use e2e_cluster::files::read;
use e2e_cluster::image::Image;
use e2e_cluster::tar::{Entry, Tree};

use crate::debian::{self, Package, Sysroot};
use crate::{revision, root};

/// Unprivileged UID and GID, the same as `nonroot` in distroless images.
pub(crate) const NONROOT_USER: &str = "65532:65532";
/// UID and GID for the member image. The TUN device can be opened only by its owner, root.
const ROOT_USER: &str = "0:0";

/// Path of the public CA bundle, needed to verify a trace collector with a publicly issued
/// certificate.
const CA_BUNDLE_PATH: &str = "etc/ssl/certs/ca-certificates.crt";

pub(super) const ENVIRONMENT: &str = "PATH=/usr/bin:/bin";
const LABEL_PREFIX: &str = "org.opencontainers.image.";

/// Inputs shared by all images of a build.
pub(crate) struct BuildInputs<'a> {
    /// Directory containing the getvpn binaries.
    pub(crate) bin_dir: &'a Path,
    pub(crate) sysroot: &'a Sysroot,
    /// Licence notices of the crates linked into the binaries.
    pub(crate) notices: &'a str,
    pub(crate) tag: &'a str,
    /// URL of the source repository.
    pub(crate) source: Option<&'a str>,
    /// Whether to compress the image layers, as is done for releases.
    pub(crate) is_compressed: bool,
}

/// Definition of a container image.
pub(super) struct ImageRecipe {
    /// Repository name under `docker.io/getvpn/`, also used as the archive name.
    pub(super) name: &'static str,
    /// Name of the getvpn binary that the image contains.
    pub(super) binary: &'static str,
    title: &'static str,
    pub(super) user: &'static str,
    /// Debian binaries to include, along with their shared libraries.
    system_binaries: &'static [&'static str],
    /// Whether to include BusyBox. Such an image has no entrypoint, so containers must specify a
    /// command.
    has_shell: bool,
}

/// Definitions of all images, including the test-only `e2e-tools`.
pub(super) const RECIPES: [ImageRecipe; 4] = [
    ImageRecipe {
        name: "keyserver",
        binary: "keyserver",
        title: "Cooperative key server for GET VPN groups",
        user: NONROOT_USER,
        system_binaries: &[],
        has_shell: false,
    },
    ImageRecipe {
        name: "operator",
        binary: "operator",
        title: "Kubernetes operator for GET VPN groups",
        user: NONROOT_USER,
        system_binaries: &[],
        has_shell: false,
    },
    ImageRecipe {
        name: "gm-sidecar",
        binary: "gm-sidecar",
        title: "GET VPN group member",
        user: ROOT_USER,
        system_binaries: &["nft"],
        has_shell: false,
    },
    ImageRecipe {
        name: "e2e-tools",
        binary: "probe",
        title: "Test tools for getvpn, not for production use",
        user: NONROOT_USER,
        system_binaries: &["iperf3", "ping", "etcd", "etcdctl"],
        has_shell: true,
    },
];

impl ImageRecipe {
    /// Returns whether the image is shipped to users. Only the test image has a shell.
    pub(super) fn is_product_image(&self) -> bool {
        !self.has_shell
    }

    pub(super) fn entry_point(&self) -> Vec<String> {
        Vec::from_iter((!self.has_shell).then(|| format!("/usr/bin/{}", self.binary)))
    }

    /// Returns the labels that do not depend on the build.
    pub(super) fn labels(&self) -> [(String, String); 3] {
        [
            ("title", format!("getvpn {}", self.name)),
            ("description", self.title.to_owned()),
            ("licenses", env!("CARGO_PKG_LICENSE").to_owned()),
        ]
        .map(|(name, value)| (format!("{LABEL_PREFIX}{name}"), value))
    }

    /// Assembles the image and returns it with the Debian packages whose files it includes.
    pub(super) fn image(&self, build: &BuildInputs<'_>) -> Result<(Image, BTreeSet<Package>)> {
        let file = build.bin_dir.join(self.binary);
        let path = format!("usr/bin/{}", self.binary);
        let mut files = build.sysroot.shared_libraries(&file)?;
        let is_static = files.is_empty();
        for program in self.system_binaries {
            files.extend(build.sysroot.binary_with_libraries(program)?);
        }
        if self.has_shell {
            files.extend(busybox_files(build.sysroot)?);
        }
        // Skip symlinks in the package lookup, because BusyBox links are named after binaries from
        // packages that are not in the image.
        let regular_files = files.iter().filter_map(|(path, entry)| match entry {
            Entry::File(..) => Some(path.as_str()),
            _ => None,
        });
        let mut packages = build.sysroot.owning_packages(regular_files)?;
        if is_static {
            packages.extend(build.sysroot.static_libc_packages()?);
        }
        packages.extend(debian::ca_bundle_packages()?);
        files.extend(debian::metadata_files(&packages)?);
        files.insert(path, Entry::File(0o755, read(&file)?));
        files.extend(self.common_files(build.notices)?);
        let labels = [
            ("version", Some(build.tag.to_owned())),
            ("revision", revision::full_commit()),
            ("source", build.source.map(str::to_owned)),
        ];
        let labels = labels
            .into_iter()
            .filter_map(|(name, value)| Some((format!("{LABEL_PREFIX}{name}"), value?)));
        let image = Image {
            reference: format!("docker.io/getvpn/{}:{}", self.name, build.tag),
            files,
            entry_point: self.entry_point(),
            user: self.user.to_owned(),
            environment: vec![ENVIRONMENT.to_owned()],
            labels: labels.chain(self.labels()).collect::<BTreeMap<_, _>>(),
            architecture: Some(build.sysroot.architecture.name()),
            is_compressed: build.is_compressed,
        };
        Ok((image, packages))
    }

    /// Returns the files that every image contains in addition to its binaries.
    fn common_files(&self, notices: &str) -> Result<Tree> {
        let mut files = system_files();
        // Link the binary into `/`, so that the sidecar's exec probes do not depend on the image
        // layout.
        if !self.has_shell {
            let link = Entry::Link(format!("usr/bin/{}", self.binary));
            files.insert(self.binary.to_owned(), link);
        }
        let mut add = |path: &str, content: Vec<u8>| {
            files.insert(path.to_owned(), Entry::File(0o644, content));
        };
        let licence = read(&root().join("LICENSE"))?;
        add("usr/share/doc/getvpn/LICENSE", licence);
        add("usr/share/doc/getvpn/NOTICES", notices.as_bytes().to_vec());
        add(CA_BUNDLE_PATH, debian::ca_bundle()?);
        Ok(files)
    }
}

/// Returns `/tmp`, the `root` and `nonroot` users, and the setting to resolve names from
/// `/etc/hosts` before DNS.
pub(crate) fn system_files() -> Tree {
    let users = "root:x:0:0:root:/:/nologin\nnonroot:x:65532:65532:nonroot:/:/nologin\n";
    let file = |path: &str, text: &str| (path.to_owned(), Entry::File(0o644, text.into()));
    Tree::from([
        file("etc/passwd", users),
        file("etc/group", "root:x:0:\nnonroot:x:65532:\n"),
        file("etc/nsswitch.conf", "hosts: files dns\n"),
        ("tmp".to_owned(), Entry::Directory(0o1777)),
    ])
}

/// Returns BusyBox and a symlink for each applet. BusyBox must be dynamically linked, because the
/// static build cannot resolve host names.
pub(crate) fn busybox_files(system: &Sysroot) -> Result<Tree> {
    let mut files = system.binary_with_libraries("busybox")?;
    let list = processes::run(Command::new("busybox").arg("--list"))?;
    for name in list.lines().filter(|name| *name != "busybox") {
        let link = Entry::Link("/usr/bin/busybox".to_owned());
        files.insert(format!("bin/{name}"), link);
    }
    Ok(files)
}
