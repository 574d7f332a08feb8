//! Runs a member for a pod. The environment provides only names and paths, and the operator
//! provides everything else.
//!
//! The member first installs its firewall rules. It then generates a key, authenticates with the
//! pod's token, and receives its certificates and configuration. After that it long-polls for
//! configuration changes and renews its certificates before they expire. While the operator is
//! unavailable, the member keeps its current configuration.

mod enrolment;
pub(crate) mod feed;
mod handover;
#[cfg(test)]
mod mock_operator;
pub mod operator;
pub mod probe;
mod state;
mod trust;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crds::member_config::{check_interface, default_tun_device};
use crds::node_member::PodName;
use crds::pod as place;
use gm_core::member::TrafficPlan;
use runtime::shutdown::{Shutdown, Trigger};

use crate::config::{FailureMode, NetworkConfig};
use crate::control::client;
use crate::firewall::{Guard, GuardError, raw_sockets};
use crate::metrics::LatestReport;
use crate::network::remove_left_behind;
use crate::or_never;
use crate::runner::{self, Handover, Inputs, RunError, RunOptions};
use crate::tables::{Pod, Tables};
use enrolment::Enrolment;
use operator::Operator;
pub use trust::Trust;

/// Environment variable through which the node agent sets [`PodEnvironment::was_running`].
pub(crate) const WAS_RUNNING: &str = "GETVPN_POD_WAS_RUNNING";

/// Maximum time that an already running pod may use plaintext while it obtains keys, so that
/// joining a group drops no requests.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Replacement for `JOIN_TIMEOUT` in the first step of a migration, in which the pod sends
/// plaintext even with keys.
const MIGRATION_JOIN_TIMEOUT: Duration = Duration::from_secs(3600);

/// Settings that a pod's member reads from its environment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Surroundings {
    pub name: String,
    pub namespace: String,
    pub interfaces: Vec<String>,
    /// Behaviour until the member has received a policy.
    pub failure_mode: FailureMode,
    /// Pinned name and CAs for authenticating the operator.
    pub operator: Trust,
    /// Directory with the token, the CA bundle and the address of the enrolment endpoint.
    pub enrolment: PathBuf,
    /// Directory for the private key, the certificates and the control socket.
    pub state: PathBuf,
    /// Pod details from the node agent if the member runs on the node. `None` in a sidecar.
    pub on_node: Option<OnNode>,
    /// Whether the pod ran unencrypted before it became a member.
    pub was_running: bool,
}

/// Identity and addresses of a pod whose member is run by the node agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OnNode {
    pub pod: PodName,
    /// The pod's IP addresses, separated by commas.
    pub addresses: String,
}

/// Error running a member for a pod.
#[derive(Debug, thiserror::Error)]
pub enum PodError {
    #[error("the environment variable {0}: {1}; the getvpn injector sets it")]
    Environment(&'static str, String),
    /// A file in the enrolment or state directory is inaccessible or invalid.
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: String },
    #[error(transparent)]
    Guard(#[from] GuardError),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error("cannot create a certificate signing request: {0}")]
    Request(String),
}

impl PodError {
    fn file(path: &Path, cause: impl ToString) -> Self {
        Self::File {
            path: path.to_owned(),
            cause: cause.to_string(),
        }
    }
}

impl Surroundings {
    pub fn from_environment() -> Result<Self, PodError> {
        Self::new(|name| std::env::var(name).ok())
    }

