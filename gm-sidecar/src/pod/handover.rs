//! Handover socket between the members that an old and a new node agent run for the same pod.

use runtime::shutdown::Trigger;
use tokio::net::UnixListener;
use tokio::sync::oneshot;

use super::{PodEnvironment, PodError};
use crate::config::Config;
use crate::runner::{HandoverState, RunOptions};

/// Name of the handover socket in the state directory, which only its owner can access.
const SOCKET_FILE: &str = "successor.sock";

/// Requests the previous process's state, if that process is running, and listens for a successor.
/// A successor's connection fires `shutdown`. Requires a tokio runtime.
pub(super) fn prepare(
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
                shutdown.fire();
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
