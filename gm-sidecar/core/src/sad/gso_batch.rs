//! Batching of encrypted packets, so that one system call sends many.
//!
//! A GSO batch holds contiguous packets with the same route and size. Only the last packet can be
//! shorter. Several batches are open at once, so batching works even if destinations alternate.
//! Each route has at most one open batch, which keeps its packets in order.

use super::Route;

/// Maximum number of packets in a batch. This is the kernel's limit for UDP GSO.
pub const MAX_GSO_SEGMENTS: usize = 64;
/// Bytes that a batch leaves for its Ethernet, IP and UDP headers, and for those of an overlay.
const HEADROOM: u32 = 160;
/// Buffer size of a GSO batch. It must fit the largest IP packet.
const BUFFER_LEN: usize = 65_535;
/// Maximum number of packets to process before all GSO batches are flushed. Without a limit, a
/// queued packet could be overtaken by thousands of others and fall outside the receiver's replay
/// window.
const MAX_PACKETS_BETWEEN_FLUSHES: usize = 512;
/// Maximum number of GSO batches that are being filled at the same time.
const MAX_OPEN_BATCHES: usize = 8;

/// The uplink's `gso_max_size`. The kernel splits a larger batch into single packets, which is
/// several times slower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GsoLimit(u32);

impl GsoLimit {
    /// The default of Linux. UDP cannot use more.
    pub const MAX: Self = Self(65_536);

    pub fn new(bytes: u32) -> Self {
        // Below this, few packets fit, and one system call for many still beats one for each.
        const MIN_USEFUL: u32 = 8192;
        match bytes {
            MIN_USEFUL.. => Self(bytes).min(Self::MAX),
            _ => Self::MAX,
        }
    }

    /// Returns the size in bytes of a packet that fills about one batch once it is segmented and
    /// encrypted.
    pub fn max_plaintext_len(self) -> u32 {
        self.0 * 61_000 / Self::MAX.0
    }

    fn max_batch_len(self) -> usize {
        (self.0 - HEADROOM) as usize
    }
}

pub(super) struct GsoBatch {
    bytes: Box<[u8]>,
    length: usize,
    segment: usize,
    count: usize,
    /// Whether the GSO batch is closed to further packets. A short packet closes it, and so does a
    /// packet that needs fragmentation.
    closed: bool,
    route: Option<Route>,
    inner_bytes: u64,
}

impl GsoBatch {
    fn new() -> Self {
        Self {
            bytes: vec![0; BUFFER_LEN].into_boxed_slice(),
            length: 0,
            segment: 0,
            count: 0,
            closed: false,
            route: None,
            inner_bytes: 0,
        }
    }

    fn can_append(&self, length: usize, limit: GsoLimit) -> bool {
        !self.closed
            && length <= self.segment
            && self.count < MAX_GSO_SEGMENTS
            && self.length + length <= limit.max_batch_len()
    }

    /// Returns the route that all packets in this batch share, or `None` if the batch is empty.
    pub(super) fn route(&self) -> Option<&Route> {
        self.route.as_ref()
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.length]
    }

    /// Returns the size in bytes of each packet. The last packet may be shorter.
    pub(super) fn segment_size(&self) -> usize {
        self.segment
    }

    pub(super) fn packet_count(&self) -> u64 {
        self.count as u64
    }

    /// Returns the total size of the inner packets in bytes.
    pub(super) fn inner_bytes(&self) -> u64 {
        self.inner_bytes
    }

    /// Empties the batch for reuse.
    pub(super) fn clear(&mut self) {
        self.route = None;
        self.length = 0;
        self.count = 0;
        self.closed = false;
        self.inner_bytes = 0;
    }

    /// Reserves space for one more packet and returns that space for the caller to fill.
    pub(super) fn reserve_packet_space(&mut self, length: usize, inner: usize) -> &mut [u8] {
        if self.count == 0 {
            self.segment = length;
        }
        self.closed |=
            length < self.segment || self.route.as_ref().is_some_and(|route| route.fragment_outer);
        let start = self.length;
        self.length += length;
        self.count += 1;
        self.inner_bytes += inner as u64;
        &mut self.bytes[start..start + length]
    }
}

