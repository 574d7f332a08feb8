//! Limits an endpoint's connections and buffered bytes. Eviction is based on usage per source
//! address, so that one host cannot starve other clients.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::task::AbortHandle;

/// Maximum number of concurrent connections without a complete request. Each holds buffers,
/// especially during a TLS handshake.
const MOST_UNFINISHED: usize = 1024;

/// Tracks the open connections of one endpoint and enforces its limits. At most 1024 connections
/// may be without a complete request.
pub struct Places {
    most: usize,
    most_octets: usize,
    octets: AtomicUsize,
    open: Mutex<Vec<Place>>,
    /// Number of connections below which new connections are admitted without scanning the list.
    free_below: AtomicUsize,
}

struct Place {
    source: IpAddr,
    visit: Arc<Visit>,
    task: AbortHandle,
}

/// The request state and buffered byte count of one connection.
#[derive(Debug, Default)]
pub struct Visit {
    /// Whether a complete request has been received and is being handled.
    busy: AtomicBool,
    octets: AtomicUsize,
}

impl Visit {
    /// Records that a complete request has been received.
    pub fn arrived(&self) {
        self.busy.store(true, Ordering::Relaxed);
    }

    /// Records that the request has finished and the connection is waiting for the next.
    pub fn rests(&self) {
        self.busy.store(false, Ordering::Relaxed);
    }

    fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed)
    }

    fn octets(&self) -> usize {
        self.octets.load(Ordering::Relaxed)
    }
}

impl Places {
    /// Creates a limiter for `max_connections` concurrent connections and `max_bytes` of buffered
    /// request data across all of them.
    pub fn new(most: usize, most_octets: usize) -> Self {
        Self {
            most,
            most_octets,
            octets: AtomicUsize::new(0),
            open: Mutex::default(),
            free_below: AtomicUsize::new(0),
        }
    }

    fn open(&self) -> MutexGuard<'_, Vec<Place>> {
        crate::lock(&self.open)
    }

    /// Decides whether to admit a new connection from `source`, evicting another connection if
    /// necessary.
    pub fn make_room(&self, source: IpAddr) -> Room {
        let mut open = self.open();
        if open.len() < self.free_below.load(Ordering::Relaxed) {
            return Room::Free;
        }
        open.retain(|place| !place.task.is_finished());
        let unfinished = open.iter().filter(|place| !place.visit.is_busy()).count();
        let free_below = self
            .most
            .min(open.len() + MOST_UNFINISHED.saturating_sub(unfinished));
        // Rescan after the list grows by 1/16, because finished tasks hold their memory until a
        // scan removes them.
        self.free_below.store(
            free_below.min(open.len() + open.len() / 16),
            Ordering::Relaxed,
        );
        if open.len() < free_below {
            return Room::Free;
        }
        // Prefer connections without a complete request: evict the oldest from the address that has
        // the most of them.
        let victim =
            first_of_the_most(&open, |place| usize::from(!place.visit.is_busy())).or_else(|| {
                // Abort an in-flight request only in favour of an address with fewer connections.
                let own = open.iter().filter(|place| place.source == source).count();
                let victim = first_of_the_most(&open, |_| 1)?;
                let holder = open.get(victim)?.source;
                let theirs = open.iter().filter(|place| place.source == holder).count();
                (theirs > own + 1).then_some(victim)
            });
        match victim {
            Some(victim) => {
                self.close(&mut open, victim);
                Room::Made
            }
            None => Room::None,
        }
    }

    /// Starts tracking a connection that `task` serves.
    pub fn enter(&self, source: IpAddr, visit: Arc<Visit>, task: AbortHandle) {
        self.open().push(Place {
            source,
            visit,
            task,
        });
    }

    /// Adds `bytes` of an incoming request to the buffered total. Over the limit, evicts the
    /// largest request of the address that buffers the most. Returns `false` if that is the
    /// caller's own request, which must then fail.
    pub fn hold(&self, visit: &Arc<Visit>, octets: usize) -> bool {
        visit.octets.fetch_add(octets, Ordering::Relaxed);
        let mut all = self.octets.fetch_add(octets, Ordering::Relaxed) + octets;
        while all > self.most_octets {
            let mut open = self.open();
            let Some(source) = first_of_the_most(&open, |place| place.visit.octets())
                .and_then(|place| Some(open.get(place)?.source))
            else {
                return false;
            };
            let largest = open
                .iter()
                .enumerate()
                .filter(|(_, place)| place.source == source)
                .max_by_key(|(_, place)| place.visit.octets())
                .map(|(place, _)| place);
            match largest {
                Some(place)
                    if open
                        .get(place)
                        .is_some_and(|it| !Arc::ptr_eq(&it.visit, visit)) =>
                {
                    self.close(&mut open, place);
                }
                _ => return false,
            }
            all = self.octets.load(Ordering::Relaxed);
        }
        true
    }

    /// Releases all bytes reserved by a connection.
    pub fn release(&self, visit: &Visit) {
        let octets = visit.octets.swap(0, Ordering::Relaxed);
        self.octets.fetch_sub(octets, Ordering::Relaxed);
    }

    fn close(&self, open: &mut Vec<Place>, place: usize) {
        let place = open.remove(place);
        place.task.abort();
        self.release(&place.visit);
    }
}

