//! Locations of the cluster's state directory and binary cache.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::files;

/// Loopback port range that is searched for a free API server port.
const API_PORT_RANGE: std::ops::Range<u16> = 16_443..26_443;

/// Maximum length of a cluster name, which becomes part of netns and cgroup names.
const MAX_NAME_LEN: usize = 24;

/// Metadata file that marks a directory as a cluster's state directory.
const METADATA_FILE: &str = "cluster.json";

#[derive(Deserialize)]
struct StoredPort {
    port: u16,
}

/// Directories and API server port of a test cluster.
#[derive(Debug, Clone)]
pub struct ClusterPaths {
    /// State directory with the cluster's keys, data, logs and process records. Removed by `down`.
    pub state: PathBuf,
    /// Cache directory for binaries and images. Survives `down` and `git clean`.
    pub cache: PathBuf,
    /// Port of the API server on the loopback address.
    pub port: u16,
}

impl ClusterPaths {
    /// Reads the cluster's location from environment variables:
    ///
    /// * `GETVPN_CLUSTER_DIR` defaults to `/var/lib/getvpn-cluster`.
    /// * `GETVPN_CACHE` defaults to `getvpn` in the user's cache directory.
    /// * `GETVPN_CLUSTER_PORT` defaults to the existing cluster's port, or else a free port.
    ///
    /// Fails if a path is not absolute, the port is invalid or no port is free.
    pub fn from_environment() -> Result<Self> {
        let state = absolute_path_from_env("GETVPN_CLUSTER_DIR")?
            .unwrap_or_else(|| PathBuf::from("/var/lib/getvpn-cluster"));
        Self::with_state(state)
    }

    /// Works like [`Self::from_environment`], for the cluster in the directory `state`.
    pub fn with_state(state: PathBuf) -> Result<Self> {
        let cache = match absolute_path_from_env("GETVPN_CACHE")? {
            Some(cache) => cache,
            None => user_cache_dir()?.join("getvpn"),
        };
        let mut paths = Self { state, cache, port: 0 };
        check_name(&paths.name())?;
        paths.port = match std::env::var("GETVPN_CLUSTER_PORT") {
            Ok(text) => text
                .parse()
                .with_context(|| format!("GETVPN_CLUSTER_PORT: `{text}` is not a port"))?,
            Err(_) => match paths.read_metadata()? {
                Some(StoredPort { port }) => port,
                None => free_port()?,
            },
        };
        Ok(paths)
    }

    /// Reads `cluster.json`. Returns `None` if there is no cluster.
    pub(crate) fn read_metadata<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        files::read_json(&self.state.join(METADATA_FILE))
    }

    /// Writes `cluster.json`, which marks the directory as a cluster's state directory.
    pub(crate) fn write_metadata(&self, metadata: &impl Serialize) -> Result<()> {
        let file = self.state.join(METADATA_FILE);
        files::write(&file, serde_json::to_vec(metadata)?)
    }

    /// Returns the cluster name, which is the last component of the state directory. Clusters with
    /// different names can run concurrently.
    pub fn name(&self) -> String {
        self.state.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
    }

    /// Returns the path of the admin kubeconfig for use from the host.
    pub fn kubeconfig(&self) -> PathBuf {
        self.state.join("kubeconfig")
    }

    pub fn pki_dir(&self) -> PathBuf {
        self.state.join("pki")
    }

    /// Returns the directory that holds the components' logs.
    pub fn log_dir(&self) -> PathBuf {
        self.state.join("logs")
    }

    /// Returns the path of the log file for `program`.
    pub fn log_file(&self, program: &str) -> PathBuf {
        self.log_dir().join(format!("{program}.log"))
    }

    /// Returns the state directory of the machine called `name`.
    pub fn machine_dir(&self, name: &str) -> PathBuf {
        self.state.join(name)
    }

    /// Returns the cache directory for the artifact `name`, keyed by a hash of `inputs`.
    pub fn cache_dir_for(&self, name: &str, inputs: &[u8]) -> PathBuf {
        let short = &files::sha256_hex(inputs)[..16];
        self.cache.join("cluster").join(format!("{name}-{short}"))
    }

    /// Returns this crate's source directory, which holds the build inputs for the cluster
    /// binaries.
    pub fn source_dir() -> &'static Path {
        Path::new(env!("CARGO_MANIFEST_DIR"))
    }
}

fn check_name(name: &str) -> Result<()> {
    let is_valid_char =
        |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
    if name.is_empty() || name.len() > MAX_NAME_LEN || !name.chars().all(is_valid_char) {
        bail!(
            "GETVPN_CLUSTER_DIR: the last path component, `{name}`, is the cluster's name and must be 1 to {MAX_NAME_LEN} characters from a-z, 0-9 and -"
        );
    }
    Ok(())
}

/// Starts at a port that depends on the process ID, because the port is bound only seconds later.
fn free_port() -> Result<u16> {
    let first = API_PORT_RANGE.start;
    let last = API_PORT_RANGE.end - 1;
    API_PORT_RANGE
        .cycle()
        .skip(std::process::id() as usize % API_PORT_RANGE.len())
        .take(API_PORT_RANGE.len())
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .with_context(|| {
            format!("no free port on 127.0.0.1 between {first} and {last}: set GETVPN_CLUSTER_PORT")
        })
}

fn absolute_path_from_env(variable: &str) -> Result<Option<PathBuf>> {
    let Some(value) = std::env::var_os(variable).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let path = PathBuf::from(value);
    if !path.is_absolute() {
        bail!("{variable}: `{}` is not an absolute path", path.display());
    }
    Ok(Some(path))
}

fn user_cache_dir() -> Result<PathBuf> {
    if let Some(cache) = absolute_path_from_env("XDG_CACHE_HOME")? {
        return Ok(cache);
    }
    let home = std::env::var_os("HOME")
        .context("neither GETVPN_CACHE nor XDG_CACHE_HOME nor HOME is set: set GETVPN_CACHE")?;
    Ok(PathBuf::from(home).join(".cache"))
}
