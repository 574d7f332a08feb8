//! The order of the keys of one SA and IP version.
//!
//! A key gets its position from the message that brings it. Only a message that lists two keys in
//! the other order moves one. No change of a time does.

use std::time::{Duration, Instant};

use super::TrafficKey;
use super::schedule::{Deadlines, schedule};
use crate::esp::Spi;

/// The keys, oldest first.
#[derive(Default)]
pub(super) struct KeyChain(Vec<TrafficKey>);

impl KeyChain {
    pub(super) fn iter(&self) -> impl Iterator<Item = &TrafficKey> {
        self.0.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut TrafficKey> {
        self.0.iter_mut()
    }

    pub(super) fn successors(&self, spi: Spi) -> impl Iterator<Item = &TrafficKey> {
        self.iter().skip_while(move |key| key.spi != spi).skip(1)
    }

    /// Returns the keys with their deadlines, newest first.
    pub(super) fn schedule(
        &self,
        deactivation_delay: Option<Duration>,
    ) -> impl Iterator<Item = (&TrafficKey, Deadlines)> {
        let keys = self.0.iter().rev();
        keys.clone().zip(schedule(keys.map(|key| &key.times), deactivation_delay))
    }

    /// Updates the known keys of a message in place. Any other key becomes the newest, except that
    /// it precedes the message's later keys, and valid keys that both activate and expire later.
    pub(super) fn install(&mut self, mut listed: Vec<TrafficKey>) {
        // Our key servers list keys oldest first. Others need not.
        listed.sort_by_key(|key| {
            let it = key.times.announced;
            (it.activates, (!it.replaceable).then_some((it.expires, key.spi)))
        });
        let mut listed = listed.into_iter();
        while let Some(new) = listed.next() {
            let follows = |old: &TrafficKey| {
                listed.as_slice().iter().any(|it| it.spi == old.spi)
                    || (!old.times.is_withdrawn()
                        && old.activation() > new.activation()
                        && old.times.announced.expires >= new.times.announced.expires)
            };
            let position = self.iter().position(follows).unwrap_or(self.0.len());
            match self.0.iter().position(|it| it.spi == new.spi) {
                Some(known) => {
                    // The position was a guess if the key server's clock had jumped.
                    let later = listed
                        .as_slice()
                        .iter()
                        .filter(|it| it.times.announced.activates > new.times.announced.activates);
                    let later =
                        later.filter_map(|it| self.iter().position(|old| old.spi == it.spi));
                    let position = later.fold(known, usize::min);
                    self.0.remove(known);
                    self.0.insert(position, new);
                }
                None => self.0.insert(position, new),
            }
        }
    }

    /// Interleaves the keys of an SA that a new access list has joined with this one.
    pub(super) fn merge(&mut self, other: Self) {
        let mut own = std::mem::take(&mut self.0).into_iter().peekable();
        for key in other.0 {
            self.0.extend(std::iter::from_fn(|| {
                own.next_if(|it| it.activation() <= key.activation())
            }));
            self.0.push(key);
        }
        self.0.extend(own);
    }

    /// Returns whether a key is left.
    pub(super) fn retain(&mut self, keeps: impl Fn(&TrafficKey) -> bool) -> bool {
        self.0.retain(keeps);
        !self.0.is_empty()
    }

    /// Prepares the switch to the key of a new epoch at `activation`. If the old keys end before
    /// then, the new one starts early, because peers can decrypt with it as soon as they have it.
    pub(super) fn start_epoch(
        &mut self,
        now: Instant,
        activation: Instant,
        deactivation_delay: Option<Duration>,
    ) {
        // After two resets in quick succession, other members might lack the key of the first.
        for TrafficKey { times, starts_epoch, .. } in &mut self.0 {
            if *starts_epoch && times.deleted.is_some() && times.start() > now {
                times.retired = Some(now);
            }
        }
        let from_new =
            self.schedule(deactivation_delay).skip_while(|(key, _)| key.activation() != activation);
        let old = from_new.skip(1).filter(|(_, it)| it.start_sending < it.stop_sending);
        // Leave time for packets in flight before peers delete a key.
        let margin = deactivation_delay.unwrap_or_default();
        let ends =
            old.filter_map(|(_, it)| Some(it.stop_sending.min(it.delete.checked_sub(margin)?)));
        let end = ends.fold(now, Instant::max);
        for key in self.iter_mut().filter(|key| key.activation() == activation) {
            (key.times.early_start, key.starts_epoch) = ((end < activation).then_some(end), true);
        }
    }
}
