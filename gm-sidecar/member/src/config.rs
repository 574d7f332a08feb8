//! Loads the configuration file and validates it once, so that later code needs no checks. Every
//! error includes the file, the field or line, and the fix.

mod fallback_rules;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

pub use crds::identity::CertificateFiles;
pub use crds::member_config::{
    AuthenticationConfig, FailureMode, GroupConfig, IdentityConfig, IdentityKind, KeyProtocol,
    LocalBypass, MemberDirection, NatTraversal, NetworkConfig,
};
use crds::member_config::{InvalidField, MemberConfig};
use gikev2::exchange::proposal::{IkeProposal, ParseProposalError};
use gm_core::sad::QueueCount;
use gm_core::spd::Selector;
use gm_firewall::layout::Mark;
use serde::Deserialize;
use zeroize::Zeroizing;

pub use fallback_rules::FallbackRules;
pub(crate) use gm_feed::build_selectors;

use crate::datapath::MulticastReplication;

/// Validated member configuration.
#[derive(Clone, Debug)]
pub struct Config {
    inner: MemberConfig,
    /// Base directory for relative paths.
    pub base: PathBuf,
    pub(crate) mark: Mark,
}

/// The fields for which writing the default value differs from omitting it.
#[derive(Deserialize)]
struct ExplicitFields {
    network: Option<ExplicitNetwork>,
}

#[derive(Deserialize)]
struct ExplicitNetwork {
    mark: Option<u32>,
}

impl Deref for Config {
    type Target = MemberConfig;

    fn deref(&self) -> &MemberConfig {
        &self.inner
    }
}

impl DerefMut for Config {
    fn deref_mut(&mut self) -> &mut MemberConfig {
        &mut self.inner
    }
}

/// Error in a configuration file or in a file that it references.
#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}", path.display())]
pub struct ConfigError {
    path: PathBuf,
    /// Description of the error, with its line or field and the fix.
    problem: String,
}

impl ConfigError {
    pub(crate) fn new(path: &Path, problem: impl ToString) -> Self {
        Self { path: path.to_owned(), problem: crds::text::to_single_line(&problem.to_string()) }
    }
}

/// Reads a configuration file, or a file that it references, as text.
pub(crate) fn read_text_file(path: &Path) -> Result<Zeroizing<String>, ConfigError> {
    let unreadable = |cause| ConfigError::new(path, format!("cannot be read: {cause}"));
    runtime::text::read(path).map_err(unreadable)
}

/// Returns the IKE proposals for registering with `group`. Errors: Fails on the first unknown
/// proposal. The message describes the supported proposals.
pub(crate) fn parse_ike_proposals(group: &GroupConfig) -> Result<Vec<IkeProposal>, String> {
    let Some(names) = &group.proposals else {
        return Ok(IkeProposal::DEFAULT.to_vec());
    };
    let parse_proposal = |name: &String| {
        let unknown = |unknown: ParseProposalError| format!("`{name}`: {unknown}");
        name.parse().map_err(unknown)
    };
    names.iter().map(parse_proposal).collect()
}

fn validate(config: &MemberConfig) -> Result<(), InvalidField> {
    config.check()?;
    for (index, group) in config.groups.iter().enumerate() {
        parse_ike_proposals(group)
            .map_err(|problem| InvalidField::new(format!("groups[{index}].proposals"), problem))?;
    }
    Ok(())
}

impl Config {
    /// Reads and checks the file at `path`.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let mut config = Self::parse(&read_text_file(path)?, path)?;
        config.base = path.parent().map(Path::to_owned).unwrap_or_default();
        Ok(config)
    }

    /// Parses and validates `text`. `path` is used only in error messages.
    pub fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let inner = runtime::yaml::parse(text).map_err(|error| ConfigError::new(path, error))?;
        validate(&inner).map_err(|InvalidField { field, problem }| {
            ConfigError::new(path, format!("{field}: {problem}"))
        })?;
        let explicit: ExplicitFields =
            runtime::yaml::parse(text).map_err(|error| ConfigError::new(path, error))?;
        Ok(Self {
            mark: Mark::own(explicit.network.and_then(|it| it.mark)),
            inner,
            base: PathBuf::new(),
        })
    }

    pub fn control_socket(&self) -> PathBuf {
        let configured = self.inner.control_socket.clone();
        configured.unwrap_or_else(|| PathBuf::from(format!("/run/getvpn/{}.sock", self.name)))
    }

    /// Resolves `file` against the configuration's directory if the path is relative.
    pub fn resolve_path(&self, file: &Path) -> PathBuf {
        self.base.join(file)
    }

    pub fn queue_count(&self) -> QueueCount {
        // Fall back to one queue instead of panicking. This never happens, because `packet_queues`
        // is validated on load.
        QueueCount::new(self.packet_queues).unwrap_or(QueueCount::ONE)
    }

    /// Returns the key server addresses of all groups.
    pub fn key_servers(&self) -> Vec<SocketAddr> {
        let groups = self.groups.iter();
        groups.flat_map(|group| group.key_servers.iter().copied()).collect()
    }

    /// Returns the configuration of the group `group_id`.
    pub fn group(&self, group_id: u32) -> Option<&GroupConfig> {
        self.groups.iter().find(|group| group.group_id == group_id)
    }

    /// Returns the unicast destinations for each group that replicates multicast as unicast.
    ///
    /// A pod always accepts copies, because its peers may learn first that the group now sends them.
    pub fn multicast_replication(&self, is_pod: bool) -> MulticastReplication {
        let copies = self.groups.iter().filter_map(|group| {
            let receivers = group.multicast_receivers.clone()?;
            Some((group.group_id, receivers))
        });
        let destinations: BTreeMap<_, _> = copies.collect();
        MulticastReplication { accepts_copies: is_pod || !destinations.is_empty(), destinations }
    }

    /// Returns the flows that may pass as plaintext before registration, in this order:
    ///
    /// 1. Each group's `bypass` flows, if `localBypass` is `Include`. These are never encrypted.
    /// 2. The flows in the `allowClear` setting.
    pub fn flows_allowed_before_registration(&self) -> Vec<Selector> {
        let bypass = match self.local_bypass {
            LocalBypass::Include => self.groups.as_slice(),
            LocalBypass::Exclude => &[],
        };
        let bypass = bypass.iter().flat_map(|group| build_selectors(&group.bypass));
        bypass.chain(build_selectors(&self.allow_clear)).collect()
    }
}

#[cfg(test)]
mod tests;
