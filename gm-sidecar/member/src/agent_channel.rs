//! The channel from a member on a node to the agent that started it. It is the member's only way
//! to the operator, the feed and the node, and the agent knows which pod it belongs to.
//!
//! The member writes one byte to its standard input, and receives a new socket for one [`Call`].
//! Both ends are the same program, so the encoding may change.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use runtime::lock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncReadExt;

use crate::agent_api::{RequestError, Response, read_message, write_message};
use crate::descriptors::receive_fd;

const TIMEOUT: Duration = Duration::from_secs(5);

static CHANNEL: OnceLock<Mutex<Channel>> = OnceLock::new();

struct Channel {
    stream: UnixStream,
    /// Whether the agent still owes a socket to a call that has timed out. The next call takes it.
    is_requested: bool,
}

impl Channel {
    /// Returns a socket for one call. This must not wait for ever, because a handover waits for
    /// the member's blocking tasks, and the agent that it replaces may hang.
    fn open_socket(&mut self, deadline: Instant) -> io::Result<UnixStream> {
        if !self.is_requested {
            self.stream.write_all(&[0])?;
            self.is_requested = true;
        }
        // A timeout of zero is invalid.
        let timeout = deadline.saturating_duration_since(Instant::now());
        self.stream.set_read_timeout(Some(timeout.max(Duration::from_millis(1))))?;
        let received = receive_fd(&self.stream);
        // With a timeout, a signal ends the wait too.
        if let Err(error) = &received
            && matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted)
        {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the node agent does not respond"));
        }
        self.is_requested = false;
        let (_, socket) = received?;
        Ok(socket.ok_or(io::ErrorKind::InvalidData)?.into())
    }
}

/// A request on behalf of the member's own pod.
#[derive(Debug, Serialize, Deserialize)]
pub enum Call {
    /// Returns a descriptor of `/dev/net/tun`, which only root can open on some nodes.
    OpenTun,
    /// Returns a descriptor that is subscribed to the feed of a group.
    Subscribe { group: String },
    /// Returns the result of [`crate::pod::operator::OperatorClient::post_for_pod`].
    Post(OperatorRequest),
    /// See [`crate::agent_api::Request::AdoptConnections`].
    AdoptConnections { services: BTreeSet<SocketAddr>, hosts: BTreeSet<IpAddr> },
    /// See [`crate::agent_api::Request::AdoptUdpFlows`].
    AdoptUdpFlows { services: BTreeSet<SocketAddr> },
}

/// A request to the operator's enrolment endpoint.
#[derive(Debug, Serialize, Deserialize)]
pub struct OperatorRequest {
    pub path: String,
    pub body: Value,
    /// The duration of a long poll.
    pub wait: Duration,
    pub next_hops: Vec<IpAddr>,
}

/// Takes standard input as the channel.
pub fn attach() -> io::Result<()> {
    let stream = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    CHANNEL.get_or_init(|| Mutex::new(Channel { stream, is_requested: false }));
    Ok(())
}

/// Returns whether this process is a member that a node agent has started.
pub(crate) fn is_attached() -> bool {
    CHANNEL.get().is_some()
}

fn send(call: &Call) -> io::Result<UnixStream> {
    // The wait for the lock counts, so that the timeouts of concurrent calls do not add up.
    let deadline = Instant::now() + TIMEOUT;
    let stream = lock(CHANNEL.get().ok_or(io::ErrorKind::NotConnected)?).open_socket(deadline)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write_message(&stream, call)?;
    Ok(stream)
}

/// Blocks until the agent responds.
pub(crate) fn call<T: DeserializeOwned>(call: &Call) -> Result<T, RequestError> {
    read_message::<Response<T>>(send(call)?)?.into_result()
}

/// Like [`call`], without a timeout for the response. Dropping the future cancels the call.
pub(crate) async fn call_async<T: DeserializeOwned>(call: Call) -> Result<T, RequestError> {
    let stream = crate::run_blocking(move || send(&call)).await?;
    stream.set_nonblocking(true)?;
    let mut response = Vec::new();
    let mut stream = tokio::net::UnixStream::from_std(stream)?;
    stream.read_to_end(&mut response).await?;
    read_message::<Response<T>>(response.as_slice())?.into_result()
}

/// Blocks until the agent sends a descriptor. A refusal is an empty line and then a [`Response`].
pub(crate) fn open(call: &Call) -> io::Result<OwnedFd> {
    let stream = send(call)?;
    if let (_, Some(descriptor)) = receive_fd(&stream)? {
        return Ok(descriptor);
    }
    let refusal = read_message::<Response<()>>(stream)?.into_result().err();
    Err(refusal.map_or(io::ErrorKind::InvalidData.into(), io::Error::other))
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::descriptors::send_fd;

    #[test]
    fn a_hung_agent_blocks_no_call_and_its_late_socket_is_used() {
        let (stream, mut agent) = UnixStream::pair().expect("sockets");
        let mut channel = Channel { stream, is_requested: false };
        for _ in 0..3 {
            let error = channel.open_socket(Instant::now()).expect_err("no response");
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        }
        assert_eq!(agent.read(&mut [0; 8]).expect("requests"), 1);

        let (socket, _peer) = UnixStream::pair().expect("sockets");
        send_fd(&agent, 0, socket.as_fd()).expect("sent");
        channel.open_socket(Instant::now() + TIMEOUT).expect("the late socket");
        channel.open_socket(Instant::now()).expect_err("no response");
        drop(channel);
        assert_eq!(agent.read_to_end(&mut Vec::new()).expect("requests"), 1);
    }
}
