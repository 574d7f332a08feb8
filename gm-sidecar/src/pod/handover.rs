//! Handover socket between the members that an old and a new node agent run for the same pod.

use runtime::shutdown::Trigger;
use tokio::net::UnixListener;
use tokio::sync::oneshot;

use super::{PodError, Surroundings};
use crate::config::Config;
use crate::runner::{Inheritance, RunOptions};

/// Name of the handover socket in the state directory, which only its owner can access.
const SOCKET_FILE: &str = "successor.sock";

/// Requests the previous process's state, if that process is running, and listens for a successor.
/// A successor's connection fires `shutdown`. Requires a tokio runtime.
pub(super) fn arrange(
    surroundings: &Surroundings,
    config: &Config,
    end: Trigger,
) -> Result<RunOptions, PodError> {
    let path = surroundings.state.join(SOCKET_FILE);
    let failed = |error: std::io::Error| PodError::file(&path, error);
    let inheritance = if surroundings.has_predecessor() {
        let (mark, queues) = (config.network.mark, config.queues().count());
        Inheritance::ask(&path, mark, queues.into()).map_err(failed)?
    } else {
        None
    };
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).map_err(failed)?;
    let (arrived, successor) = oneshot::channel();
    tokio::spawn(async move {
        match listener.accept().await.and_then(|(it, _)| it.into_std()) {
            Ok(stream) => {
                let _ = arrived.send(stream);
                end.fire();
            }
            Err(error) => tracing::warn!(%error, "cannot hand over to the next process"),
        }
    });
    Ok(RunOptions {
        inheritance,
        successor: Some(successor),
        ..RunOptions::default()
    })
}
