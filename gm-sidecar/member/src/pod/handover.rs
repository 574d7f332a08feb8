//! Sets up the Unix socket for handover between a pod's old and new member processes. A handover
//! happens when the node agent is replaced.

use std::os::unix::net::UnixStream;

use runtime::shutdown::ShutdownTrigger;
use tokio::net::UnixListener;
use tokio::sync::oneshot;

use super::{PodEnvironment, PodError};
use crate::config::Config;
use crate::runner::{HandoverState, RunOptions, connect_to_predecessor};

/// File name of the handover socket. It lives in the member's private state directory.
const HANDOVER_SOCKET_FILE: &str = "successor.sock";

/// Sets up the handover of a pod's traffic from an old member process to a new one. Requires a
/// tokio runtime.
///
/// If an older process is running, this function requests its TUN device and sockets. It then
/// listens on the handover socket, so that a newer process can take over later. When that process
/// connects, `shutdown` is triggered.
///
/// After a failed handover, `own_data_path` leads to the data path that this process still runs.
pub(super) fn set_up_handover(
    pod_env: &PodEnvironment,
    config: &Config,
    shutdown: ShutdownTrigger,
    own_data_path: Option<UnixStream>,
) -> Result<RunOptions, PodError> {
    let path = pod_env.state_dir.join(HANDOVER_SOCKET_FILE);
    let failed = |error: std::io::Error| PodError::with_path(&path, error);
    let inherited = if pod_env.has_predecessor() {
        let mark = config.network.mark;
        let queues = config.queue_count().count();
        let stream = own_data_path.map_or_else(|| connect_to_predecessor(&path), Ok);
        stream
            .and_then(|it| HandoverState::request_from_previous_process(it, mark, queues.into()))
            .map_err(failed)?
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
    Ok(RunOptions { inherited, successor: Some(successor), ..RunOptions::default() })
}
