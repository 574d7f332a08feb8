//! A member's Rekey SAs for one group: installation, replacement and expiry.

mod gsa_rekey;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::Secret;
use crate::exchange::delivery::{InbandRekey, Registration, SaDeletions};
use crate::keys::tree::WorkingKeyPath;
use crate::wire::private::PrivateUseMode;
use crate::wire::{GroupSecurityAssociation, Header, RekeySpi};

use super::error::RekeyError;
use super::rekey_sa::RekeySa;
use super::{content, time};

pub use gsa_rekey::{AcceptedRekey, RekeyOutcome};

/// Maximum number of Rekey SAs kept at once: the active SA, its successor and recently replaced
/// SAs.
const MAX_REKEY_SAS: usize = 4;

/// Maximum number of SPIs to remember for upcoming Rekey SAs. The key server announces these SPIs
/// in advance.
const MAX_ANNOUNCED_SPIS: usize = 16;

/// Retention period for a replaced or deleted Rekey SA. During this period, the member still
/// acknowledges retransmissions of the SA's last rekey.
const RETIRED_SA_RETENTION: Duration = Duration::from_secs(60);

/// A member's GSA_REKEY receiver, which holds the Rekey SAs of one group.
pub struct Receiver {
    /// The Rekey SAs, oldest first.
    sas: Vec<RekeySa>,
    working_key_path: WorkingKeyPath,
    acknowledgement: Option<(u64, Secret)>,
    announced_spis: BTreeSet<RekeySpi>,
    /// How long a replaced or deleted SA stays usable. This is the latest Deactivation Time Delay
    /// (DTD) received from the key server.
    deactivation_delay: Duration,
    /// Whether to decode getvpn's protocol extensions in the key server's messages.
    private: PrivateUseMode,
    rejected_policy: Option<GroupSecurityAssociation>,
}

/// A member's rekey progress: the newest Rekey SA and the next expected Message ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RekeyPosition {
    /// The SPI of the newest Rekey SA.
    pub spi: RekeySpi,
    /// The lowest acceptable Message ID, or `None` if the IDs are exhausted.
    pub next_message_id: Option<u32>,
}

impl Receiver {
    /// Creates a receiver from a registration result. Moves the LKH keys out of `registration` and
    /// copies the other keys. Returns `None` if the group has no Rekey SA.
    ///
    /// # Errors
    ///
    /// [`RekeyError::Setup`] if the policy, keys and AUTH_KEY are inconsistent.
    pub fn from_registration(
        now: Instant,
        registration: &mut Registration,
    ) -> Result<Option<Self>, RekeyError> {
        let sa =
            content::rekey_sa_from_registration(now, registration).map_err(RekeyError::Setup)?;
        let Some(sa) = sa else {
            return Ok(None);
        };
        let mut receiver = Self {
            sas: Vec::new(),
            working_key_path: WorkingKeyPath::default(),
            acknowledgement: None,
            announced_spis: BTreeSet::new(),
            deactivation_delay: Duration::ZERO,
            private: registration.private,
            rejected_policy: None,
        };
        receiver.apply_registration(now, sa, registration);
        Ok(Some(receiver))
    }

    /// Takes the group policy from the last rekey that failed with [`RekeyError::Content`] or
    /// [`RekeyError::Excluded`], if any.
    ///
    /// The caller needs this policy to fail closed. The policy is authentic and lists the traffic
    /// to encrypt. That traffic must not be sent as plaintext, even though there are no usable
    /// keys.
    pub fn take_rejected_policy(&mut self) -> Option<GroupSecurityAssociation> {
        self.rejected_policy.take()
    }

    /// Returns the newest Rekey SA's SPI and next expected Message ID, or `None` if there is no
    /// Rekey SA.
    pub fn rekey_position(&self) -> Option<RekeyPosition> {
        self.sas.last().map(|sa| RekeyPosition { spi: sa.spi, next_message_id: sa.next_message_id })
    }

