//! State shared between the packet threads and the data path handle.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use arc_swap::ArcSwap;
use crds::announcements::AnnouncementStep;
use gm_core::drop_reason::DropCounters;
use gm_core::drop_sources::{DropSource, DropSourceTable};
use gm_core::heard_peers::HeardPeers;
use gm_core::ip::flow::Flow;
use gm_core::sad::{
    IcmpPacketTooBig, InstalledDataPlane, PeerTable, QueueCount, ReplayWindows, TrafficCounters,
    TrafficTotals,
};
use gm_firewall::Firewall;
use nix::sys::eventfd::{EfdFlags, EventFd};
use runtime::lock;

use super::announcements::Announcements;

/// Maximum number of path MTU reports queued for a send thread.
const MAX_PENDING_PMTU_REPORTS: usize = 64;

/// Unicast destinations for multicast traffic, by group ID. On a network without multicast, the
/// member sends one copy of each packet to each destination. Unlisted groups use native multicast.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MulticastReplication {
    pub destinations: BTreeMap<u32, Vec<IpAddr>>,
    /// Whether this member accepts such copies.
    pub accepts_copies: bool,
}

impl MulticastReplication {
    /// Returns the unicast destinations for the group's multicast traffic, or `None` if the group
    /// uses native multicast.
    pub(super) fn unicast_destinations(&self, group_id: u32) -> Option<&[IpAddr]> {
        self.destinations.get(&group_id).map(Vec::as_slice)
    }
}

/// Shared state of one data path.
pub(super) struct DatapathState {
    pub(super) installed: ArcSwap<InstalledDataPlane>,
    pub(super) peers: ArcSwap<PeerTable>,
    pub(super) copies: ArcSwap<MulticastReplication>,
    pub(super) announcements: ArcSwap<Announcements>,
    pub(super) drops: Arc<DropCounters>,
    pub(super) heard: Arc<HeardPeers>,
    pub(super) windows: Arc<ReplayWindows>,
    queues: Vec<Queue>,
    activated: OnceLock<()>,
    stop: AtomicBool,
}

/// Per-queue state.
struct Queue {
    /// Counters for this queue's sent and received traffic. They are updated once per batch of
    /// packets.
    totals: TrafficCounters,
    pmtu_mailbox: PendingPmtuReports,
    offenders: Mutex<DropSourceTable>,
    wake_fds: [EventFd; 2],
}

impl Queue {
    fn new() -> nix::Result<Self> {
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        Ok(Self {
            totals: TrafficCounters::default(),
            pmtu_mailbox: PendingPmtuReports::default(),
            offenders: Mutex::default(),
            wake_fds: [
                EventFd::from_value_and_flags(0, flags)?,
                EventFd::from_value_and_flags(0, flags)?,
            ],
        })
    }
}

/// Path MTU reports pending for a queue's send thread.
#[derive(Debug, Default)]
struct PendingPmtuReports {
    /// Whether any ICMP "packet too big" errors are pending. The send thread checks this flag to
    /// avoid locking `reports`.
    has_reports: AtomicBool,
    reports: Mutex<Vec<IcmpPacketTooBig>>,
}

/// The role of a packet thread. `In` is a queue's main thread. `Out` is the extra thread that takes
/// over sending under high load.
#[derive(Debug, Clone, Copy)]
pub(super) enum ThreadRole {
    Out = 0,
    In = 1,
}

impl DatapathState {
    pub(super) fn new(
        installed: InstalledDataPlane,
        senders: usize,
        queues: QueueCount,
    ) -> nix::Result<Self> {
        Ok(Self {
            installed: ArcSwap::from_pointee(installed),
            peers: ArcSwap::default(),
            copies: ArcSwap::default(),
            announcements: ArcSwap::default(),
            drops: Arc::new(DropCounters::default()),
            heard: Arc::default(),
            windows: Arc::new(ReplayWindows::new(senders, queues)),
            queues: (0..queues.count()).map(|_| Queue::new()).collect::<nix::Result<_>>()?,
            activated: OnceLock::new(),
            stop: AtomicBool::new(false),
        })
    }

    /// Returns the eventfd that wakes a packet thread. `queue` is a zero-based index.
    pub(super) fn wake_fd(&self, queue: usize, role: ThreadRole) -> &EventFd {
        &self.queues[queue].wake_fds[role as usize]
    }

