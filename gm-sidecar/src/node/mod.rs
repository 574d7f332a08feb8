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
mod feed;
pub mod inside;
mod installer;
mod member;
mod members;
mod netns;
pub mod plugin;
mod running_pods;
mod uninstall;
pub mod wait;

use std::path::{Path, PathBuf};

use crds::pod as place;

use crate::NODE_DIRECTORY as DIRECTORY;
use crate::agent_api::{Answer, Request, Sandbox, ask, socket};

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