    /// Returns whether a registration response is stale, meaning that the member has already
    /// processed a newer rekey.
    ///
    /// A stale response has two possible causes. To distinguish them, compare
    /// [`Self::rekey_position`] before and after registering:
    ///
    /// * If the position changed, a rekey overtook the response. Applying the response, or a
    ///   retransmission of it, would restore deleted keys. Register again.
    /// * If the position did not change, the key servers were rolled back, for example to a backup.
    ///   Create a new receiver with [`Self::from_registration`].
    pub fn is_newer_than(&self, registration: &Registration) -> bool {
        let Some(policy) = registration.gsa.rekey_sa_policy() else {
            return false;
        };
        let first_message_id = policy.initial_message_id.unwrap_or(0);
        let newest = self.sas.last().map(|sa| sa.spi);
        self.sas.iter().any(|sa| {
            let up_to_date = sa.next_message_id.is_none_or(|next| next <= first_message_id);
            sa.spi == policy.spi && (newest != Some(sa.spi) || !up_to_date)
        })
    }

    /// Updates the receiver after the member has registered again. Call [`Self::is_newer_than`]
    /// first to detect a stale response.
    ///
    /// Never lowers a Rekey SA's next expected Message ID (RFC 9838 §2.4.1.4). The response may
    /// carry a lower ID if a rekey arrived during registration.
    ///
    /// # Errors
    ///
    /// [`RekeyError::Setup`]. The receiver is left unchanged.
    pub fn handle_registration(
        &mut self,
        now: Instant,
        registration: &mut Registration,
    ) -> Result<(), RekeyError> {
        let sa = content::rekey_sa_from_registration(now, registration)
            .and_then(|sa| sa.ok_or("the registration has no Rekey SA"))
            .map_err(RekeyError::Setup)?;
        self.apply_registration(now, sa, registration);
        Ok(())
    }

    /// Applies the Rekey SA additions and deletions from an authenticated GSA_INBAND_REKEY. Returns
    /// the SPI of the new Rekey SA, if any. The new SA inherits the current signature verification
    /// key.
    ///
    /// # Errors
    ///
    /// [`RekeyError::Setup`]. The receiver is left unchanged.
    pub fn handle_inband_rekey(
        &mut self,
        now: Instant,
        rekey: &InbandRekey,
    ) -> Result<Option<RekeySpi>, RekeyError> {
        let new = content::rekey_sa_from_inband_rekey(now, self.sas.last(), rekey)
            .map_err(RekeyError::Setup)?;
        if let Some(gsa) = &rekey.gsa {
            self.store_next_spis_and_deactivation_delay(gsa);
        }
        let spi = new.as_ref().map(|sa| sa.spi);
        if let Some(new) = new {
            self.install_rekey_sa(now, new);
        }
        self.retire_deleted_sas(now, &rekey.deletes, &rekey.deleted_rekey_sas);
        Ok(spi)
    }

    fn apply_registration(&mut self, now: Instant, sa: RekeySa, registration: &mut Registration) {
        self.private = registration.private;
        self.store_next_spis_and_deactivation_delay(&registration.gsa);
        self.working_key_path = std::mem::take(&mut registration.working_key_path);
        let key = &registration.acknowledgement_key;
        self.acknowledgement = registration.registration_id.map(|id| (id, key.clone_secret()));
        self.install_rekey_sa(now, sa);
    }

    /// Installs a new Rekey SA. The older SAs stop accepting rekeys after the group's Deactivation
    /// Time Delay.
    fn install_rekey_sa(&mut self, now: Instant, mut sa: RekeySa) {
        if let Some(index) = self.sas.iter().position(|known| known.spi == sa.spi) {
            let known = self.sas.remove(index);
            sa.inherit_replay_state(known);
        }
        let retires_at = now + self.deactivation_delay;
        for old in &mut self.sas {
            old.retires_at =
                Some(old.retires_at.map_or(retires_at, |earlier| earlier.min(retires_at)));
        }
        if self.sas.len() >= MAX_REKEY_SAS {
            self.sas.remove(0);
        }
        self.announced_spis.remove(&sa.spi);
        self.sas.push(sa);
    }

    fn store_next_spis_and_deactivation_delay(&mut self, gsa: &GroupSecurityAssociation) {
        if let Some(policy) = gsa.rekey_sa_policy() {
            for spi in policy.next_spis.iter().take(MAX_ANNOUNCED_SPIS) {
                if self.announced_spis.len() < MAX_ANNOUNCED_SPIS {
                    self.announced_spis.insert(*spi);
                }
            }
        }
        let group_wide = gsa.group_wide.as_ref();
        let delay_seconds = group_wide.and_then(|policy| policy.deactivation_delay_seconds);
        self.deactivation_delay = match delay_seconds {
            Some(seconds) => Duration::from_secs(seconds.into()),
            // The policy does not specify how long deleted SAs stay usable. For a third-party key
            // server, the default is zero (RFC 9838 §4.4.3.1.1).
            None if self.private == PrivateUseMode::ThirdParty => Duration::ZERO,
            None => self.deactivation_delay,
        };
    }

