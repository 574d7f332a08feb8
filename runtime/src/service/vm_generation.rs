//! Detects that this virtual machine was cloned or restored from a memory snapshot.
//!
//! Linux 6.8 and later send a uevent when the hypervisor changes the machine's generation ID.

use std::io;

use netlink_sys::protocols::NETLINK_KOBJECT_UEVENT;
use netlink_sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use nix::errno::Errno;

/// The netlink group to which the kernel sends uevents.
const KERNEL_UEVENT_GROUP: u32 = 1;

/// The uevent variable that signals a new VM generation ID.
const NEW_VMGENID_UEVENT_VARIABLE: &[u8] = b"NEW_VMGENID=1";

/// A subscription to the kernel uevents that signal a new VM generation ID.
pub struct VmGenerationWatcher(Option<TokioSocket>);

impl VmGenerationWatcher {
    /// Subscribes to kernel uevents, or logs a warning if that fails. Must be called inside a tokio
    /// runtime.
    pub fn watch() -> Self {
        Self(open_uevent_socket().inspect_err(warn_uevents_unavailable).ok())
    }

    /// Waits until the VM generation ID changes, which happens when the VM is cloned or restored.
    /// Cancel-safe.
    pub async fn changed(&mut self) {
        while let Some(socket) = &self.0 {
            let mut event = Vec::with_capacity(4096);
            match socket.recv(&mut event).await {
                // Look for `NEW_VMGENID=1` among the uevent's NUL-terminated fields.
                Ok(()) => {
                    let mut variables = event.split(|byte| *byte == 0);
                    if variables.any(|variable| variable == NEW_VMGENID_UEVENT_VARIABLE) {
                        return;
                    }
                }
                // Keep listening after a receive buffer overflow, although some uevents were lost.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {}
                Err(error) => {
                    warn_uevents_unavailable(&error);
                    self.0 = None;
                }
            }
        }
        std::future::pending().await
    }
}

fn open_uevent_socket() -> io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(NETLINK_KOBJECT_UEVENT)?;
    let events = SocketAddr::new(0, KERNEL_UEVENT_GROUP);
    socket.socket_mut().bind(&events)?;
    Ok(socket)
}

fn warn_uevents_unavailable(error: &io::Error) {
    tracing::warn!(%error, "cannot receive kernel uevents; snapshots and clones of this machine are detected late");
}
