//! Tracks the node agent's readiness. The agent is ready if getvpn's CNI plugin is installed and
//! will run for new pods.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io};

use gm_sidecar_member::agent_api::{Response, read_message};
use gm_sidecar_member::messages;
use runtime::log_event;

use crate::error::NodeError;

const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time window for detecting that another program keeps deleting getvpn's CNI configuration file.
/// Two deletions within the window make the agent unready.
const CONFIG_REMOVAL_WINDOW: Duration = Duration::from_secs(60);

/// Returns the abstract socket address for the readiness probe. The name includes the PID
/// namespace, because two agents share the node's network namespace during an upgrade.
pub(crate) fn probe_address() -> io::Result<SocketAddr> {
    let namespace = fs::read_link("/proc/self/ns/pid")?;
    SocketAddr::from_abstract_name(format!("getvpn-node-agent-{}", namespace.display()))
}

/// Runs the readiness probe against the agent in this pod.
pub fn probe_agent() -> Result<(), NodeError> {
    let query = || -> io::Result<Response<()>> {
        let stream = UnixStream::connect_addr(&probe_address()?)?;
        stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
        read_message(stream)
    };
    Ok(query().map_err(NodeError::with_operation("reach the node agent"))?.into_result()?)
}

/// The node agent's readiness, which depends on the CNI plugin being installed.
pub(crate) struct Readiness {
    /// Result of the latest attempt to install the CNI plugin. Before the first attempt, it is
    /// the state of the takeover.
    installed: Result<(), Arc<NodeError>>,
    /// The last two times that another program removed the CNI configuration, latest first.
    removals: [Option<Instant>; 2],
}

impl Readiness {
    pub(crate) fn new() -> Self {
        Self { installed: Err(Arc::new(NodeError::TakingOver)), removals: [None; 2] }
    }

    /// Returns an error unless the node agent is ready. `is_configured` is true if getvpn's CNI
    /// configuration file exists.
    pub(crate) fn check_ready(&self, is_configured: bool, now: Instant) -> Result<(), NodeError> {
        self.installed.clone()?;
        if self.was_config_removed_repeatedly(now) || !is_configured {
            return Err(NodeError::CniConfigRemoved);
        }
        Ok(())
    }

    /// Records why the takeover from the previous agent cannot continue. Logs only a new reason.
    pub(crate) fn record_blocked_takeover(&mut self, error: NodeError) {
        if !matches!(&self.installed, Err(it) if it.to_string() == error.to_string()) {
            log_event!(&messages::NODE_TAKEOVER_BLOCKED, %error);
        }
        self.installed = Err(Arc::new(error));
    }

    /// Records the result of installing the CNI plugin. Logs only when the result changes.
    pub(crate) fn record_install(&mut self, result: Result<(), NodeError>) {
        match (&self.installed, &result) {
            (Ok(()), Ok(())) => {}
            (Err(_), Ok(())) => tracing::info!("installed the CNI plugin"),
            (Err(previous), Err(error)) if previous.to_string() == error.to_string() => {}
            (_, Err(error)) => log_event!(&messages::NODE_PLUGIN_INSTALL_FAILED, fault = %error),
        }
        self.installed = result.map_err(Arc::new);
    }

    /// Records that another program removed getvpn's CNI configuration. Does nothing unless the
    /// last installation succeeded.
    pub(crate) fn record_missing_config(&mut self, now: Instant) {
        if self.installed.is_err() {
            return;
        }
        let was_logged = self.was_config_removed_repeatedly(now);
        self.removals = [Some(now), self.removals[0]];
        if !was_logged && self.was_config_removed_repeatedly(now) {
            log_event!(&messages::NODE_PLUGIN_INSTALL_FAILED, fault = %NodeError::CniConfigRemoved);
        }
    }

    fn was_config_removed_repeatedly(&self, now: Instant) -> bool {
        self.removals[1].is_some_and(|at| now.duration_since(at) < CONFIG_REMOVAL_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_agent_is_ready_once_installed_unless_its_configuration_keeps_disappearing() {
        let mut readiness = Readiness::new();
        let now = Instant::now();
        readiness.check_ready(true, now).expect_err("taking over");
        readiness.record_missing_config(now);
        readiness.record_install(Ok(()));
        readiness.check_ready(false, now).expect_err("missing");
        readiness.record_missing_config(now);
        readiness.check_ready(true, now).expect("removed only once");
        readiness.record_missing_config(now);
        readiness.check_ready(true, now).expect_err("removed twice");
        readiness.check_ready(true, now + CONFIG_REMOVAL_WINDOW).expect("recovered");
    }
}
