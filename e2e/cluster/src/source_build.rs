//! Builds Kubernetes, Helm and CoreDNS from source, for the newest version and on hosts without
//! conda-forge.
//!
//! The three projects are built from one Go module, so that their many shared dependencies are
//! compiled only once. The cache directory is named after a hash of the build inputs: `go.mod`,
//! `go.sum`, the local source and the flags. A file lock serializes concurrent builds.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::files;
use crate::lock::FileLock;
use crate::paths::ClusterPaths;
use processes::{find_executable, last_lines, run};

/// Kubernetes version. Must match `go.mod`.
pub(crate) const KUBERNETES_VERSION: &str = "v1.37.3";

/// Minimum Go version, from the `go` directive in `go.mod`.
const MIN_GO_VERSION: (u32, u32) = (1, 26);

/// Interval between build progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(20);

/// Source files that are hashed into the cache key.
const SOURCES: &[&str] = &["go.mod", "go.sum", "coredns/main.go"];

/// Go packages to build: the Kubernetes components, kubectl, CoreDNS and Helm.
const PACKAGES: &[&str] = &[
    "k8s.io/kubernetes/cmd/kube-apiserver",
    "k8s.io/kubernetes/cmd/kube-controller-manager",
    "k8s.io/kubernetes/cmd/kube-proxy",
    "k8s.io/kubernetes/cmd/kube-scheduler",
    "k8s.io/kubernetes/cmd/kubectl",
    "k8s.io/kubernetes/cmd/kubelet",
    "getvpn/e2e/cluster/coredns",
    "helm.sh/helm/v4/cmd/helm",
];

/// Returns the cache directory for the built binaries, which may not exist yet.
pub(crate) fn output_dir(paths: &ClusterPaths) -> Result<PathBuf> {
    let mut inputs = Vec::new();
    for name in SOURCES {
        let text = files::read(&ClusterPaths::source_dir().join(name))?;
        inputs.extend(text.len().to_be_bytes());
        inputs.extend(text);
    }
    inputs.extend(linker_flags().bytes());
    inputs.extend(std::env::consts::ARCH.bytes());
    Ok(paths.cache_dir_for("programs", &inputs))
}

/// Builds the binaries unless they are cached, and returns their directory.
///
/// Fails if Go is missing or too old. If the build fails, the error includes the tail of Go's
/// output.
pub(crate) fn build(paths: &ClusterPaths) -> Result<PathBuf> {
    let directory = output_dir(paths)?;
    if has_all_binaries(&directory) {
        return Ok(directory);
    }
    let go = find_go()?;
    let parent = paths.cache.join("cluster");
    files::create_dir_all(&parent)?;
    let _lock = FileLock::acquire(&parent.join("programs.lock"), || {
        println!("waiting for another process to finish building Kubernetes");
    })?;
    if has_all_binaries(&directory) {
        return Ok(directory);
    }
    let staging_dir = parent.join("programs.part");
    if staging_dir.exists() {
        fs::remove_dir_all(&staging_dir)?;
    }
    fs::create_dir_all(&staging_dir)?;
    compile(&go, &staging_dir)?;
    fs::rename(&staging_dir, &directory)
        .with_context(|| format!("cannot create {}", directory.display()))?;
    Ok(directory)
}

fn has_all_binaries(directory: &Path) -> bool {
    PACKAGES.iter().all(|package| directory.join(binary_name(package)).is_file())
}

fn compile(go: &Path, out_dir: &Path) -> Result<()> {
    let start = Instant::now();
    let names: Vec<&str> = PACKAGES.iter().map(|package| binary_name(package)).collect();
    println!(
        "Kubernetes: building {} (needed once; takes 10 to 20 minutes on two cores)",
        names.join(", ")
    );
    run(configure_go(Command::new(go).args(["mod", "download"])))
        .context("cannot download the Go modules")?;
    let list = run(configure_go(Command::new(go).args(["list", "-deps"]).args(PACKAGES)))?;
    let total = list.lines().count();
    println!(
        "Kubernetes: downloaded modules in {} s; {total} packages to compile",
        start.elapsed().as_secs()
    );
    let mut child = configure_go(
        Command::new(go)
            .args(["build", "-v", "-ldflags", &linker_flags(), "-o"])
            .arg(format!("{}/", out_dir.display()))
            .args(PACKAGES),
    )
    // Keep temporary files in the staging directory, so that the next build removes them if this
    // build is killed.
    .env("GOTMPDIR", out_dir)
    .stdin(Stdio::null())
    .stdout(Stdio::null())
    .stderr(Stdio::piped())
    .spawn()
    .context("cannot start go")?;
    let done = Arc::new(AtomicUsize::new(0));
    let reader = child.stderr.take().map(|errors| {
        let done = Arc::clone(&done);
        std::thread::spawn(move || {
            let mut output = String::new();
            for line in BufReader::new(errors).lines().map_while(Result::ok) {
                done.fetch_add(1, Ordering::Relaxed);
                output.push_str(&line);
                output.push('\n');
            }
            output
        })
    });
    let mut next = start + PROGRESS_INTERVAL;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() > next {
            next += PROGRESS_INTERVAL;
            println!(
                "Kubernetes: {} s, {} of at most {total} packages compiled",
                start.elapsed().as_secs(),
                done.load(Ordering::Relaxed)
            );
        }
        std::thread::sleep(Duration::from_millis(100));
    };
    let output = reader.and_then(|reader| reader.join().ok()).unwrap_or_default();
    if !status.success() {
        bail!("failed to build Kubernetes:\n{}", last_lines(&output, 20));
    }
    println!("Kubernetes: built in {} s", start.elapsed().as_secs());
    Ok(())
}

