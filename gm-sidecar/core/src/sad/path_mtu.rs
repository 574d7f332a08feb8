//! Cache of path MTUs that are smaller than the link MTU (RFC 1191 §6).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use crate::ip::flow::address_to_u128;

/// Maximum number of cached destinations.
const MAX_CACHED_DESTINATIONS: usize = 16_384;
/// Time after which a cached path MTU expires, because the MTU may have increased (RFC 1191 §6.3).
const ENTRY_LIFETIME: Duration = Duration::from_secs(600);
/// Smallest IPv4 path MTU that is cached. It exceeds the RFC 791 minimum to leave room for an inner
/// packet. For IPv6, the limit is 1280 bytes (RFC 8200 §5).
const MIN_MTU_V4: u16 = 552;
const MIN_MTU_V6: u16 = 1280;

/// A cache of outer path MTUs by destination.
#[derive(Debug, Default)]
pub struct PathMtuCache {
    paths: BTreeMap<u128, (u16, Instant)>,
    eviction_index: usize,
}

impl PathMtuCache {
    /// Records the path MTU to `destination`. If the cache already holds a lower MTU, the new value
    /// is ignored. The MTU can therefore increase only after the cached entry expires.
    pub fn record_path_mtu(&mut self, destination: IpAddr, mtu: u16, now: Instant) {
        let mtu = mtu.max(match destination {
            IpAddr::V4(_) => MIN_MTU_V4,
            IpAddr::V6(_) => MIN_MTU_V6,
        });
        let destination = address_to_u128(destination);
        if self.get(destination, now).is_some_and(|known| known <= mtu) {
            return;
        }
        self.paths.insert(destination, (mtu, now + ENTRY_LIFETIME));
        if self.paths.len() > MAX_CACHED_DESTINATIONS {
            // Evict a pseudorandom entry. Evicting the oldest would make every lookup miss when
            // traffic cycles through more destinations than the cache holds.
            self.eviction_index = (self.eviction_index + 7919) % self.paths.len();
            if let Some(&evicted) = self.paths.keys().nth(self.eviction_index) {
                self.paths.remove(&evicted);
            }
        }
    }

    /// Returns the cached path MTU to `destination`, if any.
    #[inline]
    pub fn get(&self, destination: u128, now: Instant) -> Option<u16> {
        if self.paths.is_empty() {
            return None;
        }
        let (mtu, until) = self.paths.get(&destination)?;
        (*until > now).then_some(*mtu)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn entries_expire_and_cache_is_bounded() {
        let mut paths = PathMtuCache::default();
        let now = Instant::now();
        let get = |paths: &PathMtuCache, last, at| paths.get(address_to_u128(host(last)), at);
        paths.record_path_mtu(host(7), 1300, now);
        assert_eq!(get(&paths, 7, now + ENTRY_LIFETIME / 2), Some(1300));
        assert_eq!(get(&paths, 7, now + ENTRY_LIFETIME), None);
        assert_eq!(get(&paths, 8, now), None);
        let mut misses = [0; 2];
        for misses in &mut misses {
            for destination in (0..17_000_u32).map(|it| IpAddr::from(it.to_be_bytes())) {
                *misses += usize::from(paths.get(address_to_u128(destination), now).is_none());
                paths.record_path_mtu(destination, 1400, now);
            }
        }
        assert_eq!(paths.paths.len(), MAX_CACHED_DESTINATIONS);
        assert!(misses[0] == 17_000 && misses[1] < 1700, "{misses:?}");
    }

    #[test]
    fn mtu_never_rises_before_expiry_or_falls_below_minimum() {
        let mut paths = PathMtuCache::default();
        let now = Instant::now();
        let v6 = IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 1]);
        for (destination, floor) in [(host(7), MIN_MTU_V4), (v6, MIN_MTU_V6)] {
            paths.record_path_mtu(destination, 1300, now);
            paths.record_path_mtu(destination, 1400, now);
            assert_eq!(paths.get(address_to_u128(destination), now), Some(1300));
            paths.record_path_mtu(destination, 100, now);
            assert_eq!(paths.get(address_to_u128(destination), now), Some(floor));
            paths.record_path_mtu(destination, 1400, now + ENTRY_LIFETIME);
            let later = now + ENTRY_LIFETIME;
            assert_eq!(paths.get(address_to_u128(destination), later), Some(1400));
        }
    }
}
