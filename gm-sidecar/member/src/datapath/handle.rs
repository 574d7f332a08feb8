//! Handle for controlling a running data path.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicU8, AtomicU16, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::JoinHandle;

use gm_core::drop_reason::DropCounters;
use gm_core::drop_sources::DropSource;
use gm_core::esp::{Encapsulation, Spi};
use gm_core::ip::virtio;
pub use gm_core::sad::InstallError;
use gm_core::sad::{
    CounterRegistry, InstalledDataPlane, QueueCount, ReplayWindowUsage, TrafficTotals,
};
use gm_core::{DataPlane, DropReason};
use runtime::lock;
use tokio::sync::mpsc;

use super::aead::CipherProvider;
use super::events::{IkeDatagram, UnknownSpi};
use super::fds::DatapathFds;
use super::pmtu_listener::PmtuListener;
use super::receiving::Receiver;
use super::rx_fast_path::RxFastPath;
use super::sending::Sender;
use super::shared_state::DatapathState;
use super::sockets::Sockets;
use super::worker::Worker;
use super::{Config, StartError, sys, tun_netlink};

/// Maximum number of anti-replay windows. Each window uses
/// [`gm_core::sad::ReplayTable::BYTES_PER_WINDOW`] bytes.
const MAX_REPLAY_WINDOWS: usize = 65_536;
/// Transmit queue length of the TUN device, in packets. The kernel's default of 500 overflows when
/// the send thread waits a few milliseconds for a busy CPU.
const TUN_QUEUE_LEN: u32 = 4096;
/// Capacity of the channel that passes IKE messages to the control plane.
const IKE_QUEUE_LEN: usize = 256;
/// Sender-ID width assumed until a group's policy specifies one.
const DEFAULT_SENDER_ID_BITS: u8 = 24;

/// A running data path. Dropping the handle stops the threads and removes the TUN device.
pub struct Handle {
    shared: Arc<DatapathState>,
    provider: CipherProvider,
    registry: Mutex<CounterRegistry>,
    threads: Vec<JoinHandle<()>>,
    fds: DatapathFds,
    queues: QueueCount,
    sender_id_bits: AtomicU8,
    tun_name: String,
    tun_index: u32,
    tun_mtu: AtomicU16,
    link_mtu: u16,
    unknown_spi: Mutex<Option<mpsc::Receiver<UnknownSpi>>>,
    ike: Mutex<Option<mpsc::Receiver<IkeDatagram>>>,
    fast_path: Arc<RxFastPath>,
    pmtu_listener_started: bool,
    /// Closing this wakes the listener. Unlike with an eventfd, no thread can consume that event.
    pmtu_listener_stop: Option<std::io::PipeWriter>,
}

/// A handle for sending IKE messages from the NAT-T port (UDP 4500).
#[derive(Clone)]
pub struct IkeSender(Arc<Sockets>);

impl IkeSender {
    /// Sends `message` from `local` to `remote`. The message must already include the non-ESP
    /// marker.
    pub fn send(&self, local: IpAddr, remote: SocketAddr, message: &[u8]) -> std::io::Result<()> {
        self.0.send_ike(local, remote, message)
    }
}

/// A handle for passing packets to the local network stack. It does not keep the TUN device open.
#[derive(Default)]
pub(crate) struct TunWriter(Weak<OwnedFd>);

