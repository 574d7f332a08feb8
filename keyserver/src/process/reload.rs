//! Reloads the key server list and the certificate renewal setting when the configuration file
//! changes.

use std::path::PathBuf;

use runtime::file_watcher::{PERIOD, Watched};
use tokio::sync::watch;

use crate::config::{Config, Environment};
use crate::raft::Roster;
use crate::shared::publish;

/// Reloads the configuration file whenever it changes, and publishes the key server list and the
/// certificate renewal setting. Other settings take effect on restart. An invalid file is logged
/// and ignored.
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
            "only changes of cooperative.initialMembers, cooperative.domain, admin.address, priority and metrics.certificateRenewBeforeSeconds take effect now; restart to apply the other changes"
        );
    }
}
