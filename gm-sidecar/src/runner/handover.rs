//! From one process of a member to the next without losing a packet.
//!
//! ```text
//!  successor                                   predecessor
//!  enrols, connects ─────────────────────────▶ closes its IKE, control and metrics sockets; packets go on
//!                   ◀───────────────────────── device, ESP sockets, position of its routes
//!  registers, reads packets, closes its end ─▶ stops reading packets, exits
//!  replaces firewall rules and routes
//! ```
//!
//! No key travels: the successor registers, and so has a Sender-ID of its own.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use runtime::clock;
use runtime::entropy;

use super::{Runner, sleep_until};
use crate::datapath::{Files, Handle};
use crate::network::Position;

/// How long a successor tries to register while its predecessor carries the packets. After that it takes over without keys: a
/// process that hears of no rekey and no eviction must not go on.
const REGISTRATION: Duration = Duration::from_secs(30);
/// How long one end waits for the other.
const PATIENCE: Duration = Duration::from_secs(40);

/// The process before this one, which carries packets until it is dismissed or dropped.
pub(super) struct Predecessor(UnixStream);

/// What a predecessor shares.
pub struct Inheritance {
    pub(super) predecessor: Predecessor,
    pub(super) files: Files,
    pub(super) routes: Position,
}

impl Inheritance {
    /// Asks the member that waits for a successor at `socket`; its sockets have `mark`. Nothing when its device has another number
    /// of `queues`: it has exited then.
    pub fn ask(socket: &Path, mark: u32, queues: usize) -> io::Result<Option<Self>> {
        let mut stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let files = Files::receive(&stream, mark)?;
        let mut line = String::new();
        BufReader::new(&stream).read_line(&mut line)?;
        if files.queues() != queues {
            drop(files);
            stream.shutdown(Shutdown::Write)?;
            return stream.read_to_end(&mut Vec::new()).map(|_| None);
        }
        Ok(Some(Self {
            routes: serde_json::from_str(&line)?,
            predecessor: Predecessor(stream),
            files,
        }))
    }
}

/// What is left of a member whose successor has come: a packet path that still runs.
#[must_use]
pub struct Handover {
    pub(super) successor: UnixStream,
    pub(super) data_path: Handle,
    pub(super) routes: Position,
}

impl Handover {
    /// Shares device and sockets, and carries packets until the successor does. Every other socket of the member must be closed:
    /// the successor binds them.
    pub fn finish(self) -> io::Result<()> {
        let mut successor = self.successor;
        successor.set_nonblocking(false)?;
        successor.set_read_timeout(Some(PATIENCE))?;
        self.data_path.files().send(&successor)?;
        writeln!(successor, "{}", serde_json::to_string(&self.routes)?)?;
        let dismissed = successor.read_to_end(&mut Vec::new());
        // Before the stream closes: that says that the device is free.
        self.data_path.shutdown();
        dismissed.map(drop)
    }
}

impl Runner {
    /// Registers while the predecessor carries the packets, then takes its place.
    pub(super) async fn succeed(&mut self, predecessor: Predecessor) {
        let deadline = clock::now() + REGISTRATION;
        let has_keys = loop {
            self.move_messages().await;
            let has_keys = self.member.memberships().iter().all(|it| it.has_keys());
            if has_keys || clock::now() >= deadline {
                break has_keys;
            }
            let due = self.member.poll_timeout();
            let due = due.map_or(deadline, |(at, _)| at.min(deadline));
            tokio::select! {
                arrival = self.ike.receive() => self.handle_arrival(&arrival),
                () = sleep_until(Some(due)) => {
                    self.member.handle_timeout(clock::now(), &mut entropy::fill);
                }
            }
        };
        self.install_data_plane();
        self.data_path.begin();
        let _ = predecessor.0.shutdown(Shutdown::Write);
        self.enforce().await;
        tracing::info!(has_keys, "took over from the previous process");
    }

    /// Carries out what the state machine wants of the network, and leaves the kernel's rules alone.
    async fn move_messages(&mut self) {
        loop {
            self.move_events().await;
            if !self.move_datagrams().await {
                return;
            }
        }
    }
}
