//! Builds and runs kube-router's NetworkPolicy controller, which k3s also uses.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::addresses::{IpFamilies, Node};
use crate::component::Component;
use crate::conda::Packages;
use crate::files;
use crate::lock::FileLock;
use crate::paths::ClusterPaths;
use crate::source_build::{configure_go, find_go};

const NAME: &str = "kube-router";

fn module_dir() -> PathBuf {
    ClusterPaths::source_dir().join("network-policies")
}

/// Returns the cache directory of the binary, which may not exist yet.
fn bin_dir(paths: &ClusterPaths) -> Result<PathBuf> {
    let mut inputs = files::read(&module_dir().join("go.mod"))?;
    inputs.extend(files::read(&module_dir().join("main.go"))?);
    Ok(paths.cache_dir_for(NAME, &inputs))
}

/// Builds the binary unless it is cached.
pub fn build(paths: &ClusterPaths) -> Result<()> {
    let directory = bin_dir(paths)?;
    files::create_dir_all(&directory)?;
    let _lock = FileLock::acquire(&directory.join("lock"), || {
        println!("waiting for another process to finish building {NAME}");
    })?;
    let binary = directory.join(NAME);
    let partial = directory.join("partial");
    if binary.is_file() {
        return Ok(());
    }
    let go = match Packages(&["go-nocgo==1.26.3"]).install(paths)? {
        Some(directory) => directory.join("go"),
        None => find_go()?,
    };
    println!("building {NAME} (needed once)");
    let mut command = Command::new(go);
    // Disable optimizations and debug information, which take most of the build time.
    configure_go(&mut command)
        .current_dir(module_dir())
        .env("GOGC", "400")
        .args(["build", "-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w", "-o"])
        .arg(&partial);
    processes::run(&mut command).with_context(|| format!("cannot build {NAME}"))?;
    Ok(std::fs::rename(partial, binary)?)
}

pub(crate) fn component(paths: &ClusterPaths, node: &Node) -> Result<Component> {
    Ok(Component::new(&node.name, NAME, bin_dir(paths)?.join(NAME))
        .file_option("--kubeconfig", paths.pki_dir().join("admin.kubeconfig"))
        .option("--hostname-override", &node.name)
        .option("--service-cluster-ip-range", &IpFamilies::Ipv4.service_cidrs()))
}
