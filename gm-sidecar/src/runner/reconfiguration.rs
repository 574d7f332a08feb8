//! Applies a new configuration to a running member.

use crds::member_config::MemberConfig;
use runtime::clock;
use runtime::entropy;

use super::{ConfigUpdate, Runner};
use crate::config::Config;
use crate::network_policies;

/// Name of the readiness check that fails if the NetworkPolicy rules cannot be installed.
const NETWORK_POLICIES_READINESS_CHECK: &str = "network_policies";
/// Name of the readiness check that fails if the member must restart to protect newly configured
/// interfaces.
const RESTART_READINESS_CHECK: &str = "restart";

impl Runner {
    /// Applies the settings that can change at run time, and warns about changes that need a
    /// restart.
    pub(super) fn reconfigure(&mut self, update: ConfigUpdate) {
        let ConfigUpdate {
            mut config,
            mut settings,
            recreated_groups: recreated,
        } = update;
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
        self.enforcement.set_ike_ports(self.ike.ports());
        self.enforcement.set_key_server_ports(&config.key_servers());
        let services_changed = config.services != self.config.services;
        self.policies_outdated |= config.network_policies != self.config.network_policies;
        if config
            .interfaces
            .iter()
            .any(|name| !self.enforcement.protects_interface(name))
        {
            let reason =
                "the configuration names new interfaces; restart the member to protect them";
            self.health.block_readiness(RESTART_READINESS_CHECK, reason);
        } else {
            self.health.unblock_readiness(RESTART_READINESS_CHECK);
        }
        // Keep the current member name and TUN device, because they cannot change at run time.
        config.name.clone_from(&self.config.name);
        config.tun_device.clone_from(&self.config.tun_device);
        self.data_path
            .set_multicast_replication(config.multicast_replication());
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
            self.tables.load_configured_services(&config);
        }
        self.config = config;
        self.sync_nftables_tables();
        self.join_rekey_groups();
    }

    /// Reinstalls any outdated or missing nftables tables for member addresses, Services and
    /// NetworkPolicies.
    pub(super) fn sync_nftables_tables(&mut self) {
        self.tables.reinstall_tables_if_needed();
        let MemberConfig {
            name,
            tun_device,
            network_policies,
            ..
        } = &*self.config;
        self.policies_outdated |=
            network_policies.is_some() && !network_policies::has_installed_rules(name);
        if network_policies.is_some()
            && let Ok(counts) = network_policies::read_drop_counts(name)
        {
            self.policy_drops = counts;
        }
        if self.policies_outdated {
            match network_policies::install_rules(name, tun_device, network_policies.as_ref()) {
                Ok(()) => {
                    self.policies_outdated = false;
                    self.health
                        .unblock_readiness(NETWORK_POLICIES_READINESS_CHECK);
                }
                Err(error) => {
                    tracing::error!(%error, "cannot update the NetworkPolicy rules; retrying");
                    self.health
                        .block_readiness(NETWORK_POLICIES_READINESS_CHECK, error.to_string());
                }
            }
        }
    }
}

/// Returns the changed fields that take effect only after a restart.
fn changes_needing_restart(old: &Config, new: &Config) -> Vec<&'static str> {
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
