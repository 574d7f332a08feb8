//! The packet path: TUN device, ESP sockets and packet threads, two for each queue.
//!
//! [`start`] opens everything and returns a [`Handle`]; nothing passes until a
//! [`DataPlane`] is installed. Packets get here only by the kernel's routes; whatever gets here
//! leaves encrypted or not at all.

mod aead;
mod busy_poll;
mod config;
mod delivery;
mod diversion;
mod events;
mod files;
mod filter;
mod handle;
mod link;
mod path_reports;
mod receiving;
mod sending;
mod shared;
mod shortcuts;
mod sockets;
mod steering;
mod sys;
mod wire;

pub use aead::Provider;
pub use config::{Config, StartError};
pub(crate) use diversion::remove as remove_diversion;
pub use events::{IkeDatagram, UnknownSpi};
pub use files::Files;
pub use handle::{
    CountersSnapshot, Handle, IkeSender, InstallError, SaStatistics, SenderStatistics,
};
pub use shared::MulticastCopies;
pub(crate) use sys::{join_source, send_ike};

pub use gm_core::DataPlane;
pub use gm_core::sad::Totals;

/// Opens the device and the sockets in the calling thread's network namespace and starts the
/// packet threads there.
/// Fails when the device or a socket cannot be had; nothing is left behind then.
pub fn start(config: Config) -> Result<Handle, StartError> {
    let files = Files::open(&config)?;
    let handle = Handle::start(config, files)?;
    handle.prepare_device()?;
    handle.begin();
    Ok(handle)
}

/// Stands by with the device and the sockets of a packet path that still runs: it changes nothing of them, and reads no packet before
/// [`Handle::begin`].
pub fn stand_by(config: Config, files: Files) -> Result<Handle, StartError> {
    Handle::start(config, files)
}
