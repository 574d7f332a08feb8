//! The elements of sets and maps: changes to them, and the form in which the kernel lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use gm_core::ip::Family;
use gm_core::ip::flow::SocketPair;

use super::expression::write_joined;
use super::with_family;

/// Size of the longest key: two IPv6 addresses, a protocol and two ports.
const MAX_KEY_BYTES: usize = 44;

/// One component of a concatenated nftables key or value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ElementField {
    Address(IpAddr),
    Protocol(u8),
    Port(u16),
    /// An index produced by the nftables `numgen` (number generator) expression.
    Index(u32),
    Spi(u32),
}

/// The value of an nftables map element.
pub enum ElementValue {
    /// No value. Set elements have only a key.
    None,
    Fields(Vec<ElementField>),
    /// A `goto` verdict to the named chain.
    Goto(String),
}

pub struct ElementChange {
    set: String,
    pub key: Vec<ElementField>,
    /// The value to store, or `None` to delete the element.
    pub value: Option<ElementValue>,
}

/// A batch of changes to nftables sets and maps, applied atomically.
#[derive(Default)]
pub struct SetElementBatch(Vec<ElementChange>);

impl SetElementBatch {
    /// Adds an element. Adding an existing element with the same value is not an error.
    pub fn add(&mut self, set: String, key: Vec<ElementField>, value: ElementValue) {
        let value = Some(value);
        self.0.push(ElementChange { set, key, value });
    }

    /// Deletes an element, which must exist.
    pub fn delete(&mut self, set: String, key: Vec<ElementField>) {
        let value = None;
        self.0.push(ElementChange { set, key, value });
    }

    /// Adds `key` to a set if `present` is true, and removes it otherwise. Idempotent.
    pub fn add_or_remove(&mut self, set: String, key: Vec<ElementField>, present: bool) {
        self.add(set.clone(), key.clone(), ElementValue::None);
        if !present {
            self.delete(set, key);
        }
    }

    pub fn add_or_remove_address(&mut self, name: &str, address: IpAddr, present: bool) {
        let key = vec![ElementField::Address(address)];
        self.add_or_remove(set_for_address(name, address), key, present);
    }

    /// Turns `old` into `new`. `locate` returns the set and the key of an item.
    pub fn diff<T: Ord>(
        &mut self,
        old: &Arc<BTreeSet<T>>,
        new: &Arc<BTreeSet<T>>,
        locate: impl Fn(&T) -> (String, Vec<ElementField>),
    ) {
        if !Arc::ptr_eq(old, new) {
            for item in old.symmetric_difference(new) {
                let (set, key) = locate(item);
                self.add_or_remove(set, key, new.contains(item));
            }
        }
    }

    pub fn diff_addresses(
        &mut self,
        name: &str,
        old: &Arc<BTreeSet<IpAddr>>,
        new: &Arc<BTreeSet<IpAddr>>,
    ) {
        self.diff(old, new, |it| (set_for_address(name, *it), vec![ElementField::Address(*it)]));
    }

    /// Takes the changes to the sets for which `is_replaced` holds from `other` instead.
    pub fn replace_sets(&mut self, other: Self, is_replaced: impl Fn(&str) -> bool) {
        self.0.retain(|change| !is_replaced(&change.set));
        self.0.extend(other.0.into_iter().filter(|change| is_replaced(&change.set)));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Groups the changes into commands that add (true) or delete elements of one set. Changes to
    /// the same element keep their order.
    pub fn commands(&self) -> impl Iterator<Item = (bool, &str, Vec<&ElementChange>)> {
        let mut counts = BTreeMap::new();
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for change in &self.0 {
            let earlier_changes = counts.entry((&change.key, &change.set)).or_insert(0_usize);
            let group = (*earlier_changes, change.value.is_some(), &change.set);
            groups.entry(group).or_default().push(change);
            *earlier_changes += 1;
        }
        groups.into_iter().map(|((_, adds, set), changes)| (adds, set.as_str(), changes))
    }

    pub fn changes_set(&self, name: &str) -> bool {
        self.0.iter().any(|change| change.set == name)
    }
}

/// Returns the key of an outgoing connection in a set of `daddr . dport . sport`.
pub fn set_key(pair: SocketPair) -> Vec<ElementField> {
    vec![
        ElementField::Address(pair.destination.ip()),
        ElementField::Port(pair.destination.port()),
        ElementField::Port(pair.source.port()),
    ]
}

/// Returns `<name>_ipv4` or `<name>_ipv6`.
pub fn set_for_address(name: &str, address: IpAddr) -> String {
    with_family(name, Family::from_address(address))
}

impl fmt::Display for ElementField {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(formatter),
            Self::Protocol(number) => number.fmt(formatter),
            Self::Port(number) => number.fmt(formatter),
            Self::Index(number) | Self::Spi(number) => number.fmt(formatter),
        }
    }
}

impl fmt::Display for ElementChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_joined(formatter, &self.key, " . ")?;
        match &self.value {
            None | Some(ElementValue::None) => Ok(()),
            Some(ElementValue::Fields(fields)) => {
                formatter.write_str(" : ")?;
                write_joined(formatter, fields, " . ")
            }
            Some(ElementValue::Goto(chain)) => write!(formatter, " : goto {chain}"),
        }
    }
}

/// Encodes fields in the nftables register layout, where each field is aligned to four bytes.
pub fn encode_fields(fields: &[ElementField]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(MAX_KEY_BYTES);
    for field in fields {
        match *field {
            ElementField::Address(IpAddr::V4(address)) => bytes.extend(address.octets()),
            ElementField::Address(IpAddr::V6(address)) => bytes.extend(address.octets()),
            ElementField::Protocol(number) => bytes.push(number),
            ElementField::Port(number) => bytes.extend(number.to_be_bytes()),
            ElementField::Spi(number) => bytes.extend(number.to_be_bytes()),
            ElementField::Index(number) => bytes.extend(number.to_ne_bytes()),
        }
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

pub struct ListedElement {
    pub key: Vec<u8>,
    /// Zero for an element without a timeout.
    pub expires_in: Duration,
    /// Zero for an element without a counter.
    pub bytes: u64,
    pub packets: u64,
}

impl ListedElement {
    pub fn address(&self) -> Option<IpAddr> {
        parse_address(&self.key)
    }

    /// Decodes a key that has an address and a port twice.
    pub fn socket_addresses(&self) -> Option<[SocketAddr; 2]> {
        let parse = |bytes: &[u8]| {
            let (address, &[high, low, _, _]) = bytes.split_last_chunk()?;
            Some((parse_address(address)?, u16::from_be_bytes([high, low])).into())
        };
        let (first, second) = self.key.split_at(self.key.len() / 2);
        Some([parse(first)?, parse(second)?])
    }

    /// Decodes a key that has two addresses.
    pub fn address_pair(&self) -> Option<(IpAddr, IpAddr)> {
        let (first, second) = self.key.split_at(self.key.len() / 2);
        Some((parse_address(first)?, parse_address(second)?))
    }

    /// Decodes a key that has an address, a protocol and a port.
    pub fn flow(&self) -> Option<(IpAddr, u8, u16)> {
        let (address, &[protocol, _, _, _, high, low, _, _]) = self.key.split_last_chunk()?;
        Some((parse_address(address)?, protocol, u16::from_be_bytes([high, low])))
    }
}

fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    let version_4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    version_4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}