    /// Handles a wakeup of the calling packet thread. Erases the thread's stack, which may hold
    /// copies of expired keys.
    #[cold]
    pub(super) fn handle_wake(&self, queue: usize, role: ThreadRole) {
        // Reset the eventfd and ignore errors. The read fails only if the eventfd is already reset.
        let _ = self.wake_fd(queue, role).read();
        runtime::memory::erase_stack();
    }

    /// Returns the traffic counters of `queue`.
    pub(super) fn traffic_counters(&self, queue: usize) -> &TrafficCounters {
        &self.queues[queue].totals
    }

    /// Passes an ICMP "packet too big" error to all send threads. Each thread updates its path MTU
    /// cache before it sends the next batch.
    pub(super) fn publish_pmtu_report(&self, report: IcmpPacketTooBig) {
        for Queue { pmtu_mailbox: paths, .. } in &self.queues {
            let mut reports = lock(&paths.reports);
            // Drop the path MTU report if too many are pending. The router sends a new ICMP error
            // for each oversized packet.
            if reports.len() < MAX_PENDING_PMTU_REPORTS {
                reports.push(report);
                paths.has_reports.store(true, Ordering::Release);
            }
        }
    }

    /// Takes the path MTU reports pending for the send thread of `queue`.
    #[inline]
    pub(super) fn take_pmtu_reports(&self, queue: usize) -> Vec<IcmpPacketTooBig> {
        let mailbox = &self.queues[queue].pmtu_mailbox;
        if !mailbox.has_reports.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut reports = lock(&mailbox.reports);
        mailbox.has_reports.store(false, Ordering::Relaxed);
        std::mem::take(&mut *reports)
    }

    /// Returns the traffic totals of each queue.
    pub(super) fn totals_per_queue(&self) -> Vec<TrafficTotals> {
        self.queues.iter().map(|queue| queue.totals.read()).collect()
    }

    /// Records the sender of a packet that failed an anti-replay check. Call this only from the
    /// queue's receive thread.
    ///
    /// Never blocks. If the list of senders is locked, this sender is not recorded. The packet
    /// still counts as dropped.
    pub(super) fn record_replayed_packet_sender(&self, queue: usize, offender: DropSource) {
        if let Ok(mut offenders) = self.queues[queue].offenders.try_lock() {
            offenders.record_drops(offender);
        }
    }

    /// Returns the senders whose packets failed anti-replay checks on any queue.
    pub(super) fn replayed_packet_senders(&self) -> Vec<DropSource> {
        let mut all = Vec::new();
        for queue in &self.queues {
            all.extend_from_slice(lock(&queue.offenders).as_slice());
        }
        all
    }

    pub(super) fn activate(&self) {
        self.activated.get_or_init(|| ());
    }

    /// Blocks until the data path is activated or stopped.
    pub(super) fn wait_until_active(&self) {
        self.activated.wait();
    }

    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        self.activate();
        self.wake_all();
    }

    /// Wakes every packet thread.
    pub(super) fn wake_all(&self) {
        for wake in self.queues.iter().flat_map(|queue| &queue.wake_fds) {
            // Ignore errors. The write fails only if the eventfd counter is full, which means that
            // a wakeup is already pending.
            let _ = wake.write(1);
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }
}

/// The feed's access to the data path. It does not keep the keys alive.
pub(crate) struct PeerHandle(pub(super) std::sync::Weak<DatapathState>);

impl PeerHandle {
    pub(crate) fn store(&self, peers: &PeerTable) {
        if let Some(shared) = self.0.upgrade()
            && shared.peers.load().revision() != peers.revision()
        {
            shared.peers.store(Arc::new(peers.clone()));
        }
    }

    /// Configures groups to send each multicast packet as unicast copies to a list of peers.
    pub(crate) fn set_multicast_replication(&self, copies: MulticastReplication) {
        if let Some(shared) = self.0.upgrade() {
            shared.copies.store(Arc::new(copies));
        }
    }

    /// Fails if the member cannot send announcements.
    pub(crate) fn set_announcement_step(
        &self,
        step: Option<AnnouncementStep>,
        firewall: &Firewall,
    ) -> std::io::Result<()> {
        let (announcements, result) = match step {
            Some(step) => Announcements::new(step, firewall),
            None => (Announcements::default(), Ok(())),
        };
        if let Some(shared) = self.0.upgrade() {
            shared.announcements.store(Arc::new(announcements));
        }
        result
    }

    pub(crate) fn requires_pair_keys(&self, flow: &Flow, peer: IpAddr) -> bool {
        self.0
            .upgrade()
            .is_some_and(|it| it.installed.load().refuses_group_keys(flow, peer, &it.peers.load()))
    }
}
