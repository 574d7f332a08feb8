//! Runs the program as the sidecar of a pod would, in the pod's network: what `kubectl getvpn` asks a sidecar, it asks so.

use std::os::unix::process::CommandExt;
use std::process::Command;

use crds::pod as place;

use super::members::Members;
use super::netns::enter;
use super::{Sandbox, control_socket};

/// Becomes the program with these arguments, for the pod with this `metadata.uid`. Where a sidecar's control socket is named, that of
/// its member is meant.
/// Errors: What keeps it from that, in one line.
pub fn run(uid: &str, arguments: &[String]) -> Result<(), String> {
    let sandbox = find(uid).ok_or_else(|| {
        format!("no pod with the UID {uid} has a member on this node, or it is only being created")
    })?;
    enter(&sandbox.network)?;
    let usual = format!("{}/{}", place::STATE_DIRECTORY, place::CONTROL_SOCKET_FILE);
    let own = control_socket(&sandbox.id).display().to_string();
    let arguments = arguments
        .iter()
        .map(|it| if *it == usual { &own } else { it });
    let error = Command::new("/proc/self/exe").args(arguments).exec();
    Err(format!("cannot start: {error}"))
}

/// The pod's network; the newest, if its node made another one.
fn find(uid: &str) -> Option<Sandbox> {
    let found = Members::recorded().filter(|it| it.pod.uid == uid);
    found.max_by_key(|it| it.network.metadata().and_then(|it| it.modified()).ok())
}
