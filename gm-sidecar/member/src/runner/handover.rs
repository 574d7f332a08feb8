//! Hands a member over from one process to the next without packet loss.
//!
//! ```text
//!  new process                                 old process
//!  enrols, connects ─────────────────────────▶ closes IKE, control and metrics sockets; keeps forwarding
//!                   ◀───────────────────────── TUN device, ESP sockets, routing IDs in use
//!  registers, reads packets, closes its end ─▶ stops reading packets, exits
//!  replaces firewall rules and routes
//! ```
//!
//! No keys are transferred. The new process registers and gets its own Sender-ID. If it exits
//! before it reads packets, the old process starts a new member itself, and hands over to that.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use runtime::clock;
use runtime::entropy;
use socket2::{Domain, SockAddr, Socket, Type};

use super::{LINK_REGISTRATION_TIMEOUT, Runner, sleep_until};
use crate::datapath::{DatapathFds, Handle};
use crate::kernel::network::RoutingIdsInUse;

/// Timeout for a new member process to register during a handover. After the timeout, the new
/// process takes over even if it has no keys.
///
/// The old process forwards packets in the meantime. It must not do so indefinitely, because it no
/// longer receives rekeys or evictions.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Read timeout on the handover socket, for both processes.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(40);

/// Sent by a new process when it has the descriptors, and when it reads packets. Older releases
/// neither send nor interpret these bytes.
const STARTING: &[u8] = b"s";
const ACTIVE: &[u8] = b"a";

/// Connects to the previous process from a named socket. That tells it that this release supports
/// the redirect, and an older one does not notice it.
pub(crate) fn connect_to_predecessor(path: &Path) -> io::Result<UnixStream> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The kernel replaces the empty name with a unique one.
    socket.bind(&SockAddr::unix("")?)?;
    socket.connect(&SockAddr::unix(path)?)?;
    Ok(socket.into())
}

pub(super) fn supports_redirect(successor: &UnixStream) -> bool {
    successor.peer_addr().is_ok_and(|address| !address.is_unnamed())
}

/// Connection to the previous member process. Closing it tells that process to stop handling
/// packets.
pub(super) struct Predecessor(UnixStream);

/// File descriptors and routing state received from the previous process.
pub struct HandoverState {
    pub(super) predecessor: Predecessor,
    pub(super) fds: DatapathFds,
    pub(super) routes: RoutingIdsInUse,
}

impl HandoverState {
    /// Requests the TUN device and ESP sockets from the old member process. `mark` is the sockets'
    /// fwmark.
    ///
    /// The TUN device can be reused only if its queue count equals `queues`. Otherwise, this
    /// function waits for the old process to exit and returns `None`.
    pub fn request_from_previous_process(
        mut stream: UnixStream,
        mark: u32,
        queues: usize,
    ) -> io::Result<Option<Self>> {
        stream.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
        let fds = DatapathFds::receive(&stream, mark)?;
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        if fds.queue_count() != queues {
            drop(fds);
            stream.shutdown(Shutdown::Write)?;
            return stream.read_to_end(&mut Vec::new()).map(|_| None);
        }
        stream.write_all(STARTING)?;
        Ok(Some(Self {
            routes: serde_json::from_str(&line)?,
            predecessor: Predecessor(stream),
            fds,
        }))
    }
}

/// A pending handover to a replacement process. The data path keeps running until the handover
/// finishes.
#[must_use]
pub struct Handover {
    pub(super) successor: UnixStream,
    pub(super) data_path: Handle,
    pub(super) routes: RoutingIdsInUse,
}

impl Handover {
    /// Sends the TUN device and the ESP sockets to the new member process. Keeps forwarding packets
    /// until the new process takes over.
    ///
    /// The caller must first close all other sockets, because the new process binds the same
    /// addresses.
    ///
    /// If the new process fails, packets are still forwarded, and the result is a connection for
    /// [`HandoverState::request_from_previous_process`].
    pub fn finish(mut self) -> io::Result<Option<UnixStream>> {
        let successor = &mut self.successor;
        successor.set_nonblocking(false)?;
        successor.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
        self.data_path.fds().send(successor)?;
        writeln!(successor, "{}", serde_json::to_string(&self.routes)?)?;
        let mut received = Vec::new();
        let released = successor.read_to_end(&mut received);
        if released.is_ok() && received == STARTING {
            let (successor, predecessor) = UnixStream::pair()?;
            let again = Self { successor, ..self };
            std::thread::Builder::new().spawn(|| again.finish())?;
            return Ok(Some(predecessor));
        }
        // Stop the data path before closing the stream, because EOF signals that the TUN device is
        // free.
        self.data_path.shutdown();
        released.map(|_| None)
    }
}

impl Runner {
    /// Registers with the key servers, then takes over the data path. The previous member process
    /// forwards packets in the meantime.
    pub(super) async fn take_over(&mut self, predecessor: Predecessor) {
        let deadline = clock::now() + REGISTRATION_TIMEOUT;
        // The key servers of a link may be down for good.
        let link_deadline = clock::now() + LINK_REGISTRATION_TIMEOUT;
        let has_keys = loop {
            self.process_messages().await;
            // After a key reset, only the previous process has the keys that are still in use.
            let waits_for_links = clock::now() < link_deadline;
            let mut groups = self
                .member
                .memberships()
                .iter()
                .filter(|group| waits_for_links || !group.is_link());
            let has_keys = groups.all(|it| it.has_keys() && !it.is_awaiting_key_activation());
            if has_keys || clock::now() >= deadline {
                break has_keys;
            }
            let due = self.member.poll_timeout();
            let limit = if waits_for_links { link_deadline } else { deadline };
            let due = due.map_or(limit, |(at, _)| at.min(limit));
            tokio::select! {
                datagram = self.ike.receive() => self.handle_datagram(&datagram),
                () = sleep_until(Some(due)) => {
                    self.member.handle_timeout(clock::now(), &mut entropy::fill);
                }
            }
        };
        self.install_data_plane();
        self.feed.preload_keys(&self.data_path);
        self.data_path.activate();
        let _ = (&predecessor.0).write_all(ACTIVE);
        let _ = predecessor.0.shutdown(Shutdown::Write);
        tracing::info!(has_keys, "took over from the previous process");
    }

    /// Processes the state machine's events and datagrams without changing firewall rules or
    /// routes.
    async fn process_messages(&mut self) {
        loop {
            self.process_events().await;
            if !self.send_datagrams().await {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn an_older_successor_is_told_from_a_current_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("successor.sock");
        let listener = UnixListener::bind(&path).expect("a socket");
        let _clients = [connect_to_predecessor(&path), UnixStream::connect(&path)];
        let accept = |()| supports_redirect(&listener.accept().expect("a client").0);
        assert_eq!([(); 2].map(accept), [true, false]);
    }
}
