//! A new configuration while traffic flows.

use runtime::clock;
use runtime::entropy;

use super::{Runner, Update};
use crate::config::Config;
use crate::{network_policies, services};

/// Name of the readiness blocker for translations of Services.
const SERVICES: &str = "services";
/// Name of the readiness blocker for NetworkPolicies.
const NETWORK_POLICIES: &str = "network_policies";

impl Runner {
    /// Takes over what can change without a new start, and says what cannot.
    pub(super) fn reconfigure(&mut self, update: Update) {
        let Update {
            mut config,
            mut settings,
            made_anew,
        } = update;
        for field in fixed(&self.config, &config) {
            tracing::warn!(field, "this change takes effect when the member restarts");
        }
        // Each queue that there is needs a Sender-ID.
        config.packet_queues = self.config.packet_queues;
        for settings in &mut settings {
            settings.queues = config.queues();
        }
        if let Err(error) = self.ike.reach(&config.key_servers()) {
            tracing::error!(%error, "no socket for some key servers");
        }
        self.enforcement.set_ike_ports(self.ike.ports());
        self.enforcement.set_key_servers(&config.key_servers());
        if config.services != self.config.services {
            match services::install(&self.config.name, &self.config.services, &config.services) {
                Ok(()) => self.health.unblock(SERVICES),
                Err(error) => {
                    tracing::error!(%error, "cannot update the translation of Services; the old one stays active");
                    self.health.block(SERVICES, error.to_string());
                }
            }
        }
        if config.network_policies != self.config.network_policies {
            let (device, policies) = (&config.tun_device, config.network_policies.as_ref());
            match network_policies::install(&self.config.name, device, policies) {
                Ok(()) => self.health.unblock(NETWORK_POLICIES),
                Err(error) => {
                    tracing::error!(%error, "cannot update the rules of NetworkPolicies; the old ones stay active");
                    self.health.block(NETWORK_POLICIES, error.to_string());
                }
            }
        }
        self.data_path.copy_multicast(config.multicast_copies());
        let changed = self.member.reconfigure(
            settings,
            config.failure_mode,
            config.clear_before_registration(),
            clock::now(),
            &mut entropy::fill,
        );
        for membership in self.member.memberships_mut() {
            if made_anew.contains(&membership.group_id()) {
                membership.begin_anew(clock::now());
            }
        }
        tracing::info!(
            added = ?changed.added,
            removed = ?changed.removed,
            registering = ?changed.registering,
            ?made_anew,
            "new configuration active"
        );
        self.config = config;
        self.join_rekey_groups();
    }
}

/// Fields that differ and need a new start.
fn fixed(old: &Config, new: &Config) -> Vec<&'static str> {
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
