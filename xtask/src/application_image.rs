//! Builds the image for the long scenarios, the soak test and the benchmark, from Debian's packages.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use e2e_cluster::image::Image;
use e2e_cluster::load::load;
use e2e_cluster::paths::ClusterPaths;
use e2e_cluster::tar::{Entry, Tree};
use e2e_cluster::{APPLICATION_IMAGE, files};

use crate::debian::Sysroot;
use crate::images::{NONROOT_USER, busybox_files, system_files};

const PACKAGES: [&str; 10] = [
    "busybox",
    "etcd-server",
    "haproxy",
    "iperf3",
    "nginx",
    "pgbouncer",
    "postgresql",
    "prometheus",
    "util-linux",
    "wrk",
];
const PROGRAMS: [&str; 7] = ["etcd", "flock", "haproxy", "iperf3", "nginx", "pgbouncer", "wrk"];
/// The files of PostgreSQL that the application runs or loads.
const POSTGRES_FILES: [&str; 8] = [
    "bin/initdb",
    "bin/pg_basebackup",
    "bin/pgbench",
    "bin/postgres",
    "bin/psql",
    "lib/dict_snowball.so",
    "lib/libpqwalreceiver.so",
    "lib/plpgsql.so",
];

/// Unpacks the packages into the cache. Installs nothing on the host.
pub(crate) fn download(paths: &ClusterPaths) -> Result<Sysroot> {
    let home = paths.cache_dir_for("debian", PACKAGES.join(" ").as_bytes());
    Sysroot::with_packages(&PACKAGES, &home).context("cannot download the application's packages")
}

pub(crate) fn load_image(paths: &ClusterPaths, packages: &Sysroot) -> Result<()> {
    let mut tree = system_files();
    tree.extend(busybox_files(packages)?);
    for program in PROGRAMS {
        tree.extend(packages.binary_with_libraries(program)?);
    }
    let mut versions = fs::read_dir(packages.root().join("usr/lib/postgresql"))?;
    let version = versions.next().context("no PostgreSQL")??.file_name();
    let postgres = Path::new("usr/lib/postgresql").join(version);
    for file in POSTGRES_FILES.map(|file| postgres.join(file)) {
        tree.extend(packages.shared_libraries(&packages.root().join(&file))?);
        add(&mut tree, packages.root(), &file)?;
    }
    for path in ["usr/share/postgresql", "usr/share/zoneinfo/UTC"] {
        add(&mut tree, packages.root(), Path::new(path))?;
    }
    let image = Image {
        reference: format!("docker.io/{APPLICATION_IMAGE}"),
        files: tree,
        user: NONROOT_USER.to_owned(),
        environment: vec![format!("PATH=/usr/bin:/bin:/{}/bin", postgres.display())],
        ..Image::default()
    };
    let file = paths.state.join("images/application.tar");
    image.write(&file)?;
    load(paths, &file)
}

/// Adds a file, or all files in a directory.
fn add(tree: &mut Tree, root: &Path, path: &Path) -> Result<()> {
    let source = root.join(path);
    if source.is_dir() {
        for entry in fs::read_dir(&source)? {
            add(tree, root, &path.join(entry?.file_name()))?;
        }
    } else {
        let file = Entry::File(0o755, files::read(&source)?);
        tree.insert(path.display().to_string(), file);
    }
    Ok(())
}
