//! Runs a member for a pod. The environment provides only names and paths, and the operator
//! provides everything else.
//!
//! The member first installs its firewall rules. It then generates a key, authenticates with the
//! pod's token, and receives its certificates and configuration. After that it waits for
//! configuration changes and renews its certificates before they expire. While the operator is
//! unavailable, the member keeps its current configuration, and can restart from it.

pub(crate) mod bearer_token;
mod diagnostics;
mod enrolment;
pub mod feed;
mod handover;
pub mod heartbeat;
pub(crate) mod host_mode;
pub mod log_file;
pub mod operator;
pub mod probe;
pub mod release;
mod state;
mod trust;

use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crds::enrolment::NodeLimitation;
use crds::feed::MigrationStep;
use crds::member_config::{check_interface, default_tun_device};
use crds::node_member::PodName;
use crds::pod as pod_layout;
use gm_core::member::TrafficPlan;
use gm_feed::PodInfo;
use gm_firewall::layout::{Mark, TableId};
use gm_firewall::{Firewall, Rules};
use runtime::shutdown::{Shutdown, ShutdownTrigger};

use crate::await_or_pending;
use crate::config::{FailureMode, NetworkConfig};
use crate::control::client;
use crate::feed::Feed;
use crate::kernel::netfilter::nft::{FirewallError, remove_table};
use crate::kernel::network::remove_stale_routing;
use crate::kernel::{FirewallState, install_table, read_firewall_state};
use crate::metrics::LatestReport;
use crate::runner::{self, Handover, RunError, RunOptions, RunnerInputs};
use enrolment::Enrolment;
use operator::OperatorClient;
use state::SavedEnrolment;
pub use trust::OperatorTrust;

/// Environment variable through which the node agent sets [`PodEnvironment::was_running`].
pub const POD_WAS_RUNNING_ENV_VAR: &str = "GETVPN_POD_WAS_RUNNING";
/// Environment variable through which the node agent sets [`PodEnvironment::joins_inbound_only`].
pub const POD_JOINS_INBOUND_ONLY_ENV_VAR: &str = "GETVPN_POD_JOINS_INBOUND_ONLY";
/// Environment variable through which the node agent sets [`NodeModePod::limitations`], as JSON.
pub const NODE_LIMITATIONS_ENV_VAR: &str = "GETVPN_NODE_LIMITATIONS";
/// Environment variable through which the node agent sets [`NodeModePod::has_redirect_features`].
pub const NODE_HAS_REDIRECT_ENV_VAR: &str = "GETVPN_NODE_HAS_REDIRECT";

/// How long a running pod may keep using plaintext after joining a group. This gives the member
/// time to obtain keys without dropping requests.
const PLAINTEXT_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Settings that a pod's member reads from its environment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodEnvironment {
    pub name: String,
    pub namespace: String,
    pub interfaces: Vec<String>,
    /// Behaviour until the member has received a policy.
    pub failure_mode: FailureMode,
    /// Pinned name and CAs for authenticating the operator.
    pub operator_trust: OperatorTrust,
    /// Directory with the token, the CA bundle and the address of the enrolment endpoint.
    pub enrolment_dir: PathBuf,
    /// Directory for the private key, the certificates and the control socket.
    pub state_dir: PathBuf,
    /// Pod details from the node agent if the member runs on the node. `None` in a sidecar.
    pub on_node: Option<NodeModePod>,
    /// Whether the member runs on a gateway or VM instead.
    pub is_host: bool,
    /// Whether the pod ran unencrypted before it became a member.
    pub was_running: bool,
    /// Whether the pod was at the migration step `InboundOnly` when it became a member.
    pub joins_inbound_only: bool,
    /// Whether this process starts over after a failed handover, while its data path still runs.
    pub is_resuming: bool,
}

/// Identity and addresses of a pod whose member is run by the node agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeModePod {
    pub pod: PodName,
    pub addresses: Vec<IpAddr>,
    pub limitations: Vec<NodeLimitation>,
    /// See [`RunOptions::has_redirect_features`].
    pub has_redirect_features: bool,
}

