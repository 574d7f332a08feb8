//! Sends and receives file descriptors on Unix sockets (`SCM_RIGHTS`).

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

/// Sends a one-byte tag with a file descriptor attached.
pub(in crate::datapath) fn send_fd(to: &UnixStream, tag: u8, fd: BorrowedFd<'_>) -> io::Result<()> {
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
pub(in crate::datapath) fn receive_fd(from: &UnixStream) -> io::Result<(u8, Option<OwnedFd>)> {
    let (mut tag, mut cmsg_buffer) = ([0], nix::cmsg_space!(RawFd));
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