    /// Reads the settings through `environment`, which looks up a variable by name.
    fn new(environment: impl Fn(&'static str) -> Option<String>) -> Result<Self, PodError> {
        let stated = |name| environment(name).filter(|value| !value.is_empty());
        let variable =
            |name| stated(name).ok_or_else(|| PodError::Environment(name, "is not set".to_owned()));
        let interfaces: Vec<String> = variable(place::INTERFACES)?
            .split(',')
            .map(str::to_owned)
            .collect();
        // Validate the interface names, because they are interpolated into nftables rules.
        if let Some(name) = interfaces
            .iter()
            .find(|it| check_interface("", it).is_err())
        {
            let problem = format!("`{name}` is not a valid interface name");
            return Err(PodError::Environment(place::INTERFACES, problem));
        }
        let failure_mode = match variable(place::FAILURE_MODE)?.as_str() {
            "FailClosed" => FailureMode::FailClosed,
            "FailOpen" => FailureMode::FailOpen,
            other => {
                let problem = format!("must be 'FailClosed' or 'FailOpen', not '{other}'");
                return Err(PodError::Environment(place::FAILURE_MODE, problem));
            }
        };
        let (name, namespace) = (variable(place::POD_NAME)?, variable(place::POD_NAMESPACE)?);
        let on_node = stated(place::POD_UID).map(|uid| OnNode {
            pod: PodName {
                namespace: namespace.clone(),
                name: name.clone(),
                uid,
            },
            addresses: stated(place::POD_ADDRESSES).unwrap_or_default(),
        });
        Ok(Self {
            name,
            namespace,
            interfaces,
            failure_mode,
            operator: Trust::new(
                stated(place::OPERATOR_NAME),
                stated(place::OPERATOR_AUTHORITIES).as_deref(),
            )?,
            enrolment: PathBuf::from(place::ENROLMENT_DIRECTORY),
            state: stated(place::STATE)
                .map_or_else(|| PathBuf::from(place::STATE_DIRECTORY), PathBuf::from),
            was_running: on_node.is_some() && stated(WAS_RUNNING).is_some(),
            on_node,
        })
    }

    pub fn control_socket(&self) -> PathBuf {
        self.state.join(place::CONTROL_SOCKET_FILE)
    }

    /// Returns whether the previous node agent's member for this pod is still running.
    fn has_predecessor(&self) -> bool {
        self.on_node.is_some() && client::listener(&self.control_socket()).is_some()
    }
}

/// Installs the pod's firewall rules for the time before a policy is known. Requires a tokio
/// runtime. Errors: Returns a [`PodError`]. A fail-close pod's traffic is still blocked in that
/// case.
pub async fn close(surroundings: &Surroundings) -> Result<(Guard, TrafficPlan), PodError> {
    let endpoint = endpoint(&surroundings.enrolment);
    let guard = Guard {
        member: place::MEMBER_NAME.to_owned(),
        interfaces: surroundings.interfaces.clone(),
        device: default_tun_device(),
        mark: NetworkConfig::default().mark,
        ike_ports: vec![place::IKE_PORT],
        rekey_groups: Vec::new(),
        operator: endpoint.as_ref().ok().copied(),
        confined: surroundings.on_node.as_ref().map(|_| BTreeSet::new()),
        host_translates: false,
    };
    // Allow plaintext only on the first start. A restarted member finds its rules installed and
    // must stay closed.
    let is_joining = surroundings.was_running && matches!(guard.is_in_force(), Ok(false));
    let closed = surroundings.failure_mode == FailureMode::FailClosed && !is_joining;
    let plan = TrafficPlan::before_registration(closed, Vec::new());
    // During a handover, keep the previous process's rules, because it handles packets until this
    // process takes over.
    if !surroundings.has_predecessor() {
        runner::close_with(&guard, &plan).await?;
        // Remove stale routes, which would make reverse-path filtering drop the operator's
        // responses.
        let left_behind = remove_left_behind(&NetworkConfig::default()).await;
        left_behind.map_err(RunError::from)?;
    }
    if guard.confined.is_some() {
        raw_sockets::block_frames(&guard);
    }
    endpoint?;
    Ok((guard, plan))
}

/// Enrols and runs the member until shutdown. `firewall` must have the rules for `plan` installed.
/// Returns the pending handover if a successor process connected. Errors: On a [`PodError`], the
/// firewall rules stay active.
pub async fn run(
    surroundings: Surroundings,
    (mut guard, mut plan): (Guard, TrafficPlan),
    trigger: Trigger,
    mut shutdown: Shutdown,
) -> Result<Option<Handover>, PodError> {
    let mut trust = surroundings.operator.clone();
    trust.follow(&trust::remembered(&surroundings.state));
    let on_node = surroundings.on_node.clone();
    let operator = Operator::new(&surroundings.enrolment, guard.mark, trust).on_node(on_node);
    let mut place = operator.place();
    let latest = LatestReport::default();
    let is_joining = surroundings.failure_mode == FailureMode::FailClosed && !plan.closed;
    let tables = Tables::new(Pod {
        name: format!("{}/{}", surroundings.namespace, surroundings.name),
        uid_on_node: surroundings.on_node.as_ref().map(|it| it.pod.uid.clone()),
        is_joining,
    });
    let mut enrolment = Enrolment::new(
        surroundings.clone(),
        operator,
        tables.clone(),
        latest.clone(),
    )?;
    let mut open_until = is_joining.then(|| runtime::clock::now() + JOIN_TIMEOUT);
    let first = {
        let mut first = std::pin::pin!(enrolment.first());
        loop {
            tokio::select! {
                first = &mut first => break first?,
                Ok(()) = place.changed() => {
                    let operator = *place.borrow_and_update();
                    if guard.operator != operator {
                        guard.operator = operator;
                        guard.install(&plan)?;
                    }
                }
                () = or_never(open_until.map(|at| tokio::time::sleep_until(at.into()))) => {
                    (open_until, plan) = (None, TrafficPlan::before_registration(true, Vec::new()));
                    guard.install(&plan)?;
                }
                () = shutdown.wait() => return Ok(None),
            }
        }
    };
    let mut options = match surroundings.on_node {
        Some(_) => handover::arrange(&surroundings, &first.config, trigger.clone())?,
        None => RunOptions::default(),
    };
    options.open_until = match is_joining && tables.sends_unencrypted() {
        true => Some(runtime::clock::now() + MIGRATION_JOIN_TIMEOUT),
        false => open_until,
    };
    let (sender, updates) = tokio::sync::mpsc::channel(1);
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(enrolment.follow(sender));
    tasks.spawn(tables.clone().run_timers());
    tasks.spawn(tables.clone().monitor());
    let inputs = Inputs {
        updates,
        latest,
        operator: Some(place),
        tables,
    };
    let guarded = (guard, plan);
    let result = runner::run(first.config, guarded, options, inputs, trigger, shutdown).await;
    tasks.shutdown().await;
    Ok(result?)
}

/// Reads the address of the enrolment endpoint from `directory`.
fn endpoint(directory: &Path) -> Result<SocketAddr, PodError> {
    let path = directory.join(place::ENDPOINT_FILE);
    let text = std::fs::read_to_string(&path).map_err(|error| PodError::file(&path, error))?;
    let text = text.trim();
    let unusable = |_| {
        PodError::file(
            &path,
            format!("`{text}` is not a valid IP address and port"),
        )
    };
    text.parse().map_err(unusable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_becomes_a_rule_is_checked_before_there_is_one() {
        let with = |interfaces: &str| {
            Surroundings::new(|name| {
                Some(match name {
                    place::INTERFACES => interfaces.to_owned(),
                    place::FAILURE_MODE => "FailClosed".to_owned(),
                    place::OPERATOR_AUTHORITIES => String::new(),
                    _ => "web-0".to_owned(),
                })
            })
        };
        let found = with("eth0,net1.100").expect("names");
        assert_eq!(found.interfaces, ["eth0", "net1.100"]);
        for name in ["x\" } accept #", "eth0,", "lo", "an-interface-too-long"] {
            let refused = with(name).expect_err("no name").to_string();
            assert!(refused.contains(place::INTERFACES), "{refused}");
        }
    }
}
