//! The configuration file: read once, checked completely, turned into types nobody has to check
//! again. Every complaint names the file, the field or line, and what to write instead.

mod flow;
mod remains;

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

pub use crds::identity::CertificateFiles;
pub use crds::member_config::{
    AuthenticationConfig, FailureMode, GroupConfig, IdentityConfig, IdentityKind, KeyProtocol,
    LocalBypass, MemberDirection, NatTraversal, NetworkConfig,
};
use crds::member_config::{Complaint, MemberConfig};
use gikev2::exchange::proposal::{IkeProposal, UnknownProposal};
use gm_core::sad::Queues;
use gm_core::spd::Selector;
use zeroize::Zeroizing;

pub(crate) use flow::selectors;
pub use remains::Remains;

use crate::datapath::MulticastCopies;

/// Everything a member is told by its administrator, checked.
#[derive(Clone, Debug)]
pub struct Config {
    said: MemberConfig,
    /// Folder that relative file names start from.
    pub base: PathBuf,
}

impl Deref for Config {
    type Target = MemberConfig;

    fn deref(&self) -> &MemberConfig {
        &self.said
    }
}

impl DerefMut for Config {
    fn deref_mut(&mut self) -> &mut MemberConfig {
        &mut self.said
    }
}

/// Why a configuration cannot be used, or a file that it names.
#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}", path.display())]
pub struct ConfigError {
    path: PathBuf,
    /// What is wrong, in which line or field, and what to write instead.
    problem: String,
}

impl ConfigError {
    pub(crate) fn new(path: &Path, problem: impl ToString) -> Self {
        Self {
            path: path.to_owned(),
            problem: problem.to_string(),
        }
    }
}

/// The text of a configuration, or of a file that it names.
pub(crate) fn read(path: &Path) -> Result<Zeroizing<String>, ConfigError> {
    let unreadable = |cause| ConfigError::new(path, format!("cannot be read: {cause}"));
    runtime::text::read(path).map_err(unreadable)
}

/// What may protect a registration with this group.
/// Errors: The first proposal that is unknown, with those that are not.
pub(crate) fn proposals(group: &GroupConfig) -> Result<Vec<IkeProposal>, String> {
    let Some(texts) = &group.proposals else {
        return Ok(IkeProposal::DEFAULT.to_vec());
    };
    let known = |text: &String| {
        let unknown = |unknown: UnknownProposal| format!("`{text}`: {unknown}");
        text.parse().map_err(unknown)
    };
    texts.iter().map(known).collect()
}

fn check(said: &MemberConfig) -> Result<(), Complaint> {
    said.check()?;
    for (index, group) in said.groups.iter().enumerate() {
        proposals(group)
            .map_err(|problem| Complaint::new(format!("groups[{index}].proposals"), problem))?;
    }
    Ok(())
}

impl Config {
    /// Reads and checks the file at `path`.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let mut config = Self::parse(&read(path)?, path)?;
        config.base = path.parent().map(Path::to_owned).unwrap_or_default();
        Ok(config)
    }

    /// Parses and checks `text`; `path` is only named in errors.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let said = runtime::yaml::parse(text).map_err(|error| ConfigError::new(path, error))?;
        check(&said).map_err(|Complaint { field, problem }| {
            ConfigError::new(path, format!("{field}: {problem}"))
        })?;
        Ok(Self {
            said,
            base: PathBuf::new(),
        })
    }

    pub fn control_socket(&self) -> PathBuf {
        let named = self.said.control_socket.clone();
        named.unwrap_or_else(|| PathBuf::from(format!("/run/getvpn/{}.sock", self.name)))
    }

    /// `file` as written, or below the configuration's folder when relative.
    pub fn resolve(&self, file: &Path) -> PathBuf {
        self.base.join(file)
    }

    pub fn queues(&self) -> Queues {
        // The number was checked.
        Queues::new(self.packet_queues).unwrap_or(Queues::ONE)
    }

    /// Key servers of all groups.
    pub fn key_servers(&self) -> Vec<SocketAddr> {
        let groups = self.groups.iter();
        groups
            .flat_map(|group| group.key_servers.iter().copied())
            .collect()
    }

    /// What is said about a group.
    pub fn group(&self, group_id: u32) -> Option<&GroupConfig> {
        self.groups.iter().find(|group| group.group_id == group_id)
    }

    /// Where copies of multicast go.
    pub fn multicast_copies(&self) -> MulticastCopies {
        let copies = self.groups.iter().filter_map(|group| {
            let receivers = group.multicast_receivers.clone()?;
            Some((group.group_id, receivers))
        });
        MulticastCopies(copies.collect())
    }

    /// Unencrypted flows before registration: with `localBypass: Include` the bypass flows of every group, and then
    /// `allowClear`.
    pub fn clear_before_registration(&self) -> Vec<Selector> {
        let bypass = match self.local_bypass {
            LocalBypass::Include => self.groups.as_slice(),
            LocalBypass::Exclude => &[],
        };
        let bypass = bypass.iter().flat_map(|group| selectors(&group.bypass));
        bypass.chain(selectors(&self.allow_clear)).collect()
    }
}

#[cfg(test)]
mod tests;
