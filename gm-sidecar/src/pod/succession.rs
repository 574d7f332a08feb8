//! Where the members that two agents of a node run for one pod meet.

use runtime::shutdown::Trigger;
use tokio::net::UnixListener;
use tokio::sync::oneshot;

use super::{PodError, Surroundings};
use crate::config::Config;
use crate::runner::{Inheritance, RunOptions};

/// File in the state directory, which is for its owner alone.
const SOCKET_FILE: &str = "successor.sock";

/// Asks the predecessor for what it has, if there is one, and listens for the successor, whose coming fires `end`. Needs a tokio
/// runtime.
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