fn linker_flags() -> String {
    let mut flags = "-s -w".to_owned();
    let mut numbers = KUBERNETES_VERSION.trim_start_matches('v').split('.');
    let major = numbers.next().unwrap_or_default();
    let minor = numbers.next().unwrap_or_default();
    for package in ["k8s.io/component-base/version", "k8s.io/client-go/pkg/version"] {
        flags.push_str(&format!(
            " -X {package}.gitVersion={KUBERNETES_VERSION} -X {package}.gitMajor={major} -X {package}.gitMinor={minor} -X {package}.gitTreeState=clean"
        ));
    }
    // Without these values, helm assumes an old Kubernetes version when offline and rejects the
    // getvpn chart.
    for name in [
        "internal/version.kubeClientVersion",
        "pkg/chart/common.k8sVersion",
        "pkg/chart/v2/lint/rules.k8sVersion",
    ] {
        flags.push_str(&format!(
            " -X helm.sh/helm/v4/{name}Major={major} -X helm.sh/helm/v4/{name}Minor={minor}"
        ));
    }
    flags
}

/// Configures a `go` command to build static, reproducible binaries.
pub(crate) fn configure_go(command: &mut Command) -> &mut Command {
    command
        .current_dir(ClusterPaths::source_dir())
        .env("CGO_ENABLED", "0")
        .env("GOFLAGS", "-mod=readonly -trimpath -buildvcs=false")
        .env("GOWORK", "off")
}

/// Returns the name of the binary that a Go package builds.
fn binary_name(package: &str) -> &str {
    package.rsplit('/').next().unwrap_or(package)
}

pub(crate) fn find_go() -> Result<PathBuf> {
    let (major, minor) = MIN_GO_VERSION;
    let remedy = format!(
        "Put `micromamba` on the PATH to download Kubernetes, or Go {major}.{minor} or newer (https://go.dev/dl) to build it"
    );
    let Some(go) = find_executable("go") else {
        bail!("Go is not installed. {remedy}");
    };
    let output = run(Command::new(&go).args(["env", "GOVERSION"]))?;
    match parse_go_version(&output) {
        Some(found) if found >= MIN_GO_VERSION => Ok(go),
        _ => bail!("{} has unsupported version {}. {remedy}", go.display(), output.trim()),
    }
}

/// Parses the major and minor version from a string such as `go1.26.8`.
fn parse_go_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.trim().strip_prefix("go")?.split('.');
    let mut next = || {
        let mut parts = numbers.next()?.split(|it: char| !it.is_ascii_digit());
        parts.next()?.parse().ok()
    };
    Some((next()?, next()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_go_release_and_rc_versions() {
        assert_eq!(parse_go_version("go1.26.8\n"), Some((1, 26)));
        assert_eq!(parse_go_version("go1.25rc1"), Some((1, 25)));
        assert!(parse_go_version("go1.9").expect("version") < MIN_GO_VERSION);
        assert_eq!(parse_go_version("devel"), None);
    }

    #[test]
    fn linker_flags_version_matches_go_mod() {
        let module = fs::read_to_string(ClusterPaths::source_dir().join("go.mod")).expect("go.mod");
        assert!(module.contains(&format!("k8s.io/kubernetes {KUBERNETES_VERSION}")));
        assert!(linker_flags().contains("gitMajor=1 -X k8s.io/component-base/version.gitMinor=37"));
    }

    #[test]
    fn output_dir_is_deterministic() {
        let paths = ClusterPaths { state: "/s".into(), cache: "/c".into(), port: 1 };
        let first = output_dir(&paths).expect("sources");
        assert!(first.starts_with("/c/cluster"));
        assert_eq!(output_dir(&paths).expect("sources"), first);
    }
}