impl TunWriter {
    pub(crate) fn write(&self, packet: &[u8]) -> std::io::Result<()> {
        let tun = self.0.upgrade().ok_or(std::io::ErrorKind::NotConnected)?;
        nix::unistd::write(tun, &[&[0; virtio::HEADER_LEN], packet].concat())?;
        Ok(())
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CountersSnapshot {
    /// Traffic totals over all queues.
    pub totals: TrafficTotals,
    /// Traffic totals per queue.
    pub queues: Vec<TrafficTotals>,
    /// Drop count for every `DropReason`, in declaration order.
    pub drops: Vec<(DropReason, u64)>,
}

/// Traffic counters of one SA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SaStatistics {
    pub spi: Spi,
    pub totals: TrafficTotals,
    /// Number of IVs remaining for our Sender-ID, or `None` if the SA is not used for sending.
    pub remaining_ivs: Option<u64>,
}

impl Handle {
    /// Starts capturing ICMP path MTU errors for forwarded traffic. Later calls do nothing.
    pub fn start_pmtu_listener(&mut self) {
        if std::mem::replace(&mut self.pmtu_listener_started, true) {
            return;
        }
        let result = PmtuListener::open(Arc::clone(&self.shared)).and_then(|listener| {
            let (stop, writer) = std::io::pipe()?;
            self.pmtu_listener_stop = Some(writer);
            self.spawn("getvpn-paths", "path report", move || listener.run(&stop))
                .map_err(std::io::Error::other)
        });
        if let Err(error) = result {
            tracing::debug!(%error, "cannot capture ICMP path MTU errors for forwarded traffic");
        }
    }

    pub(super) fn start(config: Config, fds: DatapathFds) -> Result<Self, StartError> {
        let tun_index = nix::net::if_::if_nametoindex(config.tun_name.as_str());
        let tun_index = tun_index.map_err(|error| StartError::Tun {
            name: config.tun_name.clone(),
            source: error.into(),
        })?;
        let tuns = fds.devices.clone();
        let sockets = fds.sockets.clone();
        let offloads = tuns.first().map(|tun| sys::enable_offloads(tun));
        let offloads = offloads.unwrap_or_default();
        let provider = CipherProvider::select_fastest();
        tracing::info!(library = provider.backend().name(), "packet cipher selected");
        let empty = InstalledDataPlane::empty(config.link_mtu);
        let shared = DatapathState::new(empty, MAX_REPLAY_WINDOWS, config.queues);
        let shared =
            shared.map_err(|error| StartError::Thread { what: "sending", source: error.into() })?;
        let shared = Arc::new(shared);
        let (unknown_sender, unknown_receiver) = mpsc::channel(16);
        let (ike_sender, ike_receiver) = mpsc::channel(IKE_QUEUE_LEN);
        let fast_path = RxFastPath::new(sockets.clone());
        let mut handle = Self {
            shared: Arc::clone(&shared),
            provider,
            registry: Mutex::new(CounterRegistry::new(runtime::entropy::fill)),
            threads: Vec::new(),
            fds,
            queues: config.queues,
            sender_id_bits: AtomicU8::new(DEFAULT_SENDER_ID_BITS),
            tun_name: config.tun_name.clone(),
            tun_index,
            tun_mtu: AtomicU16::new(0),
            link_mtu: config.link_mtu,
            unknown_spi: Mutex::new(Some(unknown_receiver)),
            ike: Mutex::new(Some(ike_receiver)),
            fast_path: Arc::new(fast_path),
            pmtu_listener_started: false,
            pmtu_listener_stop: None,
        };
        for (queue, (tun, sockets)) in tuns.into_iter().zip(sockets).enumerate() {
            let receiver = Receiver {
                shared: Arc::clone(&shared),
                queue,
                tun: Arc::clone(&tun),
                offloads,
                sockets: Arc::clone(&sockets),
                unknown_spi: unknown_sender.clone(),
                ike: ike_sender.clone(),
                fast_path: Arc::clone(&handle.fast_path),
            };
            let sender = Sender {
                shared: Arc::clone(&shared),
                queue,
                tun,
                sockets,
                udp_port: config.udp_port,
                gso_limit: config.gso_limit,
                multicast_interface: config.multicast_interface,
            };
            let what = "packet";
            let worker = Worker::new(receiver, sender)
                .map_err(|error| StartError::Thread { what, source: error.into() })?;
            handle.spawn(&format!("getvpn-queue-{queue}"), what, move || worker.run())?;
        }
        Ok(handle)
    }

    /// Spawns a thread that is joined when the handle is dropped. `what` describes the thread in
    /// error messages.
    fn spawn(
        &mut self,
        name: &str,
        what: &'static str,
        run: impl FnOnce() + Send + 'static,
    ) -> Result<(), StartError> {
        let thread = std::thread::Builder::new().name(name.to_owned()).spawn(run);
        let thread = thread.map_err(|source| StartError::Thread { what, source })?;
        self.threads.push(thread);
        Ok(())
    }

