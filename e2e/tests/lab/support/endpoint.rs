//! Drives a sans-I/O IKE initiator or responder over real UDP sockets.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::ops::ControlFlow;
use std::time::{Duration, Instant, SystemTime};

use gikev2::Transmit;
use gikev2::initiator::Initiator;
use gikev2::responder::Responder;
use runtime::entropy;

/// Maximum time that `run_until` waits for the expected event.
const PATIENCE: Duration = Duration::from_secs(120);

/// The common interface of the G-IKEv2 and GDOI initiators and responders.
pub(crate) trait End {
    /// The type of event that the endpoint emits.
    type Event: std::fmt::Debug;
    fn take_in(&mut self, local: SocketAddr, remote: SocketAddr, datagram: &[u8]);
    fn tick(&mut self);
    fn transmit(&mut self) -> Option<Transmit>;
    fn event(&mut self) -> Option<Self::Event>;
}

macro_rules! end {
    ($end:ty, $event:ty $(, $seconds:expr)?) => {
        impl End for $end {
            type Event = $event;
            fn take_in(&mut self, local: SocketAddr, remote: SocketAddr, datagram: &[u8]) {
                self.handle_datagram(
                    Instant::now(),
                    $($seconds,)?
                    local,
                    remote,
                    datagram,
                    &mut entropy::fill,
                );
            }
            fn tick(&mut self) {
                self.handle_timeout(Instant::now(), &mut entropy::fill);
            }
            fn transmit(&mut self) -> Option<Transmit> {
                self.poll_transmit()
            }
            fn event(&mut self) -> Option<$event> {
                self.poll_event()
            }
        }
    };
}

end!(Initiator, gikev2::initiator::Event, unix_time());
end!(Responder, gikev2::responder::Event, unix_time());
end!(gdoi::initiator::Initiator, gdoi::initiator::Event);
end!(gdoi::responder::Responder, gdoi::responder::Event);

pub(crate) fn unix_time() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .expect("after 1970")
        .as_secs()
}

/// Passes datagrams between `endpoint` and `sockets` until `on_event` returns `Break`, and returns
/// the break value.
///
/// # Panics
/// Panics on timeout. The message lists the events that were received.
pub(crate) fn run_until<E: End, T>(
    end: &mut E,
    sockets: &[UdpSocket],
    mut wanted: impl FnMut(E::Event) -> ControlFlow<T, E::Event>,
) -> T {
    let deadline = Instant::now() + PATIENCE;
    let mut said = Vec::new();
    for socket in sockets {
        socket
            .set_read_timeout(Some(Duration::from_millis(5)))
            .expect("a timeout");
    }
    let mut buffer = vec![0; 65_536];
    loop {
        end.tick();
        send_all(end, sockets);
        while let Some(event) = end.event() {
            match wanted(event) {
                ControlFlow::Break(value) => {
                    send_all(end, sockets);
                    return value;
                }
                ControlFlow::Continue(event) => said.push(event),
            }
        }
        for socket in sockets {
            match socket.recv_from(&mut buffer) {
                Ok((length, remote)) => {
                    end.take_in(
                        socket.local_addr().expect("bound"),
                        remote,
                        &buffer[..length],
                    );
                }
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
                // Ignore ICMP port unreachable errors, because the peer may not be listening yet.
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                Err(error) => panic!("receive: {error}"),
            }
        }
        assert!(
            Instant::now() < deadline,
            "timed out waiting for the expected event; received {said:?}"
        );
    }
}

fn send_all<E: End>(end: &mut E, sockets: &[UdpSocket]) {
    while let Some(transmit) = end.transmit() {
        let socket = sockets
            .iter()
            .find(|socket| socket.local_addr().expect("bound") == transmit.local)
            .expect("a socket bound to the source address");
        socket
            .send_to(&transmit.payload, transmit.remote)
            .expect("the link is up");
    }
}
