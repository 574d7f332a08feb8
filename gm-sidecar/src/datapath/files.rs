//! The device and the sockets of a packet path: opened, or taken over from the process before.
//!
//! Between processes each file travels with one octet that says what it is: the device's queue, then its sockets, and so for each
//! queue. An octet without a file ends the list.

use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use super::sockets::{Purpose, Sockets};
use super::{Config, StartError, sys};

const END: u8 = 0;
/// The other numbers are those of [`Purpose`].
const DEVICE: u8 = 1;

/// What a packet path has open, by queue.
pub struct Files {
    pub(super) devices: Vec<Arc<OwnedFd>>,
    pub(super) sockets: Vec<Arc<Sockets>>,
}

impl Files {
    pub(super) fn open(config: &Config) -> Result<Self, StartError> {
        let devices = sys::open_tun(&config.tun_name, config.queues);
        let devices = devices.map_err(|source| StartError::Tun {
            name: config.tun_name.clone(),
            source,
        })?;
        let sockets = devices.iter().map(|_| Sockets::open(config).map(Arc::new));
        Ok(Self {
            sockets: sockets.collect::<Result<_, _>>()?,
            devices: devices.into_iter().map(Arc::new).collect(),
        })
    }

    /// Shares them with the process at the other end.
    pub fn send(&self, mut to: &UnixStream) -> io::Result<()> {
        for (device, sockets) in self.devices.iter().zip(&self.sockets) {
            sys::send_file(to, DEVICE, device.as_fd())?;
            for purpose in Purpose::ALL {
                for socket in sockets.of(purpose) {
                    sys::send_file(to, purpose as u8, socket.as_fd())?;
                }
            }
        }
        to.write_all(&[END])
    }

    /// What the process at the other end shares. Its sockets have `mark`.
    pub fn receive(from: &UnixStream, mark: u32) -> io::Result<Self> {
        let (mut devices, mut sockets) = (Vec::new(), Vec::new());
        while let (octet, Some(file)) = sys::receive_file(from)? {
            let purpose = Purpose::ALL.into_iter().find(|it| *it as u8 == octet);
            match (purpose, sockets.last_mut()) {
                (Some(purpose), Some(queue)) => Sockets::adopt(queue, purpose, file.into()),
                _ if octet == DEVICE => {
                    devices.push(Arc::new(file));
                    sockets.push(Sockets::none(mark));
                }
                _ => return Err(io::Error::other(format!("unknown kind of file {octet}"))),
            }
        }
        let sockets = sockets.into_iter().map(Arc::new).collect();
        Ok(Self { devices, sockets })
    }

    pub fn queues(&self) -> usize {
        self.devices.len()
    }
}
