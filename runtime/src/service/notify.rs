//! Reports readiness and status to systemd (`sd_notify`(3)). Does nothing if `NOTIFY_SOCKET` is
//! unset.

use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram as Blocking};

use tokio::net::UnixDatagram;

use crate::health::Health;

/// Sends `READY=1` to the service manager, followed by a status update whenever the readiness
/// blockers change. Must be called inside a tokio runtime.
pub fn serving(health: &Health) {
    let Some(place) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    match connect(&place) {
        Ok(socket) => drop(tokio::spawn(tell(socket, health.clone()))),
        Err(error) => {
            tracing::warn!(%error, ?place, "cannot notify the service manager: NOTIFY_SOCKET is invalid");
        }
    }
}

/// Connects to the notification socket. A leading `@` denotes an abstract socket name.
fn connect(place: &OsStr) -> io::Result<UnixDatagram> {
    let address = match place.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(place)?,
    };
    let socket = Blocking::unbound()?;
    socket.connect_addr(&address)?;
    socket.set_nonblocking(true)?;
    UnixDatagram::from_std(socket)
}

async fn tell(socket: UnixDatagram, health: Health) {
    let mut changes = health.changes();
    let mut first = "READY=1\n";
    loop {
        changes.mark_unchanged();
        let status = match health.ready() {
            Ok(()) => "ready".to_owned(),
            Err(why) => format!("not ready: {}", why.replace('\n', "; ")),
        };
        let message = format!("{first}STATUS={status}");
        if let Err(error) = socket.send(message.as_bytes()).await {
            tracing::warn!(%error, "cannot notify the service manager; stopping status updates");
            return;
        }
        first = "";
        if changes.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn hear(manager: &UnixDatagram) -> String {
        let mut message = [0; 256];
        let length = manager.recv(&mut message).await.expect("a message");
        String::from_utf8_lossy(&message[..length]).into_owned()
    }

    #[tokio::test]
    async fn the_manager_hears_once_that_a_process_serves_and_then_every_change_of_its_readiness() {
        let directory = tempfile::tempdir().expect("a directory");
        let place = directory.path().join("notify");
        let manager = UnixDatagram::bind(&place).expect("a socket");
        let health = Health::new();
        health.block("keys", "not registered yet");
        health.block("routes", "refused");
        tokio::spawn(tell(
            connect(place.as_os_str()).expect("connected"),
            health.clone(),
        ));
        assert_eq!(
            hear(&manager).await,
            "READY=1\nSTATUS=not ready: keys: not registered yet; routes: refused"
        );
        health.unblock("routes");
        assert_eq!(
            hear(&manager).await,
            "STATUS=not ready: keys: not registered yet"
        );
        // An unchanged blocker must not trigger a notification.
        health.block("keys", "not registered yet");
        health.unblock("keys");
        assert_eq!(hear(&manager).await, "STATUS=ready");
    }

    #[tokio::test]
    async fn a_socket_may_have_a_name_that_is_no_file() {
        let name = format!("getvpn-notify-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).expect("an address");
        let manager = Blocking::bind_addr(&address).expect("a socket");
        let socket = connect(OsStr::new(&format!("@{name}"))).expect("connected");
        socket.send(b"READY=1").await.expect("sent");
        let mut message = [0; 16];
        assert_eq!(manager.recv(&mut message).expect("a message"), 7);
    }
}
