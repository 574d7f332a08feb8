//! Captures all packets that enter the core router, on a background thread.

use std::io::{IoSliceMut, PipeReader, PipeWriter};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessageOwned, LinkAddr, MsgFlags, recvmsg, setsockopt, sockopt};
use nix::sys::time::TimeSpec;
use socket2::{SockFilter, Socket};

use super::super::packet_socket::{self, MAX_FRAME_LEN, PACKET_OUTGOING};
use super::super::socket_option;
use super::offload;
use crate::error::LabError;
use crate::namespace;

/// Socket option that returns the numbers of received and dropped packets.
const PACKET_STATISTICS: i32 = 6;
/// Size of the socket receive buffer. The kernel counts the packets that it drops when the buffer
/// is full.
const RECEIVE_BUFFER_BYTES: i32 = 256 << 20;

#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    /// Arrival time since the UNIX epoch. A busy machine can read a frame much later.
    pub time: Duration,
    /// Kernel index of the ingress interface.
    pub interface: usize,
    pub bytes: &'a [u8],
}

/// A running packet capture. The type parameter is caller-defined state, which a callback updates
/// for each frame.
pub struct LiveCapture<J> {
    thread: JoinHandle<Result<(J, u64), LabError>>,
    stop: PipeWriter,
    socket: Arc<Socket>,
}

impl<J: Send + 'static> LiveCapture<J> {
    /// Starts a packet capture thread in a network namespace. Blocks until the capture socket is
    /// open.
    ///
    /// The thread calls `on_frame(&mut state, frame)` for each frame.
    pub fn start(
        namespace: &str,
        state: J,
        on_frame: impl FnMut(&mut J, &Frame<'_>) -> Result<(), LabError> + Send + 'static,
    ) -> Result<Self, LabError> {
        let (stopped, stop) =
            std::io::pipe().map_err(LabError::wrap_syscall_error("create a pipe"))?;
        let (ready, started) = mpsc::channel();
        let namespace = namespace.to_owned();
        let thread = std::thread::Builder::new()
            .name("capture".to_owned())
            .spawn(move || {
                namespace::enter(&namespace)?;
                let socket = packet_socket::open(RECEIVE_BUFFER_BYTES)
                    .map_err(LabError::wrap_syscall_error("capture packets"))?;
                setsockopt(&socket, sockopt::ReceiveTimestampns, &true)
                    .map_err(LabError::wrap_syscall_error("enable packet timestamps"))?;
                // Reading resets the count. The socket had the default buffer for a moment.
                read_dropped_packet_count(&socket);
                let socket = Arc::new(socket);
                let _ = ready.send(Arc::clone(&socket));
                run_capture_loop(&socket, &stopped, state, on_frame)
            })
            .map_err(LabError::wrap_syscall_error("start the packet capture thread"))?;
        let Ok(socket) = started.recv() else {
            return Err(join_capture_thread(thread).err().unwrap_or_else(|| {
                LabError::Environment(
                    "the packet capture thread exited before opening its socket".to_owned(),
                )
            }));
        };
        Ok(Self { thread, stop, socket })
    }

    /// Processes all queued packets, then stops the capture.
    ///
    /// Returns the caller's state and the number of packets that the kernel dropped. Fails if the
    /// capture thread failed.
    pub fn finish(self) -> Result<(J, u64), LabError> {
        // Attach a filter that drops all new packets. On a busy machine, the socket's receive queue
        // might otherwise never drain.
        let reject_all = SockFilter::new(libc::BPF_RET as u16, 0, 0, 0);
        self.socket
            .attach_filter(&[reject_all])
            .map_err(LabError::wrap_syscall_error("stop the packet capture"))?;
        drop(self.stop);
        join_capture_thread(self.thread)
    }
}

