//! Decides how many traffic keys each SA gets, and when each key activates.

use super::RekeyDraft;
use crate::error::PlanError;
use crate::log_time::LogTime;
use crate::rekey::schedule;
use crate::secret::SecretBytes;
use crate::state::command::{NewTrafficKey, RescheduledKey};
use crate::state::traffic_key::{KeyChain, RequiredKeyChain};

/// Divisor for the rekey coalescing window: `window = key lifetime / divisor`. SAs that need a new
/// key within the window share one rekey.
const REKEY_COALESCING_WINDOW_DIVISOR: u64 = 20;
/// Maximum time by which an SA's rekey is brought forward, in milliseconds. Rekeying early lets
/// several SAs share one message.
const MAX_REKEY_COALESCING_WINDOW_MS: u64 = 1_000;

/// Minimum number of SPIs to skip if the key server may have been restored from a disk or VM
/// snapshot. Members may still use SPIs that were allocated after the snapshot. A random number
/// below `SPI_SKIP_JITTER` is added.
const MIN_SPIS_TO_SKIP_AFTER_RESTORE: usize = 1_024;
const SPI_SKIP_JITTER: usize = 3_072;

impl RekeyDraft<'_> {
    /// Skips ahead in the SPI sequence, in case the state was restored from an old disk or VM
    /// snapshot.
    ///
    /// Members may hold keys that are newer than the snapshot. Reusing such a key's SPI would
    /// overwrite a key that is still in use.
    ///
    /// No key server release can consume an SPI without adding a key. This method therefore adds an
    /// expired dummy key for each skipped SPI.
    pub(super) fn skip_spis(&mut self) {
        let Some(slot) = self.group.associations.required_key_chains().next() else {
            return;
        };
        // Each skipped SPI needs an expired dummy key, which could shift the numbering of the real
        // keys. An SA numbers its IPv4 and IPv6 keys separately. If the SA uses only one IP
        // version, add the dummy keys to the other.
        let encrypts_ipv6 = slot.association.chains.contains_key(&6);
        let mut random = [0; 2];
        self.entropy.fill(&mut random);
        let extra = usize::from(u16::from_be_bytes(random)) % SPI_SKIP_JITTER;
        let skipped = self.spis.by_ref().take(MIN_SPIS_TO_SKIP_AFTER_RESTORE + extra);
        self.rekey.traffic_keys.extend(skipped.map(|spi| NewTrafficKey {
            association: slot.association.number,
            family: if encrypts_ipv6 { 4 } else { 6 },
            spi,
            keying_material: SecretBytes::new(Vec::new()),
            activates: LogTime::ZERO,
            ends: LogTime::ZERO.plus_millis(1),
        }));
    }

    /// Generates the initial traffic keys of each active SA whose number passes `is_selected`.
    ///
    /// Each SA gets one key that activates after `delay_ms`. It also gets the future keys that
    /// members receive in advance.
    pub(super) fn generate_initial_traffic_keys(
        &mut self,
        delay_ms: u64,
        is_selected: impl Fn(u16) -> bool,
    ) -> Result<(), PlanError> {
        let associations = self.group.security_associations_after_rekey(&self.rekey);
        for slot in
            associations.required_key_chains().filter(|it| is_selected(it.association.number))
        {
            let expires_at = self.add_traffic_key(&slot, self.time.plus_millis(delay_ms))?;
            self.add_future_keys(&slot, expires_at, 0, usize::from(self.policy.prestaged_keys))?;
        }
        Ok(())
    }

    /// Generates more traffic keys for the SAs that need them. Includes SAs that will need keys
    /// shortly, so that they share this rekey.
    pub(super) fn replenish_traffic_keys(&mut self) -> Result<(), PlanError> {
        for slot in self.group.associations.required_key_chains() {
            let policy = &slot.association.policy;
            let chain = slot.chain;
            let window_ms = MAX_REKEY_COALESCING_WINDOW_MS
                .min(policy.lifetime_ms / REKEY_COALESCING_WINDOW_DIVISOR);
            let horizon = self.time.plus_millis(window_ms);
            if schedule::next_key_due_time(self.policy, chain) > horizon {
                continue;
            }
            let mut keys = chain.into_iter().flat_map(KeyChain::keys);
            let usable = keys.any(|key| key.retired.is_none() && key.expires_at() > self.time);
            let last = chain.and_then(KeyChain::newest_key).filter(|_| usable);
            let staged = chain.map_or(0, |chain| chain.upcoming_keys(horizon).count());
            let target_count = usize::from(self.policy.prestaged_keys);
            match last {
                Some(last) => {
                    self.add_future_keys(&slot, last.ends, staged, target_count.max(1))?
                }
                None => {
                    // Add a key that activates immediately. The SA has no usable key, so members
                    // are dropping traffic.
                    let expires_at = self.add_traffic_key(&slot, self.time)?;
                    self.add_future_keys(&slot, expires_at, 0, target_count)?;
                }
            }
        }
        Ok(())
    }

    /// Switches the selected SAs to their next traffic key ahead of schedule.
    ///
    /// The next key becomes current after the activation delay. Later keys follow at the usual
    /// interval. New keys are generated to maintain the configured number of pre-staged keys.
    pub(super) fn activate_staged_keys(
        &mut self,
        is_selected: impl Fn(Option<&KeyChain>) -> bool,
    ) -> Result<(), PlanError> {
        let activation_time = self.time_after_delay(self.policy.activation_delay_ms);
        for slot in self.group.associations.required_key_chains() {
            let policy = &slot.association.policy;
            let chain = slot.chain;
            if !is_selected(chain) {
                continue;
            }
            // Reschedule the future keys so that the first one activates at `activation_time`. Skip
            // keys that already activate by then, such as those from a recent rekey.
            let mut last_expiry = None;
            let mut staged = 0;
            for key in chain.into_iter().flat_map(|chain| chain.upcoming_keys(activation_time)) {
                let activates = last_expiry.map_or(activation_time, |expires_at| {
                    schedule::next_key_activation_time(self.policy, expires_at)
                });
                let expires_at = activates.plus_millis(policy.lifetime_ms);
                staged += usize::from(last_expiry.is_some());
                last_expiry = Some(expires_at);
                let spi = key.spi;
                self.rekey.rescheduled.push(RescheduledKey { spi, activates, ends: expires_at });
            }
            let last_expiry = match last_expiry {
                Some(expires_at) => expires_at,
                None => self.add_traffic_key(&slot, activation_time)?,
            };
            self.add_future_keys(
                &slot,
                last_expiry,
                staged,
                usize::from(self.policy.prestaged_keys),
            )?;
        }
        Ok(())
    }

    /// Generates future traffic keys until the SA has `target_count` of them. `last_expiry` is the
    /// expiry time of the newest existing key.
    fn add_future_keys(
        &mut self,
        slot: &RequiredKeyChain<'_>,
        mut last_expiry: LogTime,
        staged: usize,
        target_count: usize,
    ) -> Result<(), PlanError> {
        // If the rekey is late, shorten the activation delay, so that the new key activates before
        // the old key expires.
        let halfway = self.time.plus_millis(last_expiry.millis_since(self.time) / 2);
        let earliest = self.time_after_delay(self.policy.activation_delay_ms).min(halfway);
        for _ in staged..target_count {
            last_expiry = self.add_traffic_key(
                slot,
                schedule::next_key_activation_time(self.policy, last_expiry).max(earliest),
            )?;
        }
        Ok(())
    }

    /// Adds one traffic key and returns its expiry time.
    fn add_traffic_key(
        &mut self,
        slot: &RequiredKeyChain<'_>,
        activates: LogTime,
    ) -> Result<LogTime, PlanError> {
        let spi = self.spis.next().ok_or(PlanError::NumbersExhausted)?;
        let policy = &slot.association.policy;
        let expires_at = activates.plus_millis(policy.lifetime_ms);
        let key_len = policy.encryption.keying_material_bytes();
        self.rekey.traffic_keys.push(NewTrafficKey {
            association: slot.association.number,
            family: slot.family,
            spi,
            keying_material: SecretBytes::random(key_len, self.entropy),
            activates,
            ends: expires_at,
        });
        Ok(expires_at)
    }
}
