//! Requests to the agent of a node, from its network plugin, its members and the next agent.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crds::node_member::{NodeMember, PodName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A pod's network, and the member that it is to have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sandbox {
    /// The name of its network namespace. A pod gets another one when its node starts again.
    pub(crate) id: String,
    pub(crate) pod: PodName,
    /// Where the pod's network namespace is.
    pub(crate) network: PathBuf,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) member: NodeMember,
    /// Whether the pod was already running when it became a member.
    #[serde(default)]
    pub(crate) was_running: bool,
}

/// What the agent is asked, as one line of JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Run a member, and answer when it holds keys.
    Add(Sandbox),
    /// Does its member hold keys?
    Check { id: String },
    /// End it.
    Remove { id: String },
    /// Start no member any more: the next agent is there, and its members take the place of yours.
    HandOver,
    /// Run [`crate::open_connections::adopt`] for the pod with this UID, and return its result.
    AdoptConnections {
        pod: String,
        services: BTreeSet<SocketAddr>,
    },
}

/// The response, as one line of JSON.
pub(crate) type Answer<T = ()> = Result<T, String>;

pub(crate) fn socket() -> PathBuf {
    Path::new(crate::NODE_DIRECTORY).join("agent.sock")
}

/// Asks the agent.
pub(crate) fn ask<T: DeserializeOwned>(request: &Request, timeout: Duration) -> Answer<T> {
    let exchange = || -> std::io::Result<Answer<T>> {
        let mut stream = UnixStream::connect(socket())?;
        stream.set_read_timeout(Some(timeout))?;
        let mut line = serde_json::to_vec(request)?;
        line.push(b'\n');
        stream.write_all(&line)?;
        let mut answer = String::new();
        BufReader::new(stream).read_line(&mut answer)?;
        Ok(serde_json::from_str(&answer)?)
    };
    exchange().unwrap_or_else(|error| {
        Err(format!(
            "the agent of this node does not answer: {error}; is the DaemonSet getvpn-node-agent running here?"
        ))
    })
}
