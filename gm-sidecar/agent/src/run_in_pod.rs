//! Implements the `inside` subcommand, which runs this binary in a pod's network namespace.
//! `kubectl getvpn` uses it to query a node-mode member as if it were a sidecar.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crds::pod::{CONTROL_SOCKET_FILE, STATE_DIRECTORY};
use gm_sidecar_member::agent_api::Sandbox;

use crate::error::NodeError;
use crate::{netns, state};

/// Re-executes this binary in the network namespace of the given pod. Returns only on failure.
///
/// Rewrites the control socket path in `arguments` from its sidecar location to its node-mode
/// location.
pub fn run(uid: &str, arguments: &[String]) -> Result<(), NodeError> {
    let sandbox =
        newest_sandbox(uid).ok_or_else(|| NodeError::MemberNotFound { uid: uid.to_owned() })?;
    netns::enter(&sandbox.netns)?;
    let sidecar_socket = format!("{STATE_DIRECTORY}/{CONTROL_SOCKET_FILE}");
    let member_socket = state::control_socket(&sandbox.id).display().to_string();
    let arguments = arguments
        .iter()
        .map(|argument| if *argument == sidecar_socket { &member_socket } else { argument });
    let error = Command::new("/proc/self/exe").args(arguments).exec();
    Err(NodeError::with_operation("run gm-sidecar in the pod")(error))
}

/// Returns the pod's newest sandbox. A pod can have several sandboxes if the container runtime
/// recreated one.
fn newest_sandbox(uid: &str) -> Option<Sandbox> {
    state::sandboxes()
        .filter(|sandbox| sandbox.pod.uid == uid)
        .max_by_key(|sandbox| sandbox.netns.metadata().and_then(|file| file.modified()).ok())
}
