//! Plans the timeline of traffic keys: how many keys each key chain gets, and when each key
//! activates.

use super::RekeyDraft;
use crate::error::PlanError;
use crate::log_time::LogTime;
use crate::rekey::schedule;
use crate::secret::SecretBytes;
use crate::state::command::{NewTrafficKey, RescheduledKey};
use crate::state::traffic_key::{KeyChain, KeyChainSlot};

/// Key chains share one rekey if they are due within their key lifetime divided by this value.
const COALESCE_LIFETIME_DIVISOR: u64 = 20;
/// Maximum time in milliseconds by which a key chain is rekeyed early to share a rekey with other
/// chains.
const MAX_COALESCE_WINDOW_MS: u64 = 1_000;

/// Minimum number of SPIs that a reset skips. A random number below `SKIPPED_SPIS_JITTER` is added.
const MIN_SKIPPED_SPIS: usize = 1_024;
const SKIPPED_SPIS_JITTER: usize = 3_072;

impl RekeyDraft<'_> {
    /// Advances the SPI counter, so that new keys do not reuse the SPIs of keys that members
    /// received after the snapshot. A member would have to drop the old key while other members
    /// still send with it.
    ///
    /// In every release, adding a key is the only way to allocate an SPI. This function therefore
    /// adds empty keys that have already expired.
    pub(super) fn skip_spis(&mut self) {
        let Some(slot) = self.group.associations.chain_slots().next() else {
            return;
        };
        // Prefer an address family that the SA does not encrypt, so that the dummy keys do not
        // consume key numbers.
        let encrypts_ipv6 = slot.association.chains.contains_key(&6);
        let mut random = [0; 2];
        self.entropy.fill(&mut random);
        let extra = usize::from(u16::from_be_bytes(random)) % SKIPPED_SPIS_JITTER;
        let skipped = self.spis.by_ref().take(MIN_SKIPPED_SPIS + extra);
        self.rekey
            .traffic_keys
            .extend(skipped.map(|spi| NewTrafficKey {
                association: slot.association.number,
                family: if encrypts_ipv6 { 4 } else { 6 },
                spi,
                keying_material: SecretBytes::new(Vec::new()),
                activates: LogTime::ZERO,
                ends: LogTime::ZERO.plus_millis(1),
            }));
    }

    /// Adds a first key that activates after `delay_ms`, followed by staged keys, to every active
    /// SA whose number passes `is_selected`.
    pub(super) fn start_chains(
        &mut self,
        delay_ms: u64,
        is_selected: impl Fn(u16) -> bool,
    ) -> Result<(), PlanError> {
        let associations = self.group.associations_after(&self.rekey);
        for slot in associations
            .chain_slots()
            .filter(|it| is_selected(it.association.number))
        {
            let expires_at = self.add_key(&slot, self.time.plus_millis(delay_ms))?;
            self.stage_keys(
                &slot,
                expires_at,
                0,
                usize::from(self.policy.prestaged_keys),
            )?;
        }
        Ok(())
    }

    /// Adds keys to the key chains that are due now or within the coalescing window.
    pub(super) fn extend_due_chains(&mut self) -> Result<(), PlanError> {
        for slot in self.group.associations.chain_slots() {
            let (policy, chain) = (&slot.association.policy, slot.chain);
            let window_ms =
                MAX_COALESCE_WINDOW_MS.min(policy.lifetime_ms / COALESCE_LIFETIME_DIVISOR);
            let horizon = self.time.plus_millis(window_ms);
            if schedule::chain_due_time(self.policy, chain) > horizon {
                continue;
            }
            let mut keys = chain.into_iter().flat_map(KeyChain::keys);
            let usable = keys.any(|key| key.retired.is_none() && key.expires_at() > self.time);
            let last = chain.and_then(KeyChain::last).filter(|_| usable);
            let staged = chain.map_or(0, |chain| chain.staged(horizon).count());
            let target_count = usize::from(self.policy.prestaged_keys);
            match last {
                Some(last) => self.stage_keys(&slot, last.ends, staged, target_count.max(1))?,
                None => {
                    // Activate the key immediately. Members have no usable key and drop traffic
                    // until then.
                    let expires_at = self.add_key(&slot, self.time)?;
                    self.stage_keys(&slot, expires_at, 0, target_count)?;
                }
            }
        }
        Ok(())
    }

    /// Activates the next staged key early in every key chain that passes `is_selected`.
    ///
    /// That key becomes current after the activation delay, and later keys follow at their usual
    /// interval. New keys are added to restore the configured number of staged keys.
    pub(super) fn activate_staged_keys(
        &mut self,
        is_selected: impl Fn(Option<&KeyChain>) -> bool,
    ) -> Result<(), PlanError> {
        let activation_time = self.time_after(self.policy.activation_delay_ms);
        for slot in self.group.associations.chain_slots() {
            let (policy, chain) = (&slot.association.policy, slot.chain);
            if !is_selected(chain) {
                continue;
            }
            // Leave keys unchanged that already activate within the delay, for example because a
            // recent rekey moved them forward.
            let mut last_expiry = None;
            let mut staged = 0;
            for key in chain
                .into_iter()
                .flat_map(|chain| chain.staged(activation_time))
            {
                let activates = last_expiry.map_or(activation_time, |expires_at| {
                    schedule::successor_activation_time(self.policy, expires_at)
                });
                let expires_at = activates.plus_millis(policy.lifetime_ms);
                staged += usize::from(last_expiry.is_some());
                last_expiry = Some(expires_at);
                let spi = key.spi;
                self.rekey.rescheduled.push(RescheduledKey {
                    spi,
                    activates,
                    ends: expires_at,
                });
            }
            let last_expiry = match last_expiry {
                Some(expires_at) => expires_at,
                None => self.add_key(&slot, activation_time)?,
            };
            self.stage_keys(
                &slot,
                last_expiry,
                staged,
                usize::from(self.policy.prestaged_keys),
            )?;
        }
        Ok(())
    }

    /// Appends keys after the key that expires at `last_expiry`, until `target_count` keys are
    /// staged.
    fn stage_keys(
        &mut self,
        slot: &KeyChainSlot<'_>,
        mut last_expiry: LogTime,
        staged: usize,
        target_count: usize,
    ) -> Result<(), PlanError> {
        let earliest = self.time_after(self.policy.activation_delay_ms);
        for _ in staged..target_count {
            last_expiry = self.add_key(
                slot,
                schedule::successor_activation_time(self.policy, last_expiry).max(earliest),
            )?;
        }
        Ok(())
    }

    /// Adds one traffic key and returns its expiry time.
    fn add_key(
        &mut self,
        slot: &KeyChainSlot<'_>,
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
