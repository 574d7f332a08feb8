//! The Unix socket over which a pod's old member process hands over to the new one when the node
//! agent is replaced.

use runtime::shutdown::Trigger;
use tokio::net::UnixListener;
use tokio::sync::oneshot;

use super::{PodEnvironment, PodError};
use crate::config::Config;
use crate::runner::{HandoverState, RunOptions};

/// Name of the handover socket in the state directory, which only its owner can access.
const SOCKET_FILE: &str = "successor.sock";

/// Sets up handover between member processes. Requires a tokio runtime.
///
/// If a previous process is running, requests its state. Then listens for the next process, and
/// triggers `shutdown` when one connects.
pub(super) fn set_up_handover(
    pod_env: &PodEnvironment,
    config: &Config,
    shutdown: Trigger,
) -> Result<RunOptions, PodError> {
    let path = pod_env.state_dir.join(SOCKET_FILE);
    let failed = |error: std::io::Error| PodError::file(&path, error);
    let inherited = if pod_env.has_predecessor() {
        let (mark, queues) = (config.network.mark, config.queues().count());
        HandoverState::request(&path, mark, queues.into()).map_err(failed)?
    } else {
        None
    };
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).map_err(failed)?;
    let (sender, successor) = oneshot::channel();
    tokio::spawn(async move {
        match listener.accept().await.and_then(|(it, _)| it.into_std()) {
            Ok(stream) => {
                let _ = sender.send(stream);
                shutdown.request_shutdown();
            }
            Err(error) => tracing::warn!(%error, "cannot hand over to the next process"),
        }
    });
    Ok(RunOptions {
        inherited,
        successor: Some(successor),
        ..RunOptions::default()
    })
}
