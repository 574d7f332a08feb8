//! File descriptors of the TUN queues and ESP sockets. A member process either opens them or
//! inherits them from the process that it replaces.
//!
//! The old process sends each descriptor with a one-byte type tag. For each queue, it sends the TUN
//! descriptor first and then the sockets. A tag without a descriptor ends the list.

use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use super::sockets::{SocketKind, Sockets};
use super::{Config, StartError, sys};
use crate::descriptors::{receive_fd, send_fd};

const FD_TAG_END_OF_LIST: u8 = 0;
/// Type byte that is sent with a TUN file descriptor. For a socket, the type byte is its
/// [`SocketKind`].
const FD_TAG_TUN_QUEUE: u8 = 1;

/// TUN and socket descriptors of a data path, indexed by queue.
pub struct DatapathFds {
    pub(super) devices: Vec<Arc<OwnedFd>>,
    pub(super) sockets: Vec<Arc<Sockets>>,
}

impl DatapathFds {
    pub(super) fn open(config: &Config) -> Result<Self, StartError> {
        let devices = sys::open_tun(&config.tun_name, config.queues);
        let devices =
            devices.map_err(|source| StartError::Tun { name: config.tun_name.clone(), source })?;
        let sockets = devices.iter().map(|_| Sockets::open(config).map(Arc::new));
        Ok(Self {
            sockets: sockets.collect::<Result<_, _>>()?,
            devices: devices.into_iter().map(Arc::new).collect(),
        })
    }

    /// Sends the descriptors to the peer process with `SCM_RIGHTS`.
    pub fn send(&self, mut to: &UnixStream) -> io::Result<()> {
        for (device, sockets) in self.devices.iter().zip(&self.sockets) {
            send_fd(to, FD_TAG_TUN_QUEUE, device.as_fd())?;
            for kind in SocketKind::ALL {
                for socket in sockets.sockets_of_kind(kind) {
                    send_fd(to, kind as u8, socket.as_fd())?;
                }
            }
        }
        to.write_all(&[FD_TAG_END_OF_LIST])
    }

    /// Receives the TUN and socket descriptors from the previous member process. `mark` must be the
    /// `SO_MARK` value that the sockets already have.
    pub fn receive(from: &UnixStream, mark: u32) -> io::Result<Self> {
        let mut devices = Vec::new();
        let mut sockets = Vec::new();
        while let (tag, Some(fd)) = receive_fd(from)? {
            let kind = SocketKind::ALL.into_iter().find(|it| *it as u8 == tag);
            match (kind, sockets.last_mut()) {
                (Some(kind), Some(queue)) => Sockets::add_inherited_socket(queue, kind, fd.into()),
                _ if tag == FD_TAG_TUN_QUEUE => {
                    devices.push(Arc::new(fd));
                    sockets.push(Sockets::empty(mark));
                }
                _ => {
                    return Err(io::Error::other(format!(
                        "the previous member process sent a file descriptor of unknown type {tag}"
                    )));
                }
            }
        }
        let sockets = sockets.into_iter().map(Arc::new).collect();
        Ok(Self { devices, sockets })
    }

    pub fn queue_count(&self) -> usize {
        self.devices.len()
    }
}
