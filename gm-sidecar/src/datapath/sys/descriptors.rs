//! Sends and receives file descriptors on Unix sockets (`SCM_RIGHTS`).

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};

/// Sends a one-byte tag with a file descriptor attached.
pub(in crate::datapath) fn send_file(
    to: &UnixStream,
    octet: u8,
    file: BorrowedFd<'_>,
) -> io::Result<()> {
    let files = [file.as_raw_fd()];
    sendmsg::<()>(
        to.as_raw_fd(),
        &[IoSlice::new(&[octet])],
        &[ControlMessage::ScmRights(&files)],
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    Ok(())
}

/// Receives a one-byte tag and the attached file descriptor, if any.
pub(in crate::datapath) fn receive_file(from: &UnixStream) -> io::Result<(u8, Option<OwnedFd>)> {
    let (mut octet, mut room) = ([0], nix::cmsg_space!(RawFd));
    let mut parts = [IoSliceMut::new(&mut octet)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(from.as_raw_fd(), &mut parts, Some(&mut room), flags)?;
    if message.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let mut file = None;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(all) = control {
            for one in all {
                // SAFETY: the kernel has just created this descriptor, so it has no other owner.
                file = Some(unsafe { OwnedFd::from_raw_fd(one) });
            }
        }
    }
    Ok((octet[0], file))
}
