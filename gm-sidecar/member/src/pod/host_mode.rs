//! Where the enrolment of a gateway or VM differs from a sidecar's.

use std::path::{Path, PathBuf};

use crds::host::REMOVED_REASON;
use gm_feed::MemberFeed;

use super::operator::OperatorError;
use super::state::SavedEnrolment;
use crate::config::Config;
use crate::feed::Feed;

/// Name of the file that exists until the host first encrypts. Until then, it blocks nothing.
pub(crate) const JOINING_FILE: &str = "joining";
/// Name of the file that exists once the host may remove its firewall rules.
pub(crate) const REMOVED_FILE: &str = "removed";

/// Replaces the default of `spec.interfaces` by the interfaces that have the host's addresses.
pub(crate) fn resolve_interfaces(configured: &mut Vec<String>, detected: &[String]) {
    if *configured == ["eth0"] && !detected.is_empty() {
        *configured = detected.to_vec();
    }
}

/// Returns why the host would not start with `config`. It could not fetch a correction then.
pub(super) fn check_config(config: &Config) -> Option<String> {
    let mut names = config.interfaces.iter().chain(&config.local_interface);
    let missing = names.find(|it| nix::net::if_::if_nametoindex(it.as_str()).is_err())?;
    Some(format!("the host has no interface `{missing}`, and keeps its previous configuration"))
}

pub(crate) fn load_saved_config(directory: &Path, detected: &[String]) -> Option<Config> {
    let text = SavedEnrolment::load(directory)?.configured.configuration.to_string();
    let mut config = Config::parse(&text, directory).ok()?;
    resolve_interfaces(&mut config.interfaces, detected);
    Some(config)
}

pub(super) async fn finish_joining(directory: PathBuf, feed: Feed) {
    feed.wait_until(|feed| feed.settings().is_some() && !feed.is_inbound_only()).await;
    // The file is missing after the first start.
    let _ = std::fs::remove_file(directory.join(JOINING_FILE));
}

/// Returns whether `error` ends the membership. That needs the host to have stepped down first, so
/// that a GroupMember that is deleted by mistake turns no encryption off.
pub(super) fn record_removal(directory: &Path, feed: &Feed, error: &OperatorError) -> bool {
    matches!(error, OperatorError::Rejected { reason, .. } if reason == REMOVED_REASON)
        && feed.read(MemberFeed::is_inbound_only)
        && crate::replace_file(&directory.join(REMOVED_FILE), b"").is_ok()
}
