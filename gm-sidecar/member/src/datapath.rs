//! The data path: the TUN device, the ESP sockets and a packet thread per queue.
//!
//! [`start`] opens the device and sockets and returns a [`Handle`]. No traffic passes until a
//! [`DataPlane`] is installed. Kernel routes select the packets that enter the data path, and each
//! of those packets is either encrypted or dropped.

mod aead;
mod announcements;
mod busy_poll;
pub mod config;
mod events;
mod fds;
mod handle;
mod load;
mod next_hop_cache;
mod pmtu_listener;
mod receiving;
mod rx_fast_path;
mod sending;
mod shared_state;
mod socket_filter;
mod sockets;
mod steering;
mod sys;
mod transmitter;
mod tun_netlink;
mod tun_writer;
mod worker;

pub use aead::CipherProvider;
pub use config::{Config, StartError};
pub use events::{IkeDatagram, UnknownSpi};
pub use fds::DatapathFds;
pub(crate) use handle::TunWriter;
pub use handle::{CountersSnapshot, Handle, IkeSender, InstallError, SaStatistics};
pub use shared_state::MulticastReplication;
pub(crate) use shared_state::PeerHandle;
pub use sys::set_nice;
pub(crate) use sys::{join_source_specific_multicast, send_ike};

pub use gm_core::DataPlane;
pub use gm_core::sad::TrafficTotals;

/// Opens the TUN device and the sockets in the calling thread's network namespace and starts the
/// packet threads there. If the device or a socket cannot be opened, fails without leaving anything
/// behind.
pub fn start(config: Config) -> Result<Handle, StartError> {
    let fds = DatapathFds::open(&config)?;
    let handle = Handle::start(config, fds)?;
    handle.configure_tun_and_sockets()?;
    handle.activate();
    Ok(handle)
}

/// Starts a data path on the TUN device and sockets of a running member process, in order to
/// replace that process. Leaves their configuration unchanged, and reads no packets until
/// [`Handle::activate`] is called.
pub fn start_standby(config: Config, fds: DatapathFds) -> Result<Handle, StartError> {
    Handle::start(config, fds)
}
