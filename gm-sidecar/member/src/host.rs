//! Runs the member of a gateway or VM that has joined a cluster's group (ADR 24).
//!
//! It enrols and follows the feed as a sidecar does. One directory on disk takes the place of a
//! pod's environment and volumes.

mod join;
mod service;

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crds::feed::MigrationStep;
use crds::host::{HostName, MEMBER_NAME};
use crds::member_config::default_tun_device;
use crds::pod::CONTROL_SOCKET_FILE;
use gm_core::member::TrafficPlan;
use gm_firewall::Rules;
use serde::{Deserialize, Serialize};

use crate::config::NetworkConfig;
use crate::control::client;
use crate::kernel::network::remove_stale_routing;
use crate::kernel::{FirewallState, read_firewall_state, remove_kernel_state};
use crate::pod::operator::OperatorError;
use crate::pod::{self, OperatorTrust, PodEnvironment, PodError};
use crate::runner::{self, RunError};
pub use join::JoinArguments;
pub use join::{join, parse_token};
pub use service::update_units;

const DIRECTORY: &str = "/var/lib/getvpn-host";
const RECORD_FILE: &str = "host.json";
/// Version of the directory's format.
const FORMAT: u32 = 1;

#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("{0}\nNothing was changed on this host.")]
    Refused(String),
    #[error("{0}\nNothing was changed on this host.")]
    Operator(#[from] OperatorError),
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error("`systemctl {command}` failed: {cause}")]
    Service { command: String, cause: String },
    #[error(
        "this host has joined, but is not ready: {0}\nIt keeps trying; `gm-sidecar status` shows its state."
    )]
    NotReady(String),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error(transparent)]
    Pod(#[from] PodError),
}

impl HostError {
    fn with_path(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        |source| Self::File { path, source }
    }
}

/// What `join` found out.
#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    host: HostName,
    interfaces: Vec<String>,
}

impl Record {
    fn load(directory: &Path) -> Result<Option<Self>, HostError> {
        let path = directory.join(RECORD_FILE);
        let record = fs::read(&path).and_then(|json| match serde_json::from_slice(&json)? {
            record @ Self { format: FORMAT, .. } => Ok(record),
            _ => Err(io::Error::other("a later release wrote this file; upgrade gm-sidecar")),
        });
        match record {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => result.map(Some).map_err(HostError::with_path(&path)),
        }
    }
}

/// Returns `None` unless this host has joined.
pub fn control_socket() -> Option<PathBuf> {
    let directory = Path::new(DIRECTORY);
    directory.exists().then(|| directory.join(CONTROL_SOCKET_FILE))
}

fn describe_running_member() -> Option<String> {
    client::describe_listener(&control_socket()?)
}

/// Installs the rules that apply until the member has keys, even if the directory is damaged.
/// Requires a tokio runtime.
pub async fn install_initial_firewall() -> Result<(PodEnvironment, Rules), HostError> {
    if let Some(process) = describe_running_member() {
        return Err(HostError::Refused(format!("the member already runs as {process}")));
    }
    let directory = Path::new(DIRECTORY);
    let not_joined =
        || HostError::Refused("this host has not joined; run `gm-sidecar join`".to_owned());
    let record = Record::load(directory).transpose().ok_or_else(not_joined)?;
    let detected = record.as_ref().map_or(&[][..], |it| &it.interfaces);
    let (mut rules, failure_mode) = pod::host_mode::build_initial_rules(directory, detected);
    let is_inbound_only = match read_firewall_state(&rules.firewall).map_err(RunError::from)? {
        FirewallState::Active => false,
        FirewallState::InboundOnly => true,
        FirewallState::Inactive => directory.join(pod::host_mode::JOINING_FILE).exists(),
    };
    if is_inbound_only {
        rules.plan = TrafficPlan::for_unregistered_member(false, rules.plan.allow_plaintext);
        rules.pod.step = MigrationStep::InboundOnly;
    }
    runner::install_firewall_or_routes(&NetworkConfig::default(), &mut rules).await?;
    remove_stale_routing(&NetworkConfig::default()).await.map_err(RunError::from)?;
    let Record { host, interfaces, .. } = record?;
    let environment = PodEnvironment {
        name: host.unique_name(),
        namespace: host.namespace,
        interfaces,
        failure_mode,
        operator_trust: OperatorTrust::default(),
        enrolment_dir: directory.to_owned(),
        state_dir: directory.to_owned(),
        on_node: None,
        is_host: true,
        was_running: false,
        joins_inbound_only: false,
        is_resuming: false,
    };
    Ok((environment, rules))
}

/// Undoes `join` if the operator has removed this host. Returns whether it did. The unit stays, but
/// its condition fails. Requires a tokio runtime.
pub async fn clean_up_if_removed() -> Result<bool, HostError> {
    let is_removed = Path::new(DIRECTORY).join(pod::host_mode::REMOVED_FILE).exists();
    if is_removed {
        remove_state().await?;
        runtime::log_event!(&crate::messages::HOST_REMOVED);
    }
    Ok(is_removed)
}

/// Undoes `join` without the operator. Requires a tokio runtime.
pub async fn leave() -> Result<(), HostError> {
    stop_member()?;
    remove_state().await
}

fn stop_member() -> Result<(), HostError> {
    service::uninstall()?;
    match describe_running_member() {
        Some(process) => {
            Err(HostError::Refused(format!("the member runs as {process}; stop it first")))
        }
        None => Ok(()),
    }
}

async fn remove_state() -> Result<(), HostError> {
    let removed =
        remove_kernel_state(MEMBER_NAME, &NetworkConfig::default(), &default_tun_device()).await;
    removed.map_err(RunError::from)?;
    remove_directory(Path::new(DIRECTORY))
}

fn remove_directory(path: &Path) -> Result<(), HostError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.map_err(HostError::with_path(path)),
    }
}