    /// Retires the deleted Rekey SAs so that they accept no new messages.
    fn retire_deleted_sas(
        &mut self,
        now: Instant,
        deletes: &SaDeletions,
        deleted_spis: &[RekeySpi],
    ) {
        for sa in &mut self.sas {
            if deletes.excluded || deleted_spis.contains(&sa.spi) {
                sa.retires_at = Some(now);
            }
        }
    }

    /// Returns whether an IKE message belongs to this group. Its SPI must match an installed Rekey
    /// SA, or be reserved by the key server for an upcoming one. `message` excludes the non-ESP
    /// marker.
    pub fn matches_message_spi(&self, message: &[u8]) -> bool {
        Header::parse(message).is_ok_and(|header| {
            let spi = header.rekey_spi();
            self.sas.iter().any(|sa| sa.spi == spi) || self.announced_spis.contains(&spi)
        })
    }

    /// Builds a query that asks the key server for the group clock (pseudotime). The result
    /// excludes the non-ESP marker. Returns `None` if the member has no registration ID or no Rekey
    /// SA.
    ///
    /// `nonce` must be random. `estimate_ms` is the member's estimate of the current pseudotime.
    pub fn build_pseudotime_query(&self, nonce: u64, estimate_ms: u64) -> Option<Vec<u8>> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        time::build_time_query(self.sas.last()?.spi, *registration_id, nonce, estimate_ms, key).ok()
    }

    /// Builds a query that asks the key server whether this member is still registered and up to
    /// date. `nonce` must be random. The result excludes the non-ESP marker.
    ///
    /// Returns `None` if there is no Rekey SA or the key server is a third-party implementation.
    pub fn build_registration_check(&self, nonce: u64) -> Option<Vec<u8>> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        let sa = self.active_sa()?;
        time::build_registration_check(sa.spi, sa.next_message_id?, *registration_id, nonce, key)
            .ok()
    }

    /// Parses the key server's response to a registration status query. The response must echo
    /// `nonce`. `message` excludes the non-ESP marker.
    pub fn parse_registration_check_response(
        &self,
        nonce: u64,
        message: &[u8],
    ) -> Option<time::RegistrationCheckResponse> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        time::parse_registration_check_response(message, *registration_id, nonce, key)
    }

    /// Parses a time response and returns the group clock (pseudotime) in milliseconds. The
    /// response must echo `nonce`. `message` excludes the non-ESP marker.
    pub fn parse_pseudotime_response(&self, nonce: u64, message: &[u8]) -> Option<u64> {
        let (registration_id, key) = self.acknowledgement.as_ref()?;
        time::parse_time_response(message, *registration_id, nonce, key)
    }

    /// Removes Rekey SAs that have expired or are no longer needed after being replaced or deleted.
    /// Also discards fragments whose reassembly has timed out.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.sas.retain(|sa| rekey_sa_removal_time(sa) > now);
        for sa in &mut self.sas {
            sa.handle_timeout(now);
        }
    }

    /// Returns the deadline and name of the next timer. Call [`Self::handle_timeout`] at that
    /// deadline.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let sas = || self.sas.iter();
        let removals = sas().map(|sa| (rekey_sa_removal_time(sa), "end of a Rekey SA"));
        let fragments = sas().filter_map(|sa| Some((sa.reassembly_deadline()?, "reassembly")));
        removals.chain(fragments).min()
    }

    /// Returns the expiry time of the newest active Rekey SA, if any. The member must register
    /// again before that time.
    pub fn expires_at(&self) -> Option<Instant> {
        self.active_sa().map(|sa| sa.expires_at)
    }

    /// Returns the SPI of the newest active Rekey SA.
    pub fn active_spi(&self) -> Option<RekeySpi> {
        self.active_sa().map(|sa| sa.spi)
    }

    fn active_sa(&self) -> Option<&RekeySa> {
        self.sas.iter().rfind(|sa| sa.retires_at.is_none())
    }
}

/// Returns the time at which a Rekey SA can be removed.
fn rekey_sa_removal_time(sa: &RekeySa) -> Instant {
    match sa.retires_at {
        Some(retires_at) => sa.expires_at.min(retires_at + RETIRED_SA_RETENTION),
        None => sa.expires_at,
    }
}
