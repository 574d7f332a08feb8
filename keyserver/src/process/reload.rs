//! Reloads the key server list and the certificate renewal setting when the configuration file
//! changes.

use std::path::PathBuf;

use runtime::file_watcher::{FileWatcher, POLL_INTERVAL};
use tokio::sync::watch;

use crate::config::{Config, EnvironmentSettings};
use crate::raft::ConfiguredKeyServers;
use crate::shared::send_if_changed;

/// Reloads the configuration file whenever it changes. An invalid file is logged and ignored.
///
/// The key server list and the certificate renewal setting take effect immediately. Other settings
/// require a restart.
pub(super) async fn watch_config(
    path: PathBuf,
    environment: EnvironmentSettings,
    mut watched: FileWatcher,
    running: Config,
    configured_servers: watch::Sender<ConfiguredKeyServers>,
    renew_before: watch::Sender<u64>,
) {
    let mut last_error: Option<String> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if !watched.check_for_changes() && last_error.is_none() {
            continue;
        }
        match tokio::task::block_in_place(|| Config::load(&path, &environment)) {
            Ok(config) => {
                last_error = None;
                send_if_changed(&renew_before, config.certificate_renew_before_seconds());
                apply_config(config, &running, &configured_servers);
            }
            Err(error) => {
                let message = error.to_string();
                if last_error.as_ref() != Some(&message) {
                    tracing::warn!(
                        error = message,
                        "the changed configuration is invalid; keeping the old one"
                    );
                }
                last_error = Some(message);
            }
        }
    }
}

fn apply_config(
    config: Config,
    running: &Config,
    configured_servers: &watch::Sender<ConfiguredKeyServers>,
) {
    if send_if_changed(configured_servers, config.configured_key_servers()) {
        tracing::info!(
            key_servers = config.key_server_names(),
            priority = config.priority,
            "the configuration has a new list of key servers"
        );
    }
    if !config.eq_ignoring_reloadable_settings(running) {
        tracing::warn!(
            "some configuration changes require a restart; only cooperative.initialMembers, cooperative.domain, admin.address, priority and metrics.certificateRenewBeforeSeconds are reloaded at runtime"
        );
    }
}
