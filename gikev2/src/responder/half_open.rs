//! Tracks half-open IKE SAs, so that unauthenticated peers cannot starve legitimate members. Also
//! used for GDOI.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use super::Limits;

/// Grace period of a new half-open IKE SA. During this time, another request from the same source
/// address cannot displace the SA.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Half-open IKE SAs and their creation times, grouped by source (an IPv4 address or an IPv6 /64).
/// SA identifiers increase over time, so each source's SAs are sorted oldest first.
pub struct HalfOpenTable<Name = u64> {
    by_source: BTreeMap<IpAddr, BTreeMap<Name, Instant>>,
    total: usize,
}

impl<Name> Default for HalfOpenTable<Name> {
    fn default() -> Self {
        Self { by_source: BTreeMap::new(), total: 0 }
    }
}

/// The result of checking whether another half-open IKE SA can be admitted.
#[derive(Debug, PartialEq, Eq)]
pub enum HalfOpenAdmission<Name = u64> {
    /// There is room for another half-open SA.
    Free,
    /// There is room for another half-open SA once the given SA is evicted.
    Evict(Name),
    /// There is no room for another half-open SA.
    Full,
}

/// Returns the key for per-source limits: the whole IPv4 address, or the IPv6 /64 prefix. One IPv6
/// host can use every address in its /64.
fn source_prefix(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

impl<Name: Ord + Copy> HalfOpenTable<Name> {
    /// Returns the total number of half-open IKE SAs.
    pub fn sa_count(&self) -> usize {
        self.total
    }

    fn count_for_source(&self, source: IpAddr) -> usize {
        self.by_source.get(&source_prefix(source)).map_or(0, BTreeMap::len)
    }

    /// Returns whether an IKE_SA_INIT request from `source` needs a cookie to prove its address.
    ///
    /// Cookies are required once the number of half-open SAs reaches a threshold. The threshold is
    /// low enough that spoofed requests cannot displace an existing SA or use more than half of
    /// `max_registrations`.
    pub(super) fn requires_cookie(&self, source: IpAddr, limits: &Limits) -> bool {
        let limit =
            limits.effective_capacity(limits.max_half_open).min(limits.max_registrations / 2);
        self.total >= limits.cookie_threshold.min(limit)
            || self.count_for_source(source) >= limits.cookie_threshold_per_source
    }

    /// Returns the oldest half-open SA of a source address that has more than `limit` of them.
    /// Never selects an SA of `requester`.
    pub(super) fn find_sa_over_source_limit(
        &self,
        limit: usize,
        requester: IpAddr,
    ) -> Option<Name> {
        let prefix = source_prefix(requester);
        let (_, sas) =
            self.by_source.iter().find(|(other, sas)| **other != prefix && sas.len() > limit)?;
        sas.first_key_value().map(|(oldest, _)| *oldest)
    }

    /// Selects a half-open SA to drop, to make room for `requester`. Finds the source address with
    /// the most SAs, and returns its oldest SA with that SA's creation time.
    ///
    /// Sources with similar numbers of SAs should not displace each other. This method therefore
    /// returns `None` if the source has fewer than `2 * (n + 1)` SAs, where `requester` has `n`.
    fn find_sa_to_evict(&self, requester: IpAddr) -> Option<(Name, Instant)> {
        let prefix = source_prefix(requester);
        let min_count = 2 * (self.count_for_source(requester) + 1);
        let others = self.by_source.iter().filter(|(other, _)| **other != prefix);
        let (_, busiest) = others.max_by_key(|(_, sas)| sas.len())?;
        let (oldest, created_at) = busiest.first_key_value()?;
        (busiest.len() >= min_count).then_some((*oldest, *created_at))
    }

    /// Selects a half-open SA with [`Self::find_sa_to_evict`]. Returns `None` if that SA is younger
    /// than `EVICTION_GRACE_PERIOD`.
    pub(super) fn find_sa_to_evict_after_grace_period(
        &self,
        now: Instant,
        source: IpAddr,
    ) -> Option<Name> {
        self.find_sa_to_evict(source)
            .filter(|(_, created_at)| now >= *created_at + EVICTION_GRACE_PERIOD)
            .map(|(oldest, _)| oldest)
    }

    /// Checks whether there is room for another half-open IKE SA from `source`. If not, tries to
    /// select an SA to drop:
    ///
    /// * If `source` has reached `per_source_limit`, selects its oldest SA. An attacker may share
    ///   an address with members, and could lock them out if new requests were refused. Recent SAs
    ///   are exempt, so that members at one address do not displace each other.
    /// * If the table is full, selects an SA of the source with the most SAs. This keeps a few
    ///   addresses from monopolizing the table.
    pub fn check_capacity(
        &self,
        now: Instant,
        source: IpAddr,
        limit: usize,
        per_source_limit: usize,
    ) -> HalfOpenAdmission<Name> {
        if self.count_for_source(source) >= per_source_limit {
            let sas = self.by_source.get(&source_prefix(source));
            return match sas.and_then(BTreeMap::first_key_value) {
                Some((oldest, created_at)) if now >= *created_at + EVICTION_GRACE_PERIOD => {
                    HalfOpenAdmission::Evict(*oldest)
                }
                _ => HalfOpenAdmission::Full,
            };
        }
        if self.total < limit {
            return HalfOpenAdmission::Free;
        }
        match self.find_sa_to_evict(source) {
            Some((oldest, _)) => HalfOpenAdmission::Evict(oldest),
            None => HalfOpenAdmission::Full,
        }
    }

    /// Adds a half-open IKE SA created at `now`.
    pub fn insert(&mut self, now: Instant, source: IpAddr, id: Name) {
        let sas = self.by_source.entry(source_prefix(source)).or_default();
        if sas.insert(id, now).is_none() {
            self.total += 1;
        }
    }

    /// Removes an IKE SA from the table.
    pub fn remove(&mut self, source: IpAddr, id: Name) {
        let source = source_prefix(source);
        let Some(sas) = self.by_source.get_mut(&source) else {
            return;
        };
        if sas.remove(&id).is_some() {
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
    const OTHER_SOURCE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 2));

    #[test]
    fn source_at_limit_evicts_own_oldest_sa_after_grace_period() {
        let now = Instant::now();
        let later = now + EVICTION_GRACE_PERIOD;
        let mut half_open = HalfOpenTable::default();
        half_open.insert(now, SOURCE, 5);
        half_open.insert(later, SOURCE, 9);
        assert_eq!(half_open.check_capacity(now, SOURCE, 3, 2), HalfOpenAdmission::Full);
        assert_eq!(half_open.check_capacity(later, SOURCE, 3, 2), HalfOpenAdmission::Evict(5));
        assert_eq!(half_open.check_capacity(now, OTHER_SOURCE, 3, 2), HalfOpenAdmission::Free);
        half_open.insert(now, OTHER_SOURCE, 10);
        assert_eq!(half_open.check_capacity(later, OTHER_SOURCE, 3, 2), HalfOpenAdmission::Full);
        half_open.remove(SOURCE, 5);
        half_open.remove(SOURCE, 5);
        assert_eq!(half_open.sa_count(), 2);
        assert_eq!(half_open.check_capacity(now, OTHER_SOURCE, 3, 2), HalfOpenAdmission::Free);
    }

    #[test]
    fn full_table_evicts_from_busiest_source() {
        let now = Instant::now();
        let mut half_open = HalfOpenTable::default();
        for serial in 1..=6 {
            half_open.insert(now, SOURCE, serial);
        }
        assert_eq!(half_open.check_capacity(now, SOURCE, 6, 256), HalfOpenAdmission::Full);
        for oldest in 1..=2 {
            assert_eq!(
                half_open.check_capacity(now, OTHER_SOURCE, 6, 256),
                HalfOpenAdmission::Evict(oldest)
            );
            half_open.remove(SOURCE, oldest);
            half_open.insert(now, OTHER_SOURCE, 10 + oldest);
        }
        assert_eq!(half_open.check_capacity(now, OTHER_SOURCE, 6, 256), HalfOpenAdmission::Full);
        let third = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 3));
        assert_eq!(half_open.find_sa_to_evict_after_grace_period(now, third), None);
        let later = now + EVICTION_GRACE_PERIOD;
        assert_eq!(half_open.find_sa_to_evict_after_grace_period(later, third), Some(3));
    }

    #[test]
    fn all_addresses_of_an_ipv6_network_are_one_source() {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let now = Instant::now();
        let mut half_open = HalfOpenTable::default();
        half_open.insert(now, address("2001:db8::1"), 1);
        half_open.insert(now, address("2001:db8::ffff:0:0:2"), 2);
        half_open.insert(now, address("::ffff:192.0.2.1"), 3);
        assert_eq!(half_open.count_for_source(address("2001:db8::3")), 2);
        assert_eq!(half_open.count_for_source(address("2001:db8:0:1::1")), 0);
        assert_eq!(
            (half_open.count_for_source(SOURCE), half_open.count_for_source(OTHER_SOURCE)),
            (1, 0)
        );
        half_open.remove(address("2001:db8::1"), 1);
        assert_eq!(half_open.sa_count(), 2);
    }

    #[test]
    fn requires_cookie_at_half_of_registration_limit() {
        let limits = Limits { max_registrations: 4, ..Limits::default() };
        let now = Instant::now();
        let mut half_open = HalfOpenTable::default();
        half_open.insert(now, SOURCE, 1);
        assert!(!half_open.requires_cookie(OTHER_SOURCE, &limits));
        half_open.insert(now, SOURCE, 2);
        assert!(half_open.requires_cookie(OTHER_SOURCE, &limits));
    }

    #[test]
    fn requires_cookie_from_busy_source_only() {
        let limits =
            Limits { cookie_threshold: 4, cookie_threshold_per_source: 1, ..Limits::default() };
        let now = Instant::now();
        let mut half_open = HalfOpenTable::default();
        assert!(!half_open.requires_cookie(SOURCE, &limits));
        half_open.insert(now, SOURCE, 1);
        assert!(half_open.requires_cookie(SOURCE, &limits));
        assert!(!half_open.requires_cookie(OTHER_SOURCE, &limits));
    }
}
