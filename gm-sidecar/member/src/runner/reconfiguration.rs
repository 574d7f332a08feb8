//! Applies a new configuration to a running member.

use runtime::clock;
use runtime::entropy;

use super::{ConfigUpdate, Runner};
use crate::config::Config;

/// Name of the readiness check that fails if the member must restart to protect newly configured
/// interfaces.
const RESTART_READINESS_CHECK: &str = "restart";

impl Runner {
    /// Applies the settings that can change at run time, and warns about changes that need a
    /// restart.
    pub(super) async fn reconfigure(&mut self, update: ConfigUpdate) {
        let ConfigUpdate { mut config, mut settings, recreated_groups: recreated } = update;
        for field in changes_needing_restart(&self.config, &config) {
            tracing::warn!(field, "this change takes effect when the member restarts");
        }
        // The number of packet queues cannot change at run time. Keep the old count in the
        // settings, so that every running queue still gets its own Sender-ID.
        config.packet_queues = self.config.packet_queues;
        for settings in &mut settings {
            settings.queues = config.queue_count();
        }
        if let Err(error) = self.ike.ensure_bound(&config.key_servers()) {
            tracing::error!(%error, "cannot open an IKE socket for some key servers");
        }
        let services_changed = config.services != self.config.services;
        let protected = &self.kernel.desired_rules().firewall.interfaces;
        if config.interfaces.iter().any(|it| !protected.contains(it)) {
            let reason =
                "the configuration names new interfaces; restart the member to protect them";
            self.health.block_readiness(RESTART_READINESS_CHECK, reason);
        } else {
            self.health.unblock_readiness(RESTART_READINESS_CHECK);
        }
        // Keep the current member name and TUN device, because they cannot change at run time.
        config.name.clone_from(&self.config.name);
        config.tun_device.clone_from(&self.config.tun_device);
        let changed = self.member.reconfigure(
            settings,
            config.failure_mode,
            config.flows_allowed_before_registration(),
            clock::now(),
            &mut entropy::fill,
        );
        for membership in self.member.memberships_mut() {
            if recreated.contains(&membership.group_id()) {
                membership.handle_group_recreated(clock::now());
            }
        }
        tracing::info!(
            added = ?changed.added,
            removed = ?changed.removed,
            registering = ?changed.registering,
            made_anew = ?recreated,
            "new configuration active"
        );
        if services_changed {
            self.feed.load_configured_services(&config);
        }
        if config.presets != self.config.presets {
            self.enforce_at = Some(clock::now());
        }
        self.config = config;
        self.join_rekey_groups();
        if self.configure_rules() {
            self.kernel.reconciled().await;
        }
    }

    /// Copies the configuration's part of the desired rules. Returns whether they changed.
    pub(super) fn configure_rules(&self) -> bool {
        self.feed.set_bypass(&self.config);
        self.feed
            .set_multicast_replication(&self.config, self.kernel.desired_rules().firewall.is_pod);
        let policies = self.config.network_policies.clone();
        let has_new_policies = self.feed.set_network_policies(policies);
        self.kernel.update_rules(|rules| {
            rules.firewall.ike_ports = self.ike.ports();
            if let Some(ports) = &mut rules.firewall.restrict_mark_to_ports {
                *ports = self.config.key_servers().iter().map(|it| it.port()).collect();
            }
        }) || has_new_policies
    }
}

/// Returns the changed fields that take effect only after a restart.
pub(crate) fn changes_needing_restart(old: &Config, new: &Config) -> Vec<&'static str> {
    let fields = [
        ("interfaces", old.interfaces != new.interfaces),
        ("tunDevice", old.tun_device != new.tun_device),
        ("mtuBytes", old.mtu_bytes != new.mtu_bytes),
        ("ike", old.ike.port != new.ike.port),
        ("packetQueues", old.packet_queues != new.packet_queues),
    ];
    let changed = fields.into_iter().filter(|(_, differs)| *differs);
    changed.map(|(field, _)| field).collect()
}
