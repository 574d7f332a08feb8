//! Plans the timeline of traffic keys: how many keys each key chain gets, and when each key
//! activates.

use super::Draft;
use crate::error::PlanError;
use crate::log_time::LogTime;
use crate::rekey::schedule;
use crate::secret::SecretBytes;
use crate::state::command::{NewTrafficKey, Rescheduled};
use crate::state::traffic_key::{Chain, Slot};

/// Key chains share one rekey if they are due within their key lifetime divided by this value.
const TOGETHER_FRACTION: u64 = 20;
/// Maximum time in milliseconds by which a key chain is rekeyed early to share a rekey with other
/// chains.
const TOGETHER_MS: u64 = 1_000;

/// Minimum number of SPIs that a reset skips. A random number below `SKIPPED_SPIS_JITTER` is added.
const MIN_SKIPPED_SPIS: usize = 1_024;
const SKIPPED_SPIS_SPREAD: usize = 3_072;

impl Draft<'_> {
    /// Advances the SPI counter, so that new keys do not reuse the SPIs of keys that members
    /// received after the snapshot. A member would have to drop the old key while other members
    /// still send with it.
    ///
    /// In every release, adding a key is the only way to allocate an SPI. This function therefore
    /// adds empty keys that have already expired.
    pub(super) fn skip_spis(&mut self) {
        let Some(slot) = self.group.associations.slots().next() else {
            return;
        };
        // Prefer an address family that the SA does not encrypt, so that the dummy keys do not
        // consume key numbers.
        let encrypts_ipv6 = slot.association.chains.contains_key(&6);
        let mut random = [0; 2];
        self.entropy.fill(&mut random);
        let extra = usize::from(u16::from_be_bytes(random)) % SKIPPED_SPIS_SPREAD;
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
    pub(super) fn begin_chains(
        &mut self,
        delay_ms: u64,
        wanted: impl Fn(u16) -> bool,
    ) -> Result<(), PlanError> {
        let associations = self.group.associations_after(&self.rekey);
        for slot in associations
            .slots()
            .filter(|it| wanted(it.association.number))
        {
            let ends = self.add(&slot, self.time.plus_millis(delay_ms))?;
            self.stage(&slot, ends, 0, usize::from(self.policy.prestaged_keys))?;
        }
        Ok(())
    }

    /// Adds keys to the key chains that are due now or within the coalescing window.
    pub(super) fn due_chains(&mut self) -> Result<(), PlanError> {
        for slot in self.group.associations.slots() {
            let (policy, chain) = (&slot.association.policy, slot.chain);
            let together = TOGETHER_MS.min(policy.lifetime_ms / TOGETHER_FRACTION);
            let horizon = self.time.plus_millis(together);
            if schedule::chain_due(self.policy, chain) > horizon {
                continue;
            }
            let mut keys = chain.into_iter().flat_map(Chain::keys);
            let usable = keys.any(|key| key.retired.is_none() && key.gone() > self.time);
            let last = chain.and_then(Chain::last).filter(|_| usable);
            let staged = chain.map_or(0, |chain| chain.staged(horizon).count());
            let wanted = usize::from(self.policy.prestaged_keys);
            match last {
                Some(last) => self.stage(&slot, last.ends, staged, wanted.max(1))?,
                None => {
                    // Activate the key immediately. Members have no usable key and drop traffic
                    // until then.
                    let ends = self.add(&slot, self.time)?;
                    self.stage(&slot, ends, 0, wanted)?;
                }
            }
        }
        Ok(())
    }

    /// Activates the next staged key early in every key chain that passes `is_selected`.
    ///
    /// That key becomes current after the activation delay, and later keys follow at their usual
    /// interval. New keys are added to restore the configured number of staged keys.
    pub(super) fn bring_forward(
        &mut self,
        wanted: impl Fn(Option<&Chain>) -> bool,
    ) -> Result<(), PlanError> {
        let soon = self.after(self.policy.activation_delay_ms);
        for slot in self.group.associations.slots() {
            let (policy, chain) = (&slot.association.policy, slot.chain);
            if !wanted(chain) {
                continue;
            }
            // Leave keys unchanged that already activate within the delay, for example because a
            // recent rekey moved them forward.
            let mut last = None;
            let mut staged = 0;
            for key in chain.into_iter().flat_map(|chain| chain.staged(soon)) {
                let activates = last.map_or(soon, |ends| schedule::succession(self.policy, ends));
                let ends = activates.plus_millis(policy.lifetime_ms);
                staged += usize::from(last.is_some());
                last = Some(ends);
                let spi = key.spi;
                self.rekey.rescheduled.push(Rescheduled {
                    spi,
                    activates,
                    ends,
                });
            }
            let last = match last {
                Some(ends) => ends,
                None => self.add(&slot, soon)?,
            };
            self.stage(&slot, last, staged, usize::from(self.policy.prestaged_keys))?;
        }
        Ok(())
    }

    /// Appends keys after the key that expires at `last_expiry`, until `target_count` keys are
    /// staged.
    fn stage(
        &mut self,
        slot: &Slot<'_>,
        mut last: LogTime,
        staged: usize,
        wanted: usize,
    ) -> Result<(), PlanError> {
        let earliest = self.after(self.policy.activation_delay_ms);
        for _ in staged..wanted {
            last = self.add(slot, schedule::succession(self.policy, last).max(earliest))?;
        }
        Ok(())
    }

    /// Adds one traffic key and returns its expiry time.
    fn add(&mut self, slot: &Slot<'_>, activates: LogTime) -> Result<LogTime, PlanError> {
        let spi = self.spis.next().ok_or(PlanError::NumbersExhausted)?;
        let policy = &slot.association.policy;
        let ends = activates.plus_millis(policy.lifetime_ms);
        let octets = policy.encryption.keying_material_octets();
        self.rekey.traffic_keys.push(NewTrafficKey {
            association: slot.association.number,
            family: slot.family,
            spi,
            keying_material: SecretBytes::random(octets, self.entropy),
            activates,
            ends,
        });
        Ok(ends)
    }
}
