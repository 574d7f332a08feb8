//! Members outside of their pods: an agent on each node runs them, one process in the network of each pod.
//!
//! ```text
//!  kubelet ─ container runtime ─▶ network plugins ─▶ ours (plugin) ── socket ──▶ the agent ──▶ member in the pod's network
//! ```
//!
//! No container of such a pod starts before its member holds keys: [`plugin`] answers when the agent does, and without an agent it
//! fails. What the agent has to know after it started again lies in a directory of the node that the next start of the node
//! empties. Pods that run already join and leave as the operator says.

pub mod agent;
mod chain;
mod changes;
mod feed;
pub mod inside;
mod member;
mod members;
mod networks;
pub mod plugin;
mod removal;
pub mod wait;

use std::io::{BufRead, BufReader, Write};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crds::node_member::{NodeMember, PodName};
use crds::pod as place;
use serde::{Deserialize, Serialize};

use crate::NODE_DIRECTORY as DIRECTORY;

/// A pod's network, and the member that it is to have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Sandbox {
    /// The name of its network namespace. A pod gets another one when its node starts again.
    id: String,
    pod: PodName,
    /// Where the pod's network namespace is.
    network: PathBuf,
    addresses: Vec<IpAddr>,
    member: NodeMember,
    /// Whether the pod was already running when it became a member.
    #[serde(default)]
    was_running: bool,
}

/// What the agent is asked, as one line of JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Request {
    /// Run a member, and answer when it holds keys.
    Add(Sandbox),
    /// Does its member hold keys?
    Check { id: String },
    /// End it.
    Remove { id: String },
    /// Start no member any more: the next agent is there, and its members take the place of yours.
    HandOver,
}

/// What it answers, as one line of JSON: nothing, or what is wrong.
type Answer = Result<(), String>;

fn socket() -> PathBuf {
    Path::new(DIRECTORY).join("agent.sock")
}

/// The directory of each member, by the name of its sandbox.
fn member_directories() -> PathBuf {
    Path::new(DIRECTORY).join("members")
}

/// Where a member is asked.
fn control_socket(id: &str) -> PathBuf {
    member_directories()
        .join(id)
        .join(place::CONTROL_SOCKET_FILE)
}

/// Whether a text can name a directory of ours.
fn is_id(text: &str) -> bool {
    let plain = |octet: u8| octet.is_ascii_alphanumeric() || b"-_.".contains(&octet);
    !text.is_empty() && text.len() <= 128 && !text.starts_with('.') && text.bytes().all(plain)
}

/// Asks the agent.
fn ask(request: &Request, patience: Duration) -> Answer {
    let exchange = || -> std::io::Result<Answer> {
        let mut stream = UnixStream::connect(socket())?;
        stream.set_read_timeout(Some(patience))?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_leads_out_of_the_directory() {
        assert!(is_id("0a1b-c"));
        for wrong in ["", ".", "..", "a/b", "/etc", "a b"] {
            assert!(!is_id(wrong), "{wrong}");
        }
    }
}