pub(super) struct GsoBatchPool {
    pub(super) limit: GsoLimit,
    batches: Vec<GsoBatch>,
    /// Index into `batches` of the most recently used GSO batch. Most packets are added to this
    /// batch.
    recent: usize,
    /// Index into `batches` of the next GSO batch to flush and reuse when all batches are in use.
    oldest: usize,
    /// Number of packets queued since all GSO batches were last flushed.
    packets_since_flush: usize,
    /// The value of `packets_since_flush` when the most recent batch was corked. Any further packet
    /// uncorks the batch.
    corked_at: Option<usize>,
}

impl GsoBatchPool {
    pub(super) fn new() -> Self {
        Self {
            limit: GsoLimit::MAX,
            batches: vec![GsoBatch::new()],
            recent: 0,
            oldest: 0,
            packets_since_flush: 0,
            corked_at: None,
        }
    }

    /// Returns a GSO batch for this route with room for `length` more bytes. Calls `send` if a
    /// batch must be flushed first.
    pub(super) fn acquire_batch(
        &mut self,
        route: &Route,
        length: usize,
        mut send: impl FnMut(&mut GsoBatch),
    ) -> &mut GsoBatch {
        if self.packets_since_flush >= MAX_PACKETS_BETWEEN_FLUSHES {
            self.flush(&mut send);
        }
        self.packets_since_flush += 1;
        let index = self.select_batch(route, &mut send);
        self.recent = index;
        let batch = &mut self.batches[index];
        if batch.route.is_some() && !batch.can_append(length, self.limit) {
            send(batch);
            batch.clear();
        }
        batch.route = Some(*route);
        batch
    }

    fn select_batch(&mut self, route: &Route, send: &mut impl FnMut(&mut GsoBatch)) -> usize {
        let has_route = |batch: &GsoBatch| batch.route.as_ref() == Some(route);
        if self.batches.get(self.recent).is_some_and(has_route) {
            return self.recent;
        }
        if let Some(index) = self.batches.iter().position(has_route) {
            return index;
        }
        if let Some(index) = self.batches.iter().position(|batch| batch.route.is_none()) {
            return index;
        }
        if self.batches.len() < MAX_OPEN_BATCHES {
            self.batches.push(GsoBatch::new());
            return self.batches.len() - 1;
        }
        let index = self.oldest;
        self.oldest = (self.oldest + 1) % self.batches.len();
        send(&mut self.batches[index]);
        self.batches[index].clear();
        index
    }

    /// Asks [`Self::flush_uncorked`] to keep the most recent batch, if it has room for more.
    pub(super) fn cork_recent_batch(&mut self) {
        let batch = &self.batches[self.recent];
        self.corked_at =
            batch.can_append(batch.segment, self.limit).then_some(self.packets_since_flush);
    }

    /// Sends and clears every non-empty GSO batch.
    pub(super) fn flush(&mut self, send: impl FnMut(&mut GsoBatch)) {
        self.corked_at = None;
        self.flush_uncorked(send);
    }

    /// Sends and clears the batches that are not corked. Returns whether one was corked, and
    /// uncorks it.
    pub(super) fn flush_uncorked(&mut self, mut send: impl FnMut(&mut GsoBatch)) -> bool {
        let is_corked = self.corked_at.take() == Some(self.packets_since_flush);
        for (index, batch) in self.batches.iter_mut().enumerate() {
            if batch.route.is_some() && !(is_corked && index == self.recent) {
                send(batch);
                batch.clear();
            }
        }
        self.oldest = 0;
        self.packets_since_flush = 0;
        is_corked
    }
}
