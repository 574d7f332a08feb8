//! Reports readiness and status to systemd (`sd_notify`(3)). Does nothing if `NOTIFY_SOCKET` is
//! unset.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram as StdUnixDatagram};

use tokio::net::UnixDatagram;

use crate::health::Health;

/// Sends `READY=1` to systemd, then a `STATUS=` update on every readiness change. Must be called
/// inside a tokio runtime.
pub fn notify_ready(health: &Health) {
    let Some(socket_path) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    match connect_notify_socket(&socket_path).and_then(UnixDatagram::from_std) {
        Ok(socket) => drop(tokio::spawn(send_status_updates(socket, health.clone()))),
        Err(error) => {
            tracing::warn!(%error, place = ?socket_path, "cannot notify the service manager: NOTIFY_SOCKET is invalid");
        }
    }
}

/// Sends `READY=1` before there is a status to report. [`notify_ready`] logs an invalid socket.
pub fn notify_started() {
    if let Some(path) = std::env::var_os("NOTIFY_SOCKET") {
        let _ = connect_notify_socket(&path).and_then(|it| it.send(b"READY=1"));
    }
}

/// Connects to the notification socket. A leading `@` denotes an abstract socket name.
fn connect_notify_socket(socket_path: &OsStr) -> io::Result<StdUnixDatagram> {
    let address = match socket_path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket_path)?,
    };
    let socket = StdUnixDatagram::unbound()?;
    socket.connect_addr(&address)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

async fn send_status_updates(socket: UnixDatagram, health: Health) {
    let mut changes = health.subscribe();
    let mut ready_prefix = "READY=1\n";
    loop {
        changes.mark_unchanged();
        let status = match health.check_readiness() {
            Ok(()) => "ready".to_owned(),
            Err(blockers) => format!("not ready: {}", blockers.replace('\n', "; ")),
        };
        let message = format!("{ready_prefix}STATUS={status}");
        if let Err(error) = socket.send(message.as_bytes()).await {
            tracing::warn!(%error, "cannot notify the service manager; stopping status updates");
            return;
        }
        ready_prefix = "";
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn receive(manager: &UnixDatagram) -> String {
        let mut message = [0; 256];
        let length = manager.recv(&mut message).await.expect("a message");
        String::from_utf8_lossy(&message[..length]).into_owned()
    }

    #[tokio::test]
    async fn sends_ready_once_then_status_on_each_change() {
        let directory = tempfile::tempdir().expect("a directory");
        let socket_path = directory.path().join("notify");
        let manager = UnixDatagram::bind(&socket_path).expect("a socket");
        let health = Health::new();
        health.block_readiness("keys", "not registered yet");
        health.block_readiness("routes", "refused");
        tokio::spawn(send_status_updates(
            connect_notify_socket(socket_path.as_os_str())
                .and_then(UnixDatagram::from_std)
                .expect("connected"),
            health.clone(),
        ));
        assert_eq!(
            receive(&manager).await,
            "READY=1\nSTATUS=not ready: keys: not registered yet; routes: refused"
        );
        health.unblock_readiness("routes");
        assert_eq!(receive(&manager).await, "STATUS=not ready: keys: not registered yet");
        // An unchanged blocker must not trigger a notification.
        health.block_readiness("keys", "not registered yet");
        health.unblock_readiness("keys");
        assert_eq!(receive(&manager).await, "STATUS=ready");
    }

    #[tokio::test]
    async fn supports_abstract_socket_names() {
        let name = format!("getvpn-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("an address");
        let manager = StdUnixDatagram::bind_addr(&address).expect("a socket");
        let socket = connect_notify_socket(OsStr::new(&format!("@{name}")))
            .and_then(UnixDatagram::from_std)
            .expect("connected");
        socket.send(b"READY=1").await.expect("sent");
        let mut message = [0; 16];
        assert_eq!(manager.recv(&mut message).expect("a message"), 7);
    }
}
