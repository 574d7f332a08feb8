//! Tracks half-open IKE SAs, so that unauthenticated peers cannot starve legitimate members. Also
//! used for GDOI.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use super::Limits;

/// Minimum age of a half-open IKE SA before a newer SA from the same source may evict it.
const TIME_TO_GO_ON: Duration = Duration::from_secs(2);

/// Half-open IKE SAs and their creation times, grouped by source (an IPv4 address or an IPv6 /64).
/// SA identifiers increase over time, so each source's SAs are sorted oldest first.
pub struct HalfOpen<Name = u64> {
    by_source: BTreeMap<IpAddr, BTreeMap<Name, Instant>>,
    total: usize,
}

impl<Name> Default for HalfOpen<Name> {
    fn default() -> Self {
        Self {
            by_source: BTreeMap::new(),
            total: 0,
        }
    }
}

/// The result of checking whether another half-open IKE SA can be admitted.
#[derive(Debug, PartialEq, Eq)]
pub enum Room<Name = u64> {
    /// A slot is available.
    Free,
    /// A slot is available if this older SA is evicted.
    Evict(Name),
    /// No slot is available.
    Full,
}

/// Returns the source that `address` counts towards: the IPv4 address itself, or the IPv6 /64,
/// because a host can use every address in its /64.
fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

impl<Name: Ord + Copy> HalfOpen<Name> {
    /// Returns the total number of half-open IKE SAs.
    pub fn total(&self) -> usize {
        self.total
    }

    fn of(&self, source: IpAddr) -> usize {
        self.by_source
            .get(&source_of(source))
            .map_or(0, BTreeMap::len)
    }

    /// Returns whether `source` must send a cookie before any state is allocated for it. Spoofed
    /// requests can thus occupy at most half of the registration slots and never evict an SA.
    pub(super) fn wants_cookie(&self, source: IpAddr, limits: &Limits) -> bool {
        let most = limits.share(limits.half_open).min(limits.registrations / 2);
        self.total >= limits.cookie_threshold.min(most)
            || self.of(source) >= limits.cookie_threshold_per_source
    }

    /// Returns the oldest SA of a source, other than `source`, that has more than `limit` half-open
    /// SAs.
    pub(super) fn oldest_beyond(&self, most: usize, source: IpAddr) -> Option<Name> {
        let own = source_of(source);
        let (_, sas) = self
            .by_source
            .iter()
            .find(|(other, sas)| **other != own && sas.len() > most)?;
        sas.first_key_value().map(|(oldest, _)| *oldest)
    }

    /// Returns the oldest SA of the busiest other source, with its creation time. That source must
    /// have at least twice as many SAs as `source` would after adding one, so that similarly loaded
    /// sources do not evict each other.
    fn oldest_of_busiest(&self, source: IpAddr) -> Option<(Name, Instant)> {
        let (own, most) = (source_of(source), 2 * (self.of(source) + 1));
        let others = self.by_source.iter().filter(|(other, _)| **other != own);
        let (_, busiest) = others.max_by_key(|(_, sas)| sas.len())?;
        let (oldest, since) = busiest.first_key_value()?;
        (busiest.len() >= most).then_some((*oldest, *since))
    }

    /// Returns the [`Self::eviction_candidate`] if its grace period has expired.
    pub(super) fn idle_of_busiest(&self, now: Instant, source: IpAddr) -> Option<Name> {
        self.oldest_of_busiest(source)
            .filter(|(_, since)| now >= *since + TIME_TO_GO_ON)
            .map(|(oldest, _)| oldest)
    }

    /// Checks whether `source` may open another half-open IKE SA.
    ///
    /// A source at its limit has its oldest SA evicted instead of being rejected, because
    /// legitimate members may share an address with an attacker. That SA must be past its grace
    /// period, so that many members behind one address do not evict each other.
    ///
    /// If the table is full, an SA of the busiest source is evicted, so that a few addresses cannot
    /// lock out all others.
    pub fn room(
        &self,
        now: Instant,
        source: IpAddr,
        most: usize,
        most_per_source: usize,
    ) -> Room<Name> {
        if self.of(source) >= most_per_source {
            let sas = self.by_source.get(&source_of(source));
            return match sas.and_then(BTreeMap::first_key_value) {
                Some((oldest, since)) if now >= *since + TIME_TO_GO_ON => Room::Evict(*oldest),
                _ => Room::Full,
            };
        }
        if self.total < most {
            return Room::Free;
        }
        match self.oldest_of_busiest(source) {
            Some((oldest, _)) => Room::Evict(oldest),
            None => Room::Full,
        }
    }

