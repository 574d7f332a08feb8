//! The state of a running lab, persisted in its directory.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use crds::policy::{GroupPolicy, Rule};
use processes::ProcessRecord;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::address::NodeAddresses;
use super::error::LabError;
use super::name::{LabName, STATE_ROOT};
use super::plan::LabPlan;

/// Version of the state file format.
const FORMAT_VERSION: u32 = 1;

/// The role of a lab node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeRole {
    KeyServer,
    Member,
    /// A plain host that runs no getvpn process. It uses group members as its gateways.
    Host,
}

/// A lab node: a network namespace that runs one getvpn process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Node {
    /// Name of the node, such as `ks-0` or `m-1`.
    pub name: String,
    pub role: NodeRole,
    pub namespace: String,
    pub addresses: NodeAddresses,
    /// Names of the members that act as this node's gateways. Empty if the node connects directly
    /// to the core router.
    #[serde(default)]
    pub behind: Vec<String>,
    /// The node's IKE identity with its type, such as `FQDN:m-1.member.getvpn`.
    pub identity: String,
    /// Rules for traffic that a member leaves unencrypted. They take precedence over group
    /// policies.
    #[serde(default)]
    pub bypass: Vec<Rule>,
    /// Names of the groups that the node serves or is a member of.
    pub groups: Vec<String>,
    pub program: PathBuf,
    /// Path of the node's configuration file.
    pub configuration: PathBuf,
    /// Log file that receives the process's stdout and stderr.
    pub log: PathBuf,
    /// Address of the admin API, for key servers.
    pub admin: Option<SocketAddr>,
    /// Leader election priority, if the node is a key server.
    pub priority: Option<u8>,
    /// A member's control socket.
    pub control_socket: Option<PathBuf>,
    /// The node's process; `None` before its first start.
    pub process: Option<ProcessRecord>,
}

impl Node {
    /// Creates a node record. The caller fills in the binary, configuration and log paths.
    pub(super) fn new(
        lab: &LabName,
        plan: &LabPlan,
        name: &str,
        role: NodeRole,
        addresses: NodeAddresses,
    ) -> Self {
        Self {
            name: name.to_owned(),
            role,
            namespace: lab.node_netns_name(name),
            addresses,
            behind: plan.gateway_names_for_node(name),
            identity: String::new(),
            bypass: Vec::new(),
            groups: Vec::new(),
            program: PathBuf::new(),
            configuration: PathBuf::new(),
            log: PathBuf::new(),
            admin: None,
            priority: None,
            control_socket: None,
            process: None,
        }
    }

    /// Returns whether the node's process is running.
    pub fn is_running(&self) -> bool {
        self.process.is_some_and(|process| process.is_alive())
    }

    /// Returns the last lines of the node's log, indented.
    pub fn log_tail(&self, lines: usize) -> String {
        let text = fs::read(&self.log).unwrap_or_default();
        let tail = processes::last_lines(&String::from_utf8_lossy(&text), lines);
        tail.lines().map(|line| format!("  {line}\n")).collect()
    }
}

/// One group of the lab.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Group {
    /// The policy that was pushed to the key servers.
    pub policy: GroupPolicy,
    /// Names of the group's key servers, in priority order.
    pub key_servers: Vec<String>,
}

/// The persisted state of a running lab.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Lab {
    format: u32,
    pub name: LabName,
    /// The first manifest file that the lab was created from; `-` for stdin.
    pub source: PathBuf,
    /// Number of member nodes per GroupMember, if set on the command line. Overrides the
    /// `lab.getvpn.dev/members` annotation.
    #[serde(default)]
    pub members_wanted: Option<u16>,
    pub groups: Vec<Group>,
    /// The lab's nodes: key servers first, then members.
    pub nodes: Vec<Node>,
    #[serde(default)]
    pub hosts: Vec<Node>,
    /// The multicast routing process on the core router.
    pub multicast_router: Option<ProcessRecord>,
}