/// The limiter's decision on a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    Free,
    /// The connection was admitted after another connection was evicted.
    Made,
    None,
}

/// Finds the address with the highest total `weight` and returns the index of its oldest connection
/// with non-zero weight. Ties go to the oldest connection.
fn first_of_the_most(open: &[Place], count: impl Fn(&Place) -> usize) -> Option<usize> {
    let mut all: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for place in open {
        *all.entry(place.source).or_default() += count(place);
    }
    let counting = open.iter().enumerate().filter(|(_, it)| count(it) > 0);
    counting
        // `max_by_key` returns the last maximum, so reverse the order to get the oldest connection.
        .rev()
        .max_by_key(|(_, place)| all.get(&place.source).copied())
        .map(|(place, _)| place)
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinSet;

    use super::*;

    fn address(host: u8) -> IpAddr {
        IpAddr::from([127, 0, 0, host])
    }

    /// Builds a full limiter with one connection for each `(host, is_busy)` pair.
    fn places(tasks: &mut JoinSet<()>, hosts: &[(u8, bool)]) -> Places {
        let places = Places::new(hosts.len(), 1 << 20);
        for (host, busy) in hosts {
            let visit = Arc::<Visit>::default();
            visit.busy.store(*busy, Ordering::Relaxed);
            let task = tasks.spawn(std::future::pending::<()>());
            places.enter(address(*host), visit, task);
        }
        places
    }

    fn left(places: &Places) -> Vec<IpAddr> {
        places.open().iter().map(|place| place.source).collect()
    }

    #[tokio::test]
    async fn a_request_under_way_makes_room_for_an_address_that_has_fewer() {
        let mut tasks = JoinSet::new();
        let busy = [(2, true), (3, true), (3, true), (3, true)];
        let places = places(&mut tasks, &busy);
        assert_eq!(
            places.make_room(address(3)),
            Room::None,
            "this address already has the most connections"
        );
        assert_eq!(places.make_room(address(4)), Room::Made);
        assert_eq!(left(&places), [2, 3, 3].map(address));
        assert_eq!(places.make_room(address(4)), Room::Free);
    }

    #[tokio::test]
    async fn whoever_waits_for_the_rest_of_a_request_goes_before_requests_under_way() {
        let mut tasks = JoinSet::new();
        let places = places(&mut tasks, &[(3, true), (3, true), (3, true), (2, false)]);
        assert_eq!(places.make_room(address(3)), Room::Made);
        assert_eq!(left(&places), [3, 3, 3].map(address));
    }

    #[tokio::test]
    async fn the_address_that_holds_the_most_octets_gives_up_its_largest_request() {
        let mut tasks = JoinSet::new();
        let mut places = places(&mut tasks, &[(2, false), (3, false), (3, false)]);
        places.most_octets = 100;
        let visits: Vec<_> = {
            let open = places.open();
            open.iter().map(|place| Arc::clone(&place.visit)).collect()
        };
        assert!(places.hold(&visits[0], 40));
        assert!(places.hold(&visits[1], 20));
        assert!(places.hold(&visits[2], 40));
        assert!(places.hold(&visits[0], 5), "another request is evicted");
        assert_eq!(left(&places), [2, 3].map(address));
        assert!(
            !places.hold(&visits[0], 50),
            "this request is now the largest"
        );
        places.release(&visits[0]);
        assert_eq!(places.octets.load(Ordering::Relaxed), 20);
    }
}
