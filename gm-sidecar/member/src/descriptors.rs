//! File descriptors that processes pass to each other on Unix sockets (`SCM_RIGHTS`).

#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

pub const TUN_DEVICE_PATH: &str = "/dev/net/tun";

/// Opens a descriptor for one queue of a TUN device in this thread's network namespace.
pub fn open_tun_device() -> io::Result<OwnedFd> {
    let mut options = File::options();
    options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
    Ok(options.open(TUN_DEVICE_PATH)?.into())
}

/// Sends a one-byte tag with a file descriptor attached.
pub fn send_fd(to: &UnixStream, tag: u8, fd: BorrowedFd<'_>) -> io::Result<()> {
    let fds = [fd.as_raw_fd()];
    sendmsg::<()>(
        to.as_raw_fd(),
        &[IoSlice::new(&[tag])],
        &[ControlMessage::ScmRights(&fds)],
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    Ok(())
}

/// Receives a one-byte tag and the attached file descriptor, if any.
pub fn receive_fd(from: &UnixStream) -> io::Result<(u8, Option<OwnedFd>)> {
    let mut tag = [0];
    let mut cmsg_buffer = nix::cmsg_space!(RawFd);
    let mut parts = [IoSliceMut::new(&mut tag)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(from.as_raw_fd(), &mut parts, Some(&mut cmsg_buffer), flags)?;
    if message.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut fd = None;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(raw_fds) = control {
            for raw_fd in raw_fds {
                // SAFETY: the kernel has just created this descriptor, so it has no other owner.
                fd = Some(unsafe { OwnedFd::from_raw_fd(raw_fd) });
            }
        }
    }
    Ok((tag[0], fd))
}