/// Error running a member for a pod.
#[derive(Debug, thiserror::Error)]
pub enum PodError {
    #[error("environment variable {0}: {1}; this variable is normally set by the getvpn injector")]
    Environment(&'static str, String),
    /// A file in the enrolment or state directory is inaccessible or invalid.
    #[error("{}: {cause}", path.display())]
    File { path: PathBuf, cause: String },
    #[error(transparent)]
    Firewall(#[from] FirewallError),
    #[error(transparent)]
    Run(#[from] RunError),
    #[error("the sidecar has not confirmed the release; see its log, or recreate the pod")]
    ReleaseTimeout,
}

impl PodError {
    fn with_path(path: &Path, cause: impl ToString) -> Self {
        Self::File { path: path.to_owned(), cause: cause.to_string() }
    }
}

impl PodEnvironment {
    pub fn from_environment() -> Result<Self, PodError> {
        Self::new(|name| std::env::var(name).ok())
    }

    /// Reads the settings through `environment`, which looks up a variable by name.
    fn new(environment: impl Fn(&'static str) -> Option<String>) -> Result<Self, PodError> {
        let optional = |name| environment(name).filter(|value| !value.is_empty());
        let required = |name| {
            optional(name).ok_or_else(|| PodError::Environment(name, "is not set".to_owned()))
        };
        let interfaces: Vec<String> =
            required(pod_layout::INTERFACES)?.split(',').map(str::to_owned).collect();
        // Validate the interface names, because they are interpolated into nftables rules.
        if let Some(name) = interfaces.iter().find(|it| check_interface("", it).is_err()) {
            let problem = format!("`{name}` is not a valid interface name");
            return Err(PodError::Environment(pod_layout::INTERFACES, problem));
        }
        let failure_mode = match required(pod_layout::FAILURE_MODE)?.as_str() {
            "FailClosed" => FailureMode::FailClosed,
            "FailOpen" => FailureMode::FailOpen,
            other => {
                let problem = format!("must be 'FailClosed' or 'FailOpen', not '{other}'");
                return Err(PodError::Environment(pod_layout::FAILURE_MODE, problem));
            }
        };
        let name = required(pod_layout::POD_NAME)?;
        let namespace = required(pod_layout::POD_NAMESPACE)?;
        let on_node = optional(pod_layout::POD_UID).map(|uid| NodeModePod {
            pod: PodName { namespace: namespace.clone(), name: name.clone(), uid },
            addresses: optional(pod_layout::POD_ADDRESSES)
                .unwrap_or_default()
                .split(',')
                .filter_map(|address| address.parse().ok())
                .collect(),
            limitations: optional(NODE_LIMITATIONS_ENV_VAR)
                .and_then(|json| serde_json::from_str(&json).ok())
                .unwrap_or_default(),
            has_redirect_features: optional(NODE_HAS_REDIRECT_ENV_VAR).is_some(),
        });
        Ok(Self {
            name,
            namespace,
            interfaces,
            failure_mode,
            operator_trust: OperatorTrust::new(
                optional(pod_layout::OPERATOR_NAME),
                optional(pod_layout::OPERATOR_CA_FINGERPRINTS).as_deref(),
            )?,
            enrolment_dir: PathBuf::from(pod_layout::ENROLMENT_DIRECTORY),
            state_dir: optional(pod_layout::STATE)
                .map_or_else(|| PathBuf::from(pod_layout::STATE_DIRECTORY), PathBuf::from),
            was_running: on_node.is_some() && optional(POD_WAS_RUNNING_ENV_VAR).is_some(),
            joins_inbound_only: on_node.is_some()
                && optional(POD_JOINS_INBOUND_ONLY_ENV_VAR).is_some(),
            is_resuming: false,
            is_host: false,
            on_node,
        })
    }

    pub fn control_socket_path(&self) -> PathBuf {
        self.state_dir.join(pod_layout::CONTROL_SOCKET_FILE)
    }

    fn build_operator_client(&self, mark: u32) -> OperatorClient {
        let mut trust = self.operator_trust.clone();
        trust.update_pins(&trust::load_saved_pins(&self.state_dir));
        OperatorClient::new(&self.enrolment_dir, mark, trust)
    }

    /// Returns whether this pod still has a member process that the previous node agent started.
    fn has_predecessor(&self) -> bool {
        let has_listener = || client::describe_listener(&self.control_socket_path()).is_some();
        self.is_resuming || (self.on_node.is_some() && has_listener())
    }
}

/// Installs the pod's initial firewall rules, which apply until the member receives a policy.
/// Requires a tokio runtime.
///
/// # Errors
///
/// Returns a [`PodError`]. Even then, a fail-close pod's traffic stays blocked.
pub async fn install_initial_firewall(pod_env: &PodEnvironment) -> Result<Rules, PodError> {
    // A member on a node reaches the operator through its agent.
    let endpoint =
        pod_env.on_node.is_none().then(|| read_endpoint(&pod_env.enrolment_dir)).transpose();
    let firewall = Firewall {
        operator: endpoint.as_ref().ok().copied().flatten(),
        is_pod: true,
        restrict_mark_to_ports: pod_env
            .on_node
            .as_ref()
            .map(|_| [pod_layout::STANDARD_IKE_PORT].into()),
        ..Firewall::new(
            pod_layout::MEMBER_NAME,
            &pod_env.interfaces,
            &default_tun_device(),
            Mark::own(None),
            pod_layout::IKE_PORT,
        )
    };
    // A running pod that joins a group may use plaintext while it waits for keys. If firewall rules
    // already exist, its member is just restarting, and they show whether the pod has encrypted.
    let is_restart = SavedEnrolment::load(&pod_env.state_dir).is_some();
    let found =
        (is_restart || pod_env.was_running).then(|| read_firewall_state(&firewall).ok()).flatten();
    let is_joining = pod_env.was_running && found == Some(FirewallState::Inactive);
    let is_inbound_only = found == Some(FirewallState::InboundOnly)
        || (is_joining && pod_env.joins_inbound_only && !is_restart);
    let closed = pod_env.failure_mode == FailureMode::FailClosed && !is_joining && !is_inbound_only;
    let plan = TrafficPlan::for_unregistered_member(closed, Vec::new());
    let mut rules = Rules::new(firewall, plan);
    if is_inbound_only {
        rules.pod.step = MigrationStep::InboundOnly;
    }
    // Leave the firewall unchanged during a handover, because the previous member process is still
    // handling packets.
    if !pod_env.has_predecessor() {
        // The previous process's rules have the presets, which let the kubelet's probes pass.
        if !(is_restart && found == Some(FirewallState::Active)) {
            runner::check_interfaces_and_install_firewall(&mut rules).await?;
        } else if rules.has(TableId::InterfaceFrames) {
            // The reconciler reports a kernel that cannot filter packet sockets.
            let _ = install_table(&rules, TableId::InterfaceFrames);
        }
        if is_inbound_only && pod_env.on_node.is_some() {
            // The node has current endpoints, even if this process never gets any.
            remove_table(&TableId::Services.name(pod_layout::MEMBER_NAME))?;
        }
        // Remove routes left by a previous process. With those routes, reverse-path filtering would
        // drop the operator's responses.
        let removed = remove_stale_routing(&NetworkConfig::default()).await;
        removed.map_err(RunError::from)?;
    }
    endpoint?;
    Ok(rules)
}

/// Enrols with the operator, then runs the member until shutdown. The initial firewall rules must
/// already be installed. Returns a `Handover` if a replacement process is waiting to take over.
///
/// # Errors
///
/// On a [`PodError`], the firewall rules stay active.
pub async fn run(
    pod_env: PodEnvironment,
    mut rules: Rules,
    own_data_path: Option<UnixStream>,
    trigger: ShutdownTrigger,
    mut shutdown: Shutdown,
) -> Result<Option<Handover>, PodError> {
    let operator = pod_env.build_operator_client(rules.firewall.mark.value);
    let mut operator_address = operator.watch_operator_address();
    let latest = LatestReport::default();
    let is_inbound_only = rules.encrypts_nothing();
    let has_grace_period =
        pod_env.failure_mode == FailureMode::FailClosed && !rules.plan.closed && !is_inbound_only;
    let saved = SavedEnrolment::load(&pod_env.state_dir);
    let is_new_pod = rules.plan.closed
        && saved.is_none()
        && !(pod_env.is_host || pod_env.was_running || pod_env.has_predecessor());
    let feed = Feed::new(
        PodInfo {
            has_started: saved.is_some(),
            name: format!("{}/{}", pod_env.namespace, pod_env.name),
            is_joining: is_inbound_only || has_grace_period,
        },
        pod_env.on_node.as_ref().map(|it| it.pod.uid.clone()),
    );
    feed.set_private_key(state::load_or_generate_pair_key(&pod_env.state_dir)?);
    let mut enrolment = Enrolment::new(pod_env.clone(), operator, feed.clone(), latest.clone())?;
    let mut open_until = has_grace_period.then(|| runtime::clock::now() + PLAINTEXT_GRACE_PERIOD);
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(mark_started_when_ready(pod_env.state_dir.clone(), latest.clone()));
    match pod_env.on_node {
        Some(_) => tasks.spawn(heartbeat::send_while_running(latest.clone())),
        None if pod_env.is_host => {
            tasks.spawn(host_mode::finish_joining(pod_env.clone(), feed.clone()))
        }
        None => {
            tasks.spawn(release::stop_when_requested(pod_env.state_dir.clone(), trigger.clone()))
        }
    };
    let first = {
        let mut first = std::pin::pin!(enrolment.fetch_initial_config(saved));
        loop {
            tokio::select! {
                first = &mut first => break first,
                Ok(()) = operator_address.changed() => {
                    let operator = *operator_address.borrow_and_update();
                    if rules.firewall.operator != operator {
                        rules.firewall.operator = operator;
                        if !pod_env.has_predecessor() {
                            install_table(&rules, TableId::Firewall)?;
                        }
                    }
                }
                () = await_or_pending(open_until.map(|at| tokio::time::sleep_until(at.into()))) => {
                    (open_until, rules.plan) = (None, TrafficPlan::for_unregistered_member(true, Vec::new()));
                    install_table(&rules, TableId::Firewall)?;
                }
                () = shutdown.wait() => return Ok(None),
            }
        }
    };
    let mut options = match pod_env.on_node {
        Some(_) => RunOptions {
            extra_routes: diagnostics::router(latest.clone(), pod_env.state_dir.clone()),
            ..handover::set_up_handover(&pod_env, &first.config, trigger.clone(), own_data_path)?
        },
        None => RunOptions::default(),
    };
    options.is_new_pod = is_new_pod;
    options.has_redirect_features =
        pod_env.on_node.as_ref().is_some_and(|pod| pod.has_redirect_features);
    options.open_until = open_until.or_else(|| is_inbound_only.then(runtime::clock::now));
    let (sender, updates) = tokio::sync::mpsc::channel(1);
    let stop = trigger.clone();
    let host_config = pod_env.is_host.then(|| first.config.clone());
    tasks.spawn(async move {
        enrolment.watch_config(host_config, sender).await;
        stop.request_shutdown();
    });
    tasks.spawn(feed.clone().run_timers());
    tasks.spawn(feed.clone().run_flow_monitor());
    tasks.spawn(feed.clone().watch_connection_attempts());
    if pod_env.on_node.is_none() {
        tasks.spawn(feed.clone().skip_silent_endpoints());
    }
    let inputs = RunnerInputs { updates, latest, operator: Some(operator_address), feed };
    let result = runner::run(first.config, rules, options, inputs, trigger, shutdown).await;
    tasks.shutdown().await;
    Ok(result?)
}

async fn mark_started_when_ready(state_dir: PathBuf, latest: LatestReport) {
    latest.wait_until_ready().await;
    if let Err(error) = state::mark_started(&state_dir) {
        tracing::warn!(%error, "the next restart will need the operator");
    }
}

/// Reads the first address of the enrolment endpoint from `directory`.
pub(crate) fn read_endpoint(directory: &Path) -> Result<SocketAddr, PodError> {
    let path = directory.join(pod_layout::ENDPOINT_FILE);
    let text = std::fs::read_to_string(&path).map_err(|error| PodError::with_path(&path, error))?;
    let text = text.trim().lines().next().unwrap_or_default();
    let unusable =
        |_| PodError::with_path(&path, format!("`{text}` is not a valid IP address and port"));
    text.parse().map_err(unusable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_interface_names() {
        let parse = |interfaces: &str| {
            PodEnvironment::new(|name| {
                Some(match name {
                    pod_layout::INTERFACES => interfaces.to_owned(),
                    pod_layout::FAILURE_MODE => "FailClosed".to_owned(),
                    pod_layout::OPERATOR_CA_FINGERPRINTS => String::new(),
                    _ => "web-0".to_owned(),
                })
            })
        };
        let found = parse("eth0,net1.100").expect("names");
        assert_eq!(found.interfaces, ["eth0", "net1.100"]);
        for name in ["x\" } accept #", "eth0,", "lo", "an-interface-too-long"] {
            let error = parse(name).expect_err("no name").to_string();
            assert!(error.contains(pod_layout::INTERFACES), "{error}");
        }
    }
}
