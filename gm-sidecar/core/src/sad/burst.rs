//! Batching of sealed packets, so that one system call sends many.
//!
//! A *burst* is a GSO batch: contiguous packets with the same route and size, of which only the
//! last may be shorter. Several bursts are open at once, so interleaved small packets to many
//! members are still batched. Packets on one route stay in order, because a full burst is sent
//! before another is opened for that route.

use super::Route;

/// Maximum number of packets per burst: the kernel's UDP GSO segment limit.
pub const MOST_SEGMENTS: usize = 64;
/// Maximum size of a multi-packet burst: the largest UDP payload over IPv4.
const MOST_OCTETS: usize = 65_507;
/// Size of a burst's buffer, which must hold the largest IP packet.
const ROOM: usize = 65_535;
/// Number of packets after which all open bursts are flushed. A packet that waited while thousands
/// of later packets were sent would fall behind the receivers' replay windows.
const MOST_WAITING: usize = 512;
/// Maximum number of simultaneously open bursts.
const MOST_BURSTS: usize = 8;

pub(super) struct Burst {
    octets: Box<[u8]>,
    length: usize,
    segment: usize,
    count: usize,
    /// Whether the burst accepts no more packets, because its last packet was short or must be sent
    /// on its own.
    closed: bool,
    route: Option<Route>,
    inner_octets: u64,
}

impl Burst {
    fn new() -> Self {
        Self {
            octets: vec![0; ROOM].into_boxed_slice(),
            length: 0,
            segment: 0,
            count: 0,
            closed: false,
            route: None,
            inner_octets: 0,
        }
    }

    fn takes(&self, length: usize) -> bool {
        !self.closed
            && length <= self.segment
            && self.count < MOST_SEGMENTS
            && self.length + length <= MOST_OCTETS
    }

    /// Returns the burst's route, or `None` if the burst is empty.
    pub(super) fn route(&self) -> Option<&Route> {
        self.route.as_ref()
    }

    pub(super) fn octets(&self) -> &[u8] {
        &self.octets[..self.length]
    }

    /// Returns the size in bytes of each packet. The last packet may be shorter.
    pub(super) fn segment(&self) -> usize {
        self.segment
    }

    pub(super) fn count(&self) -> u64 {
        self.count as u64
    }

    /// Returns the total size of the inner packets in bytes.
    pub(super) fn inner_octets(&self) -> u64 {
        self.inner_octets
    }

    /// Empties the burst for reuse.
    pub(super) fn clear(&mut self) {
        self.route = None;
        self.length = 0;
        self.count = 0;
        self.closed = false;
        self.inner_octets = 0;
    }

    /// Appends a packet of `length` bytes and returns its buffer.
    pub(super) fn slot(&mut self, length: usize, inner: usize) -> &mut [u8] {
        if self.count == 0 {
            self.segment = length;
        }
        self.closed |=
            length < self.segment || self.route.as_ref().is_some_and(|route| route.in_fragments);
        let start = self.length;
        self.length += length;
        self.count += 1;
        self.inner_octets += inner as u64;
        &mut self.octets[start..start + length]
    }
}

pub(super) struct Bursts {
    bursts: Vec<Burst>,
    /// Index of the most recently used burst, which most packets are appended to.
    recent: usize,
    /// Index of the burst to flush next when all bursts are in use.
    oldest: usize,
    /// Number of packets added since the last full flush.
    boarded: usize,
}

impl Bursts {
    pub(super) fn new() -> Self {
        Self {
            bursts: vec![Burst::new()],
            recent: 0,
            oldest: 0,
            boarded: 0,
        }
    }

    /// Returns a burst with space for a packet of `length` bytes on `route`. Calls `send` for any
    /// bursts that must be flushed first.
    pub(super) fn board(
        &mut self,
        route: &Route,
        length: usize,
        mut send: impl FnMut(&mut Burst),
    ) -> &mut Burst {
        if self.boarded >= MOST_WAITING {
            self.leave(&mut send);
        }
        self.boarded += 1;
        let place = self.place(route, &mut send);
        self.recent = place;
        let burst = &mut self.bursts[place];
        if burst.route.is_some() && !burst.takes(length) {
            send(burst);
            burst.clear();
        }
        burst.route = Some(*route);
        burst
    }

    fn place(&mut self, route: &Route, send: &mut impl FnMut(&mut Burst)) -> usize {
        let goes = |burst: &Burst| burst.route.as_ref() == Some(route);
        if self.bursts.get(self.recent).is_some_and(goes) {
            return self.recent;
        }
        if let Some(place) = self.bursts.iter().position(goes) {
            return place;
        }
        if let Some(place) = self.bursts.iter().position(|burst| burst.route.is_none()) {
            return place;
        }
        if self.bursts.len() < MOST_BURSTS {
            self.bursts.push(Burst::new());
            return self.bursts.len() - 1;
        }
        let place = self.oldest;
        self.oldest = (self.oldest + 1) % self.bursts.len();
        send(&mut self.bursts[place]);
        self.bursts[place].clear();
        place
    }

    /// Passes every non-empty burst to `send` and clears it.
    pub(super) fn leave(&mut self, mut send: impl FnMut(&mut Burst)) {
        for burst in self.bursts.iter_mut().filter(|burst| burst.route.is_some()) {
            send(burst);
            burst.clear();
        }
        self.oldest = 0;
        self.boarded = 0;
    }
}
