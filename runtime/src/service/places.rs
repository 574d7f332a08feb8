//! Who may stay when an endpoint is full: decided by what each address holds, so that one host takes nothing from others.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::task::AbortHandle;

/// Connections without a whole request at the same time. Each holds buffers, and a handshake the most of all.
const MOST_UNFINISHED: usize = 1024;

/// The open connections of one endpoint. Without a whole request there are 1024 at most.
pub struct Places {
    most: usize,
    most_octets: usize,
    octets: AtomicUsize,
    open: Mutex<Vec<Place>>,
    /// `open` may grow to this length before it has to be searched again.
    free_below: AtomicUsize,
}

struct Place {
    source: IpAddr,
    visit: Arc<Visit>,
    task: AbortHandle,
}

/// What a connection holds.
#[derive(Debug, Default)]
pub struct Visit {
    /// Whether a request has arrived whole and is under way.
    busy: AtomicBool,
    octets: AtomicUsize,
}

impl Visit {
    /// A whole request has arrived.
    pub fn arrived(&self) {
        self.busy.store(true, Ordering::Relaxed);
    }

    /// The request is over, and the next one is waited for.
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
    /// For so many connections at the same time, and so many octets of what arrives on all of them.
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

    /// Sees to a place for a connection from `source`: answers whether there is one, and whether that took something from
    /// somebody.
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
        // A finished task keeps its memory until the next search.
        self.free_below.store(
            free_below.min(open.len() + open.len() / 16),
            Ordering::Relaxed,
        );
        if open.len() < free_below {
            return Room::Free;
        }
        // Of those that ask for nothing yet, the address with the most of them gives up its oldest one.
        let victim =
            first_of_the_most(&open, |place| usize::from(!place.visit.is_busy())).or_else(|| {
                // Requests under way are cut off only for somebody who has fewer of them.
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

    /// Takes a place for a connection that `task` serves.
    pub fn enter(&self, source: IpAddr, visit: Arc<Visit>, task: AbortHandle) {
        self.open().push(Place {
            source,
            visit,
            task,
        });
    }

    /// Counts octets of a request that is arriving. When there are too many in all, the address that holds the most gives
    /// up its largest request. Answers whether that is another one than this.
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

    /// Nothing of what arrived is held any more.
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

/// Whether there is a place for one more connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Room {
    Free,
    /// Yes: another connection was closed for it.
    Made,
    None,
}

/// The oldest place that counts, of the address for which `count` gives the most. Of equals the address with the oldest one
/// is taken.
fn first_of_the_most(open: &[Place], count: impl Fn(&Place) -> usize) -> Option<usize> {
    let mut all: BTreeMap<IpAddr, usize> = BTreeMap::new();
    for place in open {
        *all.entry(place.source).or_default() += count(place);
    }
    let counting = open.iter().enumerate().filter(|(_, it)| count(it) > 0);
    counting
        // Of equals the last one is taken.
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

    /// Places of these hosts, each with whether it is busy.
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
        assert_eq!(places.make_room(address(3)), Room::None, "it has the most");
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
        assert!(places.hold(&visits[0], 5), "another one makes room");
        assert_eq!(left(&places), [2, 3].map(address));
        assert!(!places.hold(&visits[0], 50), "it is the largest itself");
        places.release(&visits[0]);
        assert_eq!(places.octets.load(Ordering::Relaxed), 20);
    }
}
