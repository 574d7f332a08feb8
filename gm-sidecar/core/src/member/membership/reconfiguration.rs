//! Changes from outside the protocol: new settings, a recreated group, and a cloned or suspended host.

use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::exchange::authentication::Credentials;

use super::{Membership, PendingReset};
use crate::member::event::RegistrationReason;
use crate::member::settings::GroupSettings;

/// Grace period for the old keys after a group is deleted and recreated. It ends early when new
/// keys arrive.
const DELETED_GROUP_GRACE_PERIOD: Duration = Duration::from_secs(30);

impl Membership {
    /// Applies new settings for the same group. Returns `true` if the member re-registers
    /// immediately. Keys and policy stay active.
    ///
    /// Changing the member's identity or protocol invalidates the registration. So does removing
    /// the current key server from the trusted identities. A new certificate triggers a
    /// re-registration after a random delay.
    ///
    /// All remaining changes keep the registration. They apply either immediately or at the next
    /// registration.
    pub(in crate::member) fn reconfigure(
        &mut self,
        now: Instant,
        settings: GroupSettings,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let old = &self.settings;
        let identity_changed =
            old.identity != settings.identity || old.protocol != settings.protocol;
        let servers_changed = old.key_servers != settings.key_servers;
        let ike_settings_changed =
            old.proposals != settings.proposals || old.nat_traversal != settings.nat_traversal;
        let credentials_changed = !are_credentials_equal(&old.credentials, &settings.credentials);
        let uses_certificate = matches!(settings.credentials, Credentials::Certificate(_));
        let may_fix_registration = servers_changed
            || ike_settings_changed
            || old.key_server_identities != settings.key_server_identities
            || credentials_changed;
        let policy_changed = old.bypass != settings.bypass
            || old.direction != settings.direction
            || old.scope != settings.scope;
        if identity_changed {
            // Leave the group, so that the key server can remove the old identity.
            self.leave(now, entropy);
        }
        self.settings = settings;
        if ike_settings_changed && !self.is_registering() {
            // Drop the established IKE SA, which would keep its old algorithms and ports.
            self.session = None;
        }
        self.changed |= policy_changed;
        if servers_changed {
            self.retries.set_servers(&self.settings.key_servers);
        }
        if identity_changed
            || self.is_key_server_untrusted()
            || (may_fix_registration && self.is_unregistered_or_failing())
        {
            self.restart_registration(now, RegistrationReason::Reconfigured);
            return true;
        }
        if credentials_changed && uses_certificate {
            // Drop any established or pending IKE SA, because it authenticates with the old
            // certificate.
            self.session = None;
            self.retries.stop_connecting();
            // Re-register with the new certificate. Otherwise the key server would exclude this
            // member when the old certificate expires. Add jitter, because many members may renew
            // their certificates at once.
            self.register_with_jitter(now, RegistrationReason::CertificateRenewed, entropy);
        }
        false
    }

    /// Re-registers immediately after the group was deleted and recreated with the same ID. The
    /// policy stays active.
    ///
    /// The deletion might have been meant to revoke the old keys. They are therefore removed when
    /// the registration succeeds, or after a short grace period at the latest.
    pub fn handle_group_recreated(&mut self, now: Instant) {
        self.reset = Some(PendingReset::GroupRecreated);
        self.rekey_sa.discard();
        self.keys.schedule_deletion(now + DELETED_GROUP_GRACE_PERIOD, |_| true);
        self.refresh_keys_and_rules(now);
        self.restart_registration(now, RegistrationReason::Reconfigured);
    }

    /// Recovers after this host was restored from a VM snapshot.
    ///
    /// The restored counter values might already have been used with the current keys. This method
    /// therefore discards the traffic keys, the IKE SA and the Rekey SA, and re-registers
    /// immediately. It keeps the policy, so the group's traffic still requires encryption and is
    /// dropped until new keys arrive.
    pub(in crate::member) fn handle_vm_clone(&mut self, now: Instant) {
        self.keys.clear();
        self.rekey_sa.discard();
        self.clock.cancel_query();
        self.transmits.clear();
        self.refresh_keys_and_rules(now);
        self.restart_registration(now, RegistrationReason::Cloned);
    }

    /// Re-registers after the host resumes from suspend. The host might have been cloned, and a
    /// clone needs its own Sender-IDs. Cloning is rare, so the current keys stay in use meanwhile.
    pub(in crate::member) fn handle_suspension(&mut self, now: Instant) {
        if self.registered.is_some() {
            self.restart_registration(now, RegistrationReason::Suspended);
        }
    }

    /// Returns whether this member is registered with a key server that is no longer trusted.
    fn is_key_server_untrusted(&self) -> bool {
        let registered = self.registered.as_ref();
        registered
            .is_some_and(|last| !self.settings.trusts_key_server(last.key_server, &last.identity))
    }

    /// Returns whether the member has never registered or its last attempt failed.
    fn is_unregistered_or_failing(&self) -> bool {
        self.events.has_last_attempt_failed() || self.registered.is_none()
    }

    /// Re-registers immediately over a new IKE SA, starting with the preferred key server.
    pub(super) fn restart_registration(&mut self, now: Instant, reason: RegistrationReason) {
        self.session = None;
        self.retries.clear();
        self.request_registration(now, reason, Duration::ZERO);
    }
}

fn are_credentials_equal(old: &Credentials, new: &Credentials) -> bool {
    match (old, new) {
        (Credentials::PreSharedKey(old), Credentials::PreSharedKey(new)) => old == new,
        (Credentials::Certificate(old), Credentials::Certificate(new)) => old.chain == new.chain,
        (Credentials::PreSharedKey(_), Credentials::Certificate(_))
        | (Credentials::Certificate(_), Credentials::PreSharedKey(_)) => false,
    }
}
