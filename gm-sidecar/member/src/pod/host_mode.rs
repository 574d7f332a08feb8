//! Where the enrolment of a gateway or VM differs from a sidecar's.

use std::path::Path;

use crds::host::{MEMBER_NAME, REMOVED_REASON};
use crds::member_config::{FlowEntry, IkeConfig, default_tun_device};
use gm_core::member::TrafficPlan;
use gm_feed::MemberFeed;
use gm_firewall::layout::Mark;
use gm_firewall::{Firewall, Rules};

use super::PodEnvironment;
use super::operator::OperatorError;
use super::state::SavedEnrolment;
use crate::config::{Config, FailureMode, build_selectors};
use crate::feed::Feed;
use crate::kernel::boot_rules;

/// Name of the file that exists until the host first encrypts. Until then, it blocks nothing.
pub(crate) const JOINING_FILE: &str = "joining";
/// Name of the file that exists once the host may remove its firewall rules.
pub(crate) const REMOVED_FILE: &str = "removed";
/// Name of the file with the [`boot_rules`].
pub(crate) const BOOT_RULES_FILE: &str = "boot.nft";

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

fn load_saved_config(directory: &Path, detected: &[String]) -> Option<Config> {
    let text = SavedEnrolment::load(directory)?.configured.configuration.to_string();
    let mut config = Config::parse(&text, directory).ok()?;
    resolve_interfaces(&mut config.interfaces, detected);
    Some(config)
}

/// Returns the rules of a host that has encrypted before, but has no keys now.
pub(crate) fn build_initial_rules(directory: &Path, detected: &[String]) -> (Rules, FailureMode) {
    let saved = load_saved_config(directory, detected);
    let interfaces = saved.as_ref().map_or(detected, |config| &config.interfaces);
    let firewall = Firewall {
        operator: super::read_endpoint(directory).ok(),
        ..Firewall::new(
            MEMBER_NAME,
            interfaces,
            &default_tun_device(),
            Mark::own(None),
            IkeConfig::default().port,
        )
    };
    let (failure_mode, allowed) = match &saved {
        Some(config) => (config.failure_mode, config.flows_allowed_before_registration()),
        None => (FailureMode::FailClosed, build_selectors(&[FlowEntry::ssh_server()])),
    };
    let plan =
        TrafficPlan::for_unregistered_member(failure_mode == FailureMode::FailClosed, allowed);
    (Rules::new(firewall, plan), failure_mode)
}

/// Brings the [`boot_rules`] in line with the saved configuration.
pub(super) fn save_boot_rules(host: &PodEnvironment) {
    let directory = &host.state_dir;
    if !directory.join(JOINING_FILE).exists() {
        let (rules, _) = build_initial_rules(directory, &host.interfaces);
        boot_rules::save(&directory.join(BOOT_RULES_FILE), &rules);
    }
}

pub(super) async fn finish_joining(host: PodEnvironment, feed: Feed) {
    feed.wait_until(|feed| feed.settings().is_some() && !feed.is_inbound_only()).await;
    // The file is missing after the first start.
    let _ = std::fs::remove_file(host.state_dir.join(JOINING_FILE));
    save_boot_rules(&host);
}

/// Returns whether `error` ends the membership. That needs the host to have stepped down first, so
/// that a GroupMember that is deleted by mistake turns no encryption off.
pub(super) fn record_removal(directory: &Path, feed: &Feed, error: &OperatorError) -> bool {
    matches!(error, OperatorError::Rejected { reason, .. } if reason == REMOVED_REASON)
        && feed.read(MemberFeed::is_inbound_only)
        && crate::replace_file(&directory.join(REMOVED_FILE), b"").is_ok()
}