    /// Configures a newly created TUN device and its sockets.
    pub(super) fn configure_tun_and_sockets(&self) -> Result<(), StartError> {
        let tun_error = |source| StartError::Tun { name: self.tun_name.clone(), source };
        if let Some(socket) = self.socket_for_ioctl() {
            if let Err(error) = tun_netlink::set_queue_length(self.tun_index, TUN_QUEUE_LEN) {
                tracing::warn!(%error, "cannot increase the TUN device's queue length; bursts may lose packets");
            }
            if let Err(error) = tun_netlink::disable_link_local(self.tun_index) {
                tracing::debug!(%error, "cannot disable the TUN device's IPv6 link-local address");
            }
            sys::bring_up(socket, &self.tun_name).map_err(tun_error)?;
        }
        self.attach_steering_filters(DEFAULT_SENDER_ID_BITS)
            .map_err(|source| StartError::Socket { what: "UDP port 4500", source })?;
        self.sync_tun_mtu();
        Ok(())
    }

    /// Allows the packet threads to start reading packets.
    pub fn activate(&self) {
        self.shared.activate();
    }

    pub(crate) fn tun_writer(&self) -> TunWriter {
        TunWriter(self.fds.devices.first().map(Arc::downgrade).unwrap_or_default())
    }

    pub(crate) fn peer_handle(&self) -> super::PeerHandle {
        super::PeerHandle(Arc::downgrade(&self.shared))
    }

    /// Returns the raw ESP flows that nftables should divert from the IP stack.
    pub(crate) fn fast_path_flows(
        &self,
    ) -> std::collections::BTreeSet<gm_firewall::rules::EspFlow> {
        self.fast_path.flows(runtime::clock::now())
    }

    /// Returns the descriptors of the TUN device and the sockets.
    pub fn fds(&self) -> &DatapathFds {
        &self.fds
    }

    /// Atomically replaces the active rules and SAs, and adjusts the TUN MTU to their ESP overhead.
    /// Fails without changing anything if `data_plane` is inconsistent.
    pub fn install(&self, data_plane: DataPlane) -> Result<(), InstallError> {
        // Hold this lock until the function returns, so that concurrent `install` calls are
        // serialized.
        let mut registry = lock(&self.registry);
        let generation = self.shared.installed.load().generation() + 1;
        let installed = InstalledDataPlane::new(
            &data_plane,
            generation,
            self.link_mtu,
            &mut registry,
            &self.provider,
        )?;
        self.shared.installed.store(Arc::new(installed));
        self.shared.wake_all();
        self.sync_tun_mtu();
        if let Some(sa) = data_plane.associations.first()
            && sa.sender_id_bits != self.sender_id_bits.swap(sa.sender_id_bits, Ordering::Relaxed)
            && let Err(error) = self.attach_steering_filters(sa.sender_id_bits)
        {
            tracing::warn!(%error, "cannot distribute packets over the queues by sender");
        }
        Ok(())
    }

    /// Attaches the BPF filters that distribute inbound packets over the queues by Sender-ID.
    fn attach_steering_filters(&self, sender_id_bits: u8) -> std::io::Result<()> {
        if self.queues == QueueCount::ONE {
            return Ok(());
        }
        let mut all = self.fds.sockets.iter().enumerate();
        all.try_for_each(|(queue, sockets)| {
            sockets.attach_steering_filters(queue, self.queues, sender_id_bits)
        })
    }

    /// Returns an arbitrary socket, for interface ioctls.
    fn socket_for_ioctl(&self) -> Option<RawFd> {
        let source = self.fds.sockets.first()?.sockets_for_receiving().next()?;
        Some(source.socket.as_raw_fd())
    }