    /// Adds a half-open IKE SA created at `now`.
    pub fn insert(&mut self, now: Instant, source: IpAddr, name: Name) {
        let sas = self.by_source.entry(source_of(source)).or_default();
        if sas.insert(name, now).is_none() {
            self.total += 1;
        }
    }

    /// Removes an IKE SA from the table.
    pub fn remove(&mut self, source: IpAddr, name: Name) {
        let source = source_of(source);
        let Some(sas) = self.by_source.get_mut(&source) else {
            return;
        };
        if sas.remove(&name).is_some() {
            self.total = self.total.saturating_sub(1);
        }
        if sas.is_empty() {
            self.by_source.remove(&source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const OTHER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    #[test]
    fn a_busy_source_loses_its_oldest_after_a_while_and_does_not_hurt_another() {
        let now = Instant::now();
        let later = now + TIME_TO_GO_ON;
        let mut half_open = HalfOpen::default();
        half_open.insert(now, SOURCE, 5);
        half_open.insert(later, SOURCE, 9);
        assert_eq!(half_open.room(now, SOURCE, 3, 2), Room::Full);
        assert_eq!(half_open.room(later, SOURCE, 3, 2), Room::Evict(5));
        assert_eq!(half_open.room(now, OTHER, 3, 2), Room::Free);
        half_open.insert(now, OTHER, 10);
        assert_eq!(half_open.room(later, OTHER, 3, 2), Room::Full);
        half_open.remove(SOURCE, 5);
        half_open.remove(SOURCE, 5);
        assert_eq!(half_open.total(), 2);
        assert_eq!(half_open.room(now, OTHER, 3, 2), Room::Free);
    }

    #[test]
    fn in_a_full_table_the_busiest_source_makes_room_until_others_have_half_as_much() {
        let now = Instant::now();
        let mut half_open = HalfOpen::default();
        for serial in 1..=6 {
            half_open.insert(now, SOURCE, serial);
        }
        assert_eq!(half_open.room(now, SOURCE, 6, 256), Room::Full);
        for oldest in 1..=2 {
            assert_eq!(half_open.room(now, OTHER, 6, 256), Room::Evict(oldest));
            half_open.remove(SOURCE, oldest);
            half_open.insert(now, OTHER, 10 + oldest);
        }
        assert_eq!(half_open.room(now, OTHER, 6, 256), Room::Full);
        let third = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 3));
        assert_eq!(half_open.idle_of_busiest(now, third), None);
        let later = now + TIME_TO_GO_ON;
        assert_eq!(half_open.idle_of_busiest(later, third), Some(3));
    }

    #[test]
    fn all_addresses_of_an_ipv6_network_are_one_source() {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let now = Instant::now();
        let mut half_open = HalfOpen::default();
        half_open.insert(now, address("2001:db8::1"), 1);
        half_open.insert(now, address("2001:db8::ffff:0:0:2"), 2);
        half_open.insert(now, address("::ffff:192.0.2.1"), 3);
        assert_eq!(half_open.of(address("2001:db8::3")), 2);
        assert_eq!(half_open.of(address("2001:db8:0:1::1")), 0);
        assert_eq!((half_open.of(SOURCE), half_open.of(OTHER)), (1, 0));
        half_open.remove(address("2001:db8::1"), 1);
        assert_eq!(half_open.total(), 2);
    }

    #[test]
    fn cookies_are_wanted_before_half_of_the_registrations_are_taken() {
        let limits = Limits {
            registrations: 4,
            ..Limits::default()
        };
        let now = Instant::now();
        let mut half_open = HalfOpen::default();
        half_open.insert(now, SOURCE, 1);
        assert!(!half_open.wants_cookie(OTHER, &limits));
        half_open.insert(now, SOURCE, 2);
        assert!(half_open.wants_cookie(OTHER, &limits));
    }

    #[test]
    fn cookies_are_wanted_from_a_busy_source_before_they_are_wanted_from_all() {
        let limits = Limits {
            cookie_threshold: 4,
            cookie_threshold_per_source: 1,
            ..Limits::default()
        };
        let now = Instant::now();
        let mut half_open = HalfOpen::default();
        assert!(!half_open.wants_cookie(SOURCE, &limits));
        half_open.insert(now, SOURCE, 1);
        assert!(half_open.wants_cookie(SOURCE, &limits));
        assert!(!half_open.wants_cookie(OTHER, &limits));
    }
}