fn join_capture_thread<T>(thread: JoinHandle<Result<T, LabError>>) -> Result<T, LabError> {
    match thread.join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

fn run_capture_loop<J>(
    socket: &Socket,
    stopped: &PipeReader,
    mut state: J,
    mut on_frame: impl FnMut(&mut J, &Frame<'_>) -> Result<(), LabError>,
) -> Result<(J, u64), LabError> {
    let mut buffer = vec![0_u8; MAX_FRAME_LEN];
    loop {
        let mut descriptors = [
            PollFd::new(socket.as_fd(), PollFlags::POLLIN),
            PollFd::new(stopped.as_fd(), PollFlags::POLLIN | PollFlags::POLLHUP),
        ];
        poll(&mut descriptors, PollTimeout::NONE)
            .map_err(LabError::wrap_syscall_error("wait for packets"))?;
        let stop = descriptors[1].any().unwrap_or(true);
        process_queued_packets(socket, &mut buffer, &mut state, &mut on_frame)?;
        if stop {
            return Ok((state, read_dropped_packet_count(socket)));
        }
    }
}

fn process_queued_packets<J>(
    socket: &Socket,
    buffer: &mut [u8],
    state: &mut J,
    on_frame: &mut impl FnMut(&mut J, &Frame<'_>) -> Result<(), LabError>,
) -> Result<(), LabError> {
    loop {
        let (length, from, time) = match receive(socket, buffer) {
            Ok(received) => received,
            Err(Errno::EAGAIN) => return Ok(()),
            // Skip transient errors. `EINVAL` means that `virtio_net_hdr` cannot represent the
            // packet's GSO type. `ENETDOWN` means that an interface went down.
            Err(Errno::EINVAL | Errno::ENETDOWN | Errno::EINTR) => continue,
            Err(error) => {
                return Err(LabError::wrap_syscall_error("read a captured packet")(error));
            }
        };
        let Some(from) = from.filter(|from| from.pkttype() != PACKET_OUTGOING) else {
            continue;
        };
        let interface = from.ifindex();
        let captured = buffer.get(..length).unwrap_or_default();
        let mut result = Ok(());
        offload::split_udp_gso(captured, |bytes| {
            if result.is_ok() {
                let frame = Frame { time, interface, bytes };
                result = on_frame(state, &frame);
            }
        });
        result?;
    }
}

/// Returns the length, the link and the arrival time of the next packet.
fn receive(socket: &Socket, buffer: &mut [u8]) -> nix::Result<(usize, Option<LinkAddr>, Duration)> {
    let mut parts = [IoSliceMut::new(buffer)];
    let mut control = nix::cmsg_space!(TimeSpec);
    let flags = MsgFlags::empty();
    let message = recvmsg::<LinkAddr>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;
    let time = message.cmsgs()?.find_map(|it| match it {
        ControlMessageOwned::ScmTimestampns(time) => Some(time.into()),
        _ => None,
    });
    Ok((message.bytes, message.address, time.ok_or(Errno::ENODATA)?))
}

/// Returns the number of packets that the kernel dropped because the receive buffer was full.
fn read_dropped_packet_count(socket: &Socket) -> u64 {
    // Read `tp_drops` from `struct tpacket_stats { unsigned int tp_packets, tp_drops; }`.
    let statistics: [u8; 8] =
        socket_option::get(socket, libc::SOL_PACKET, PACKET_STATISTICS).unwrap_or_default();
    let [_, _, _, _, drops @ ..] = statistics;
    u64::from(u32::from_ne_bytes(drops))
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use runtime::clock::since_epoch;

    use super::*;

    #[test]
    fn a_packet_that_is_read_late_has_its_arrival_time() {
        let sender = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let address = sender.local_addr().expect("an address");
        let socket = Socket::from(sender.try_clone().expect("a copy"));
        setsockopt(&socket, sockopt::ReceiveTimestampns, &true).expect("enabled");
        // The kernel enables timestamps in the background, and uses the time of the read until then.
        let deadline = since_epoch() + Duration::from_secs(30);
        loop {
            sender.send_to(b"x", address).expect("sent");
            let sent = since_epoch();
            if receive(&socket, &mut [0]).expect("a packet").2 < sent {
                break;
            }
            assert!(sent < deadline, "no packet has its arrival time");
        }
    }
}
