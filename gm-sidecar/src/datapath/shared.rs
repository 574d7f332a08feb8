//! What the packet threads and their owner share.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use arc_swap::ArcSwap;
use gm_core::drop_reason::DropCounters;
use gm_core::offenders::{Offender, Offenders};
use gm_core::sad::{Installed, PathReport, Queues, ReplayWindows, Totals, TrafficCounters};
use nix::sys::eventfd::{EfdFlags, EventFd};
use runtime::lock;

/// Reports of routers that wait for a thread at most.
const MOST_REPORTS: usize = 64;

/// Where copies of multicast packets go in networks that carry no multicast: receivers by the number of their group. A
/// group that is not named sends multicast as multicast.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MulticastCopies(pub BTreeMap<u32, Vec<IpAddr>>);

impl MulticastCopies {
    /// Receivers of a group's copies; `None` where multicast goes as multicast.
    pub(super) fn receivers(&self, group_id: u32) -> Option<&[IpAddr]> {
        self.0.get(&group_id).map(Vec::as_slice)
    }
}

/// Shared state of one packet path.
pub(super) struct Shared {
    pub(super) installed: ArcSwap<Installed>,
    pub(super) copies: ArcSwap<MulticastCopies>,
    pub(super) drops: Arc<DropCounters>,
    pub(super) windows: Arc<ReplayWindows>,
    queues: Vec<Queue>,
    begun: OnceLock<()>,
    stop: AtomicBool,
}

/// What belongs to one queue.
struct Queue {
    /// Written by its own threads, once per batch of packets: what they gave to the kernel and to the TUN.
    totals: TrafficCounters,
    paths: Mailbox,
    offenders: Mutex<Offenders>,
    wake: [EventFd; 2],
}

impl Queue {
    fn new() -> nix::Result<Self> {
        let flags = EfdFlags::EFD_CLOEXEC | EfdFlags::EFD_NONBLOCK;
        Ok(Self {
            totals: TrafficCounters::default(),
            paths: Mailbox::default(),
            offenders: Mutex::default(),
            wake: [
                EventFd::from_value_and_flags(0, flags)?,
                EventFd::from_value_and_flags(0, flags)?,
            ],
        })
    }
}

/// Reports of routers that wait for the sending thread of a queue.
#[derive(Debug, Default)]
struct Mailbox {
    /// Whether there is one; all that a thread looks at while there is none.
    full: AtomicBool,
    reports: Mutex<Vec<PathReport>>,
}

/// Which packet thread of a queue.
#[derive(Debug, Clone, Copy)]
pub(super) enum Side {
    Out = 0,
    In = 1,
}

impl Shared {
    pub(super) fn new(installed: Installed, senders: usize, queues: Queues) -> nix::Result<Self> {
        Ok(Self {
            installed: ArcSwap::from_pointee(installed),
            copies: ArcSwap::default(),
            drops: Arc::new(DropCounters::default()),
            windows: Arc::new(ReplayWindows::new(senders, queues)),
            queues: (0..queues.count())
                .map(|_| Queue::new())
                .collect::<nix::Result<_>>()?,
            begun: OnceLock::new(),
            stop: AtomicBool::new(false),
        })
    }

    /// What a thread waits on besides its packets. Queues are counted from 0.
    pub(super) fn wake(&self, queue: usize, side: Side) -> &EventFd {
        &self.queues[queue].wake[side as usize]
    }

    /// Handles a wakeup of the calling packet thread: keys may have ended, so it erases their copies on its stack.
    #[cold]
    pub(super) fn handle_wake(&self, queue: usize, side: Side) {
        // The read fails only if the counter is already zero.
        let _ = self.wake(queue, side).read();
        runtime::memory::erase_stack();
    }

    /// The counters of a queue.
    pub(super) fn totals(&self, queue: usize) -> &TrafficCounters {
        &self.queues[queue].totals
    }

    /// Tells every sending thread what a router reported. They hear of it with their next packets.
    pub(super) fn report_path(&self, report: PathReport) {
        for Queue { paths, .. } in &self.queues {
            let mut reports = lock(&paths.reports);
            // A router says it again for each packet that is too large.
            if reports.len() < MOST_REPORTS {
                reports.push(report);
                paths.full.store(true, Ordering::Release);
            }
        }
    }

    /// What routers reported since the last call, for the sending thread of a queue.
    #[inline]
    pub(super) fn path_reports(&self, queue: usize) -> Vec<PathReport> {
        let paths = &self.queues[queue].paths;
        if !paths.full.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let mut reports = lock(&paths.reports);
        paths.full.store(false, Ordering::Relaxed);
        std::mem::take(&mut *reports)
    }

    /// What each queue carried.
    pub(super) fn all_totals(&self) -> Vec<Totals> {
        self.queues
            .iter()
            .map(|queue| queue.totals.read())
            .collect()
    }

    /// Remembers whose packet the receiving thread of a queue dropped. It is the only one that does so, and never waits: while
    /// the owner reads, a packet is counted and no more.
    pub(super) fn remember(&self, queue: usize, offender: Offender) {
        if let Ok(mut offenders) = self.queues[queue].offenders.try_lock() {
            offenders.add(offender);
        }
    }

    /// What each queue remembers, one after the other.
    pub(super) fn all_offenders(&self) -> Vec<Offender> {
        let mut all = Vec::new();
        for queue in &self.queues {
            all.extend_from_slice(lock(&queue.offenders).as_slice());
        }
        all
    }

    pub(super) fn begin(&self) {
        self.begun.get_or_init(|| ());
    }

    /// Returns when packets may be read, or the packet path stops.
    pub(super) fn wait_for_beginning(&self) {
        self.begun.wait();
    }

    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Release);
        self.begin();
        self.wake_all();
    }

    /// Wakes every packet thread.
    pub(super) fn wake_all(&self) {
        for wake in self.queues.iter().flat_map(|queue| &queue.wake) {
            // Only a full counter refuses, and then the thread is awake anyway.
            let _ = wake.write(1);
        }
    }

    pub(super) fn stopping(&self) -> bool {
        self.stop.load(Ordering::Acquire)
    }
}
