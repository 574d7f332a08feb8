//! The node agent's Unix socket protocol. The clients are the CNI plugin and, during an upgrade,
//! the new agent and the members of older releases.
//!
//! A connection carries one request and one response, each a line of JSON.
//!
//! The encoding must stay compatible, because different releases run side by side during an
//! upgrade. Only add optional request fields or new request types. Older agents ignore unknown
//! fields and reject unknown request types.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crds::node_member::{NodeMember, PodName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A pod's network namespace, with the configuration for the pod's member process. The node agent
/// saves this record to disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sandbox {
    /// Name of the pod's network namespace. The name changes when the node reboots.
    pub id: String,
    pub pod: PodName,
    /// Path of the network namespace.
    #[serde(rename = "network")]
    pub netns: PathBuf,
    pub addresses: Vec<IpAddr>,
    pub member: NodeMember,
    /// Whether the pod was already running when it was added to a VPN group.
    #[serde(default)]
    pub was_running: bool,
    /// See [`crds::node_member::JoiningPod::is_inbound_only`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joins_inbound_only: bool,
    /// The groups whose feed the member may read: all that the operator has ever named for the pod.
    /// `None`, which allows any, lasts until this release has enrolled the pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<BTreeSet<String>>,
}

/// A request to the agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Starts a member and responds once it has keys.
    Add(Sandbox),
    /// Checks whether a pod's member process has received its keys. `id` identifies the pod
    /// sandbox.
    Check { id: String },
    /// Stops the member process of a pod sandbox and deletes the stored state.
    Remove { id: String },
    /// Tells the old node agent to stop starting member processes. During an upgrade, the new agent
    /// sends this request and then replaces those processes with its own.
    HandOver,
    /// A replacement will soon send `HandOver`. Older agents reject this request.
    PrepareHandOver,
    /// Keeps a running pod's Service connections open when it joins a group. `pod` is its UID.
    ///
    /// The node cannot apply DNAT to encrypted packets, so the agent moves the conntrack entries
    /// into the pod's network namespace. See [`crate::kernel::open_connections::take_over_node_nat`] for
    /// the response.
    AdoptConnections {
        pod: String,
        services: BTreeSet<SocketAddr>,
        #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
        hosts: BTreeSet<std::net::IpAddr>,
    },
    /// The same for UDP flows. See [`crate::kernel::open_connections::udp_flows::take_over`].
    AdoptUdpFlows { pod: String, services: BTreeSet<SocketAddr> },
}

/// The node agent's response. Errors are plain strings, for compatibility with older clients.
#[derive(Debug, Serialize, Deserialize)]
pub enum Response<T> {
    Ok(T),
    Err(String),
}

impl<T> Response<T> {
    pub fn into_result(self) -> Result<T, RequestError> {
        match self {
            Self::Ok(value) => Ok(value),
            Self::Err(message) => Err(RequestError::Failed(message)),
        }
    }
}

impl<T, E: Display> From<Result<T, E>> for Response<T> {
    fn from(result: Result<T, E>) -> Self {
        result.map_or_else(|error| Self::Err(error.to_string()), Self::Ok)
    }
}

/// The failure of a request to the agent.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(
        "cannot reach the node agent: {0}; check that DaemonSet getvpn-node-agent runs on this node"
    )]
    Unreachable(#[from] io::Error),
    /// The agent responded with this error message.
    #[error("{0}")]
    Failed(String),
}

pub fn socket_path() -> PathBuf {
    Path::new(crate::NODE_DIRECTORY).join("agent.sock")
}

/// Sends a request to the local node agent and waits up to `timeout` for the response.
pub fn call_node_agent<T: DeserializeOwned>(
    request: &Request,
    timeout: Duration,
) -> Result<T, RequestError> {
    let stream = UnixStream::connect(socket_path())?;
    stream.set_read_timeout(Some(timeout))?;
    send_and_receive(stream, request)?.into_result()
}

fn send_and_receive<T: DeserializeOwned>(
    stream: UnixStream,
    request: &Request,
) -> io::Result<Response<T>> {
    write_message(&stream, request)?;
    read_message(stream)
}

/// Writes one line of JSON.
pub fn write_message(mut stream: impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    stream.write_all(&line)
}

/// Reads one line of JSON.
pub fn read_message<T: DeserializeOwned>(stream: impl io::Read) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

#[cfg(test)]
mod tests {
    use test_support::sandboxes::{CURRENT_SANDBOX, RELEASED_SANDBOX};

    use super::*;

    fn round_trip(json: &str) -> String {
        let request: Request = read_message(json.as_bytes()).expect("a request");
        let mut bytes = Vec::new();
        write_message(&mut bytes, &request).expect("written");
        String::from_utf8(bytes).expect("UTF-8")
    }

    #[test]
    fn requests_keep_their_encoding() {
        for json in [
            r#"{"Check":{"id":"cni-1"}}"#,
            r#"{"Remove":{"id":"cni-1"}}"#,
            r#""HandOver""#,
            r#"{"AdoptConnections":{"pod":"7","services":["10.96.0.1:443"]}}"#,
        ] {
            assert_eq!(round_trip(json), format!("{json}\n"));
        }
        let add = |sandbox| format!("{{\"Add\":{sandbox}}}\n");
        assert_eq!(round_trip(&add(RELEASED_SANDBOX)), add(CURRENT_SANDBOX));
    }

    #[test]
    fn responses_of_released_agents_are_decoded() {
        let receive = |json: &str| {
            let (client, mut agent) = UnixStream::pair().expect("sockets");
            writeln!(agent, "{json}").expect("written");
            send_and_receive::<()>(client, &Request::HandOver)?.into_result()
        };
        receive(r#"{"Ok":null}"#).expect("success");
        let failed = receive(r#"{"Err":"no keys"}"#);
        assert!(matches!(failed, Err(RequestError::Failed(message)) if message == "no keys"));
        assert!(matches!(receive(""), Err(RequestError::Unreachable(_))));
    }
}
