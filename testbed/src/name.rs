//! Lab names, and the paths and network namespaces derived from them.
//!
//! Every resource of a lab can be found from its name alone, so `lab down` works even if a crash
//! left no state file.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Directory under which each lab keeps its files.
pub const STATE_ROOT: &str = "/run/getvpn-lab";

/// Directory where iproute2 keeps named network namespaces.
pub const NETNS_DIRECTORY: &str = "/run/netns";

/// Name prefix of all lab network namespaces.
const NAMESPACE_PREFIX: &str = "gvl-";

/// Name suffix of the core router's network namespace. The core router connects all lab nodes.
const CORE_ROUTER_NAMESPACE_SUFFIX: &str = "core";

/// Maximum length of a lab name, in characters.
pub const MAX_NAME_LEN: usize = 30;

/// A validated lab name: 1 to 30 characters from `a-z`, `0-9` and `-`, starting with a letter or
/// digit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct LabName(String);

/// The error returned for an invalid lab name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "lab name `{0}` must be 1 to {MAX_NAME_LEN} characters of a-z, 0-9 and `-`, and start with a letter or a digit"
)]
pub struct InvalidLabName(String);

impl FromStr for LabName {
    type Err = InvalidLabName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        let valid = !text.is_empty()
            && text.len() <= MAX_NAME_LEN
            && text.bytes().all(allowed)
            && !text.starts_with('-');
        if valid { Ok(Self(text.to_owned())) } else { Err(InvalidLabName(text.to_owned())) }
    }
}

impl TryFrom<String> for LabName {
    type Error = InvalidLabName;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl fmt::Display for LabName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl LabName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the lab's state directory (mode 0700).
    pub fn directory(&self) -> PathBuf {
        Path::new(STATE_ROOT).join(&self.0)
    }

    /// Returns the path of the file that records the lab's nodes and processes.
    pub fn state_file(&self) -> PathBuf {
        self.directory().join("lab.json")
    }

    pub fn node_netns_name(&self, node: &str) -> String {
        format!("{NAMESPACE_PREFIX}{}.{node}", self.0)
    }

    /// Returns the name of the core router's network namespace. The core router connects all lab
    /// nodes.
    pub fn core_router_netns_name(&self) -> String {
        self.node_netns_name(CORE_ROUTER_NAMESPACE_SUFFIX)
    }

    /// Returns whether the named network namespace belongs to this lab.
    pub fn owns_namespace(&self, namespace: &str) -> bool {
        Self::from_namespace(namespace).is_some_and(|owner| owner == *self)
    }

    /// Extracts the lab name from the name of a network namespace.
    pub fn from_namespace(namespace: &str) -> Option<Self> {
        let (lab, _node) = namespace.strip_prefix(NAMESPACE_PREFIX)?.split_once('.')?;
        lab.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_invalid_names_and_path_traversal() {
        for text in ["", "..", "a/b", "Upper", "-x", "a b", &"x".repeat(31)] {
            assert!(text.parse::<LabName>().is_err(), "{text:?} was accepted");
        }
    }

    #[test]
    fn lab_owns_only_its_own_namespaces() {
        let short: LabName = "demo".parse().expect("valid");
        let long: LabName = "demo-core".parse().expect("valid");
        assert!(short.owns_namespace(&short.core_router_netns_name()));
        assert!(!short.owns_namespace(&long.core_router_netns_name()));
        assert!(!long.owns_namespace(&short.node_netns_name("m-1")));
        assert!(!short.owns_namespace("demo.m-1"));
    }
}
