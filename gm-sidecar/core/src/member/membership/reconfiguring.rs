//! New settings for a running membership: what changes at once, and what makes it register again.

use std::time::{Duration, Instant};

use gikev2::Entropy;
use gikev2::exchange::authentication::Credentials;

use super::Membership;
use crate::member::event::RegistrationReason;
use crate::member::key_servers::KeyServerList;
use crate::member::settings::GroupSettings;

/// How long the keys of a group that was deleted are used while the one made in its place has none for us yet.
const LAST_USE: Duration = Duration::from_secs(30);

impl Membership {
    /// Takes over `settings`, which are of the same group; whether the membership registers again because of them.
    ///
    /// Keys and policy stay in force. A registration is void when we go by another name or protocol, or when the key server that
    /// made it is not one we would listen to now. Another certificate makes another registration soon. Other new credentials,
    /// key servers and lists do not touch it: they are used from the next registration on, or at once.
    pub(in crate::member) fn reconfigure(
        &mut self,
        now: Instant,
        settings: GroupSettings,
        entropy: &mut dyn Entropy,
    ) -> bool {
        let old = &self.settings;
        let renamed = old.identity != settings.identity || old.protocol != settings.protocol;
        let moved = old.key_servers != settings.key_servers;
        let opens_otherwise =
            old.proposals != settings.proposals || old.nat_traversal != settings.nat_traversal;
        let proven_otherwise = !same_credentials(&old.credentials, &settings.credentials);
        let certified = matches!(settings.credentials, Credentials::Certificate(_));
        let helps = moved
            || opens_otherwise
            || old.key_server_identities != settings.key_server_identities
            || proven_otherwise;
        let applies = old.bypass != settings.bypass || old.direction != settings.direction;
        if renamed {
            // The key server may forget the old name now.
            self.leave(now, entropy);
        }
        self.settings = settings;
        if opens_otherwise && !self.is_registering() {
            // An IKE SA that is up keeps its protection and its ports.
            self.session = None;
        }
        self.changed |= applies;
        if moved {
            self.servers = KeyServerList::new(self.settings.key_servers.clone());
        }
        if renamed || self.is_distrusted() || (helps && self.is_waiting_in_vain()) {
            self.start_over(now, RegistrationReason::Reconfigured);
            return true;
        }
        if proven_otherwise && certified {
            // An IKE SA that is up, or being made, was proven by the other certificate.
            self.session = None;
            self.wanted = None;
            // The key server excludes us when that certificate ends. Many members may have new ones at once.
            self.register_soon(now, RegistrationReason::CertificateRenewed, entropy);
        }
        false
    }

    /// The group was deleted and made again under its number. What it protects stays protected. Our keys are of the earlier
    /// group, and may be why it was deleted: they end with the registration that begins now, or soon without one.
    pub fn begin_anew(&mut self, now: Instant) {
        self.made_anew = true;
        self.receiver = None;
        self.rekey_soft = None;
        self.keys.delete(now + LAST_USE, |_| true);
        self.settle(now);
        self.start_over(now, RegistrationReason::Reconfigured);
    }

    /// Whether the key server of the last registration is none we would listen to now.
    fn is_distrusted(&self) -> bool {
        let registered = self.registered.as_ref();
        registered.is_some_and(|last| !self.settings.trusts(last.key_server, &last.identity))
    }

    /// Whether a registration is tried, or waited for, that has not succeeded so far.
    fn is_waiting_in_vain(&self) -> bool {
        self.statistics.last_failure.is_some() || self.registered.is_none()
    }

    /// Registers at once, over a new IKE SA and with the preferred key server first.
    pub(super) fn start_over(&mut self, now: Instant, reason: RegistrationReason) {
        self.session = None;
        self.wanted = None;
        self.next_attempt = None;
        self.servers.restart();
        self.back_off.reset();
        self.request_registration(now, reason, Duration::ZERO);
    }
}

fn same_credentials(old: &Credentials, new: &Credentials) -> bool {
    match (old, new) {
        (Credentials::PreSharedKey(old), Credentials::PreSharedKey(new)) => old == new,
        (Credentials::Certificate(old), Credentials::Certificate(new)) => old.chain == new.chain,
        (Credentials::PreSharedKey(_), Credentials::Certificate(_))
        | (Credentials::Certificate(_), Credentials::PreSharedKey(_)) => false,
    }
}
