//! The elements of a table's sets.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::packet::Unknown;
use crate::nft::{ListedElement, Set, SetElementBatch, SetOperation, encode_fields};

#[derive(Clone, Default)]
pub(super) struct Sets(BTreeMap<String, Contents>);

#[derive(Clone, Default)]
struct Contents {
    size: Option<usize>,
    timeout: Option<Duration>,
    elements: BTreeMap<Vec<u8>, Element>,
}

#[derive(Clone, Default)]
struct Element {
    expires_at: Option<Instant>,
    packets: u64,
    bytes: u64,
}

impl Element {
    fn is_alive(&self, now: Instant) -> bool {
        self.expires_at.is_none_or(|at| now < at)
    }
}

impl Sets {
    /// Makes `declared` the only sets. Those that exist keep their elements.
    pub(super) fn declare(&mut self, declared: &[Set]) {
        let mut old = std::mem::take(&mut self.0);
        for set in declared {
            let elements = old.remove(&set.name).unwrap_or_default().elements;
            self.0.insert(
                set.name.clone(),
                Contents { size: set.size, timeout: set.timeout, elements },
            );
        }
    }

    /// Ignores the values of maps, which only NAT rules read.
    pub(super) fn apply(&mut self, batch: &SetElementBatch) {
        for (adds, name, changes) in batch.commands() {
            let Some(set) = self.0.get_mut(name) else {
                continue;
            };
            for key in changes.iter().map(|change| encode_fields(&change.key)) {
                if adds {
                    set.elements.entry(key).or_default();
                } else {
                    set.elements.remove(&key);
                }
            }
        }
    }

    pub(super) fn contains(&self, name: &str, key: &[u8], now: Instant) -> Result<bool, Unknown> {
        let set = self.0.get(name).ok_or(Unknown)?;
        Ok(set.elements.get(key).is_some_and(|element| element.is_alive(now)))
    }

    /// Applies a rule's operation for a packet of `length` bytes. Returns false if the set is full.
    pub(super) fn change(
        &mut self,
        name: &str,
        operation: SetOperation,
        key: Vec<u8>,
        length: usize,
        now: Instant,
    ) -> Result<bool, Unknown> {
        let is_new = !self.contains(name, &key, now)?;
        let set = self.0.get_mut(name).ok_or(Unknown)?;
        if operation == SetOperation::Delete {
            set.elements.remove(&key);
            return Ok(true);
        }
        if is_new {
            set.elements.retain(|_, element| element.is_alive(now));
            if set.size.is_some_and(|size| set.elements.len() >= size) {
                return Ok(false);
            }
        }
        let element = set.elements.entry(key).or_default();
        if is_new || operation != SetOperation::Add {
            element.expires_at = set.timeout.map(|timeout| now + timeout);
        }
        if operation == SetOperation::Count {
            element.packets += 1;
            element.bytes += length as u64;
        }
        Ok(true)
    }

    pub(super) fn list(&self, name: &str, now: Instant) -> Option<Vec<ListedElement>> {
        let alive = self.0.get(name)?.elements.iter().filter(|(_, element)| element.is_alive(now));
        let listed = alive.map(|(key, element)| ListedElement {
            key: key.clone(),
            expires_in: element.expires_at.map_or(Duration::ZERO, |at| at - now),
            bytes: element.bytes,
            packets: element.packets,
        });
        Some(listed.collect())
    }
}