    /// Sets the TUN device's MTU to the largest plaintext packet size that the installed SAs allow.
    fn sync_tun_mtu(&self) {
        let mtu = self.shared.installed.load().inner_mtu();
        if mtu == self.tun_mtu.load(Ordering::Relaxed) {
            return;
        }
        let Some(socket) = self.socket_for_ioctl() else {
            return;
        };
        match sys::set_mtu(socket, &self.tun_name, mtu) {
            Ok(()) => self.tun_mtu.store(mtu, Ordering::Relaxed),
            Err(error) => tracing::warn!(device = self.tun_name, mtu, %error, "cannot set the MTU"),
        }
    }

    pub fn counters(&self) -> CountersSnapshot {
        let queues = self.shared.totals_per_queue();
        let sum = |field: fn(&TrafficTotals) -> u64| queues.iter().map(field).sum();
        CountersSnapshot {
            totals: TrafficTotals {
                sent_packets: sum(|queue| queue.sent_packets),
                sent_bytes: sum(|queue| queue.sent_bytes),
                received_packets: sum(|queue| queue.received_packets),
                received_bytes: sum(|queue| queue.received_bytes),
            },
            queues,
            drops: self.shared.drops.iter().collect(),
        }
    }

    /// Returns the senders whose packets recently failed anti-replay checks. A sender can be listed
    /// once per receive queue. Use [`gm_core::drop_sources::recent_drop_sources`] to merge the
    /// duplicates.
    pub fn replayed_packet_senders(&self) -> Vec<DropSource> {
        self.shared.replayed_packet_senders()
    }

    /// Returns the counters of every installed SA.
    pub fn sa_statistics(&self) -> Vec<SaStatistics> {
        let installed = self.shared.installed.load();
        installed
            .security_associations()
            .iter()
            .map(|sa| SaStatistics {
                spi: sa.spi,
                totals: sa.counters.read(),
                remaining_ivs: sa.senders.iter().map(|(_, counter)| counter.remaining_ivs()).min(),
            })
            .collect()
    }

    /// Returns the number of current and evicted anti-replay windows.
    pub fn replay_window_usage(&self) -> ReplayWindowUsage {
        self.shared.windows.usage()
    }

    /// Takes the receiver for unknown-SPI events (at most one per second). Returns `None` if
    /// already taken.
    pub fn take_unknown_spi_receiver(&self) -> Option<mpsc::Receiver<UnknownSpi>> {
        lock(&self.unknown_spi).take()
    }

    /// Takes the channel receiver for IKE messages from the NAT-T port. Returns `None` if it was
    /// already taken. The channel buffers up to `IKE_QUEUE_LEN` messages.
    pub fn take_ike_receiver(&self) -> Option<mpsc::Receiver<IkeDatagram>> {
        lock(&self.ike).take()
    }

    /// Returns a handle for sending IKE messages through the data path's ESP-in-UDP socket.
    pub fn ike_sender(&self) -> IkeSender {
        // Use the sockets of the first queue, which always exists.
        IkeSender(Arc::clone(&self.fds.sockets[0]))
    }

    /// Returns whether ESP can be sent and received with `encapsulation`. Raw ESP requires
    /// `CAP_NET_RAW`.
    pub fn supports_encapsulation(&self, encapsulation: Encapsulation) -> bool {
        self.fds.sockets.iter().all(|sockets| sockets.supports_encapsulation(encapsulation))
    }

    pub fn tun_name(&self) -> &str {
        &self.tun_name
    }

    /// Returns the interface index of the TUN device.
    pub fn tun_index(&self) -> u32 {
        self.tun_index
    }

    pub(crate) fn drop_counters(&self) -> Arc<DropCounters> {
        Arc::clone(&self.shared.drops)
    }

    pub(crate) fn heard_peers(&self) -> Arc<gm_core::heard_peers::HeardPeers> {
        Arc::clone(&self.shared.heard)
    }

    pub fn tun_mtu(&self) -> u16 {
        self.tun_mtu.load(Ordering::Relaxed)
    }

    /// Stops all threads and removes the TUN device, blocking until both are done.
    pub fn shutdown(self) {
        drop(self);
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.stop();
        self.pmtu_listener_stop = None;
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a packet thread panicked");
            }
        }
    }
}