impl Lab {
    /// Reserves a lab name by creating its directory. Only one of several concurrent callers
    /// succeeds.
    pub fn reserve_name(name: &LabName) -> Result<(), LabError> {
        let root = Path::new(STATE_ROOT);
        let directory = name.directory();
        // Retry creating the lab's directory, because a concurrent `lab down` can remove the parent
        // directory while it is still empty.
        for _ in 0..10 {
            fs::DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(root)
                .map_err(LabError::wrap_file_error("create", root))?;
            match fs::DirBuilder::new().mode(0o700).create(&directory) {
                Ok(()) => return Ok(()),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
                    return Err(LabError::AlreadyUp { name: name.to_string() });
                }
                Err(error) => return Err(LabError::wrap_file_error("create", &directory)(error)),
            }
        }
        Err(LabError::Environment(format!(
            "cannot create the lab directory: a concurrent `lab down` keeps removing {STATE_ROOT}; try again"
        )))
    }

    /// Creates the state of a new lab without saving it.
    pub fn new(name: &LabName, source: PathBuf, groups: Vec<Group>, nodes: Vec<Node>) -> Self {
        Self {
            format: FORMAT_VERSION,
            name: name.clone(),
            source,
            members_wanted: None,
            groups,
            nodes,
            hosts: Vec::new(),
            multicast_router: None,
        }
    }

    /// Loads the state of a running lab. Fails with [`LabError::NotUp`] if there is no state file,
    /// and with another error if the file is unreadable.
    pub fn load(name: &LabName) -> Result<Self, LabError> {
        let path = name.state_file();
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(LabError::NotUp { name: name.to_string() });
            }
            Err(error) => return Err(LabError::wrap_file_error("read", &path)(error)),
        };
        let malformed =
            |error: serde_json::Error| LabError::wrap_file_error("read", &path)(error.into());
        let record: Value = serde_json::from_str(&text).map_err(malformed)?;
        if record["format"] != FORMAT_VERSION {
            return Err(LabError::Environment(format!(
                "lab `{name}` was started by another version of this program: remove it with `kubectl getvpn lab down --name {name}`"
            )));
        }
        serde_json::from_value(record).map_err(malformed)
    }

    /// Returns the sorted names of all labs that have a state directory.
    pub fn list_names() -> Vec<LabName> {
        let mut names: Vec<LabName> = fs::read_dir(STATE_ROOT)
            .into_iter()
            .flatten()
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
            .collect();
        names.sort();
        names
    }

    /// Writes the state file atomically.
    pub fn save(&self) -> Result<(), LabError> {
        let path = self.name.state_file();
        let text = serde_json::to_string_pretty(self)
            .map_err(|error| LabError::wrap_file_error("write", &path)(error.into()))?;
        let temp_path = path.with_extension("json.new");
        write_owner_only_file(&temp_path, text.as_bytes())?;
        fs::rename(&temp_path, &path).map_err(LabError::wrap_file_error("write", &path))
    }

    /// Looks up a node by name. Fails with [`LabError::UnknownNode`], which lists the valid names.
    pub fn node(&self, name: &str) -> Result<&Node, LabError> {
        let index = self.node_index(name)?;
        Ok(&self.nodes[index])
    }

    /// Looks up a node by name for modification. Fails with [`LabError::UnknownNode`], which lists
    /// the valid names.
    pub fn node_mut(&mut self, name: &str) -> Result<&mut Node, LabError> {
        let index = self.node_index(name)?;
        Ok(&mut self.nodes[index])
    }

    fn node_index(&self, name: &str) -> Result<usize, LabError> {
        let index = self.nodes.iter().position(|node| node.name == name);
        let known = self.nodes.iter().chain(&self.hosts);
        index.ok_or_else(|| LabError::UnknownNode {
            lab: self.name.to_string(),
            node: name.to_owned(),
            known: known.map(|node| node.name.as_str()).collect::<Vec<_>>().join(", "),
        })
    }

    /// Looks up a key server, a member or a host without getvpn by name. Fails with
    /// [`LabError::UnknownNode`], which lists the valid names.
    pub fn find_node_or_lan_host(&self, name: &str) -> Result<&Node, LabError> {
        let host = self.hosts.iter().find(|host| host.name == name);
        host.map_or_else(|| self.node(name), Ok)
    }

    /// Returns the names of the core router's interfaces. Each interface is named after the
    /// attached node.
    pub fn core_router_interface_names(&self) -> Vec<String> {
        let nodes = self.nodes.iter().filter(|node| node.behind.is_empty());
        nodes.map(|node| node.name.clone()).collect()
    }

    pub fn key_servers(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.role == NodeRole::KeyServer)
    }

    pub fn key_servers_of<'a>(&'a self, group: &str) -> impl Iterator<Item = &'a Node> {
        self.key_servers().filter(move |node| node.groups.iter().any(|it| it == group))
    }

    pub fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.role == NodeRole::Member)
    }
}

/// Writes a file that only its owner may read.
pub(crate) fn write_owner_only_file(path: &Path, content: &[u8]) -> Result<(), LabError> {
    fs::OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(true)
        .mode(0o600)
        .open(path)
        .and_then(|mut file| file.write_all(content))
        .map_err(LabError::wrap_file_error("write", path))
}
