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
use std::time::Duration;

use runtime::lock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::AsyncReadExt;

use crate::agent_api::{RequestError, Response, read_message, write_message};
use crate::descriptors::receive_fd;

const TIMEOUT: Duration = Duration::from_secs(5);

static CHANNEL: OnceLock<Mutex<UnixStream>> = OnceLock::new();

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
    let channel = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    CHANNEL.get_or_init(|| Mutex::new(channel));
    Ok(())
}

/// Returns whether this process is a member that a node agent has started.
pub(crate) fn is_attached() -> bool {
    CHANNEL.get().is_some()
}

fn send(call: &Call) -> io::Result<UnixStream> {
    let mut channel = lock(CHANNEL.get().ok_or(io::ErrorKind::NotConnected)?);
    channel.write_all(&[0])?;
    let (_, socket) = receive_fd(&channel)?;
    drop(channel);
    let stream = UnixStream::from(socket.ok_or(io::ErrorKind::InvalidData)?);
    stream.set_read_timeout(Some(TIMEOUT))?;
    write_message(&stream, call)?;
    Ok(stream)
}

/// Blocks until the agent responds.
pub(crate) fn call<T: DeserializeOwned>(call: &Call) -> Result<T, RequestError> {
    read_message::<Response<T>>(send(call)?)?.into_result()
}

/// Like [`call`], without a timeout. Dropping the future cancels the call.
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
