//! Follows the configuration file while the key server runs: who the key servers are, and when their certificates are renewed.

use std::path::PathBuf;

use runtime::watched::{PERIOD, Watched};
use tokio::sync::watch;

use crate::config::{Config, Environment};
use crate::raft::Roster;
use crate::shared::publish;

/// Reads the file again whenever it changes, and passes on who the key servers are and when certificates are renewed.
/// Everything else in it takes effect at the next start; a file that cannot be used changes nothing.
pub(super) async fn follow(
    path: PathBuf,
    environment: Environment,
    mut watched: Watched,
    running: Config,
    roster: watch::Sender<Roster>,
    renew_before: watch::Sender<u64>,
) {
    let mut refused: Option<String> = None;
    loop {
        tokio::time::sleep(PERIOD).await;
        if !watched.changed() && refused.is_none() {
            continue;
        }
        match Config::load(&path, &environment) {
            Ok(config) => {
                refused = None;
                publish(&renew_before, config.certificate_renew_before_seconds());
                take(config, &running, &roster);
            }
            Err(error) => {
                let words = error.to_string();
                if refused.as_ref() != Some(&words) {
                    tracing::warn!(
                        error = words,
                        "the changed configuration is invalid; keeping the old one"
                    );
                }
                refused = Some(words);
            }
        }
    }
}

fn take(config: Config, running: &Config, roster: &watch::Sender<Roster>) {
    if publish(roster, config.roster()) {
        tracing::info!(
            key_servers = config.key_server_names(),
            priority = config.priority,
            "the configuration has a new list of key servers"
        );
    }
    if !config.differs_only_in_what_is_followed(running) {
        tracing::warn!(
            "only changes of cooperative.initialMembers, cooperative.domain, admin.address, priority and metrics.certificateRenewBeforeSeconds take effect now; restart for the others"
        );
    }
}
