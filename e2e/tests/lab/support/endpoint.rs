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
const EVENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The common interface of the G-IKEv2 and GDOI initiators and responders.
pub(crate) trait Endpoint {
    /// The type of event that the endpoint emits.
    type Event: std::fmt::Debug;
    fn receive(&mut self, local: SocketAddr, remote: SocketAddr, datagram: &[u8]);
    fn tick(&mut self);
    fn transmit(&mut self) -> Option<Transmit>;
    fn event(&mut self) -> Option<Self::Event>;
}

macro_rules! end {
    ($end:ty, $event:ty $(, $seconds:expr)?) => {
        impl Endpoint for $end {
            type Event = $event;
            fn receive(&mut self, local: SocketAddr, remote: SocketAddr, datagram: &[u8]) {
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
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs()
}

/// Passes datagrams between `endpoint` and `sockets` until `on_event` returns `Break`, and returns
/// the break value.
///
/// # Panics
/// Panics on timeout. The message lists the events that were received.
pub(crate) fn run_until<E: Endpoint, T>(
    endpoint: &mut E,
    sockets: &[UdpSocket],
    mut on_event: impl FnMut(E::Event) -> ControlFlow<T, E::Event>,
) -> T {
    let deadline = Instant::now() + EVENT_TIMEOUT;
    let mut other_events = Vec::new();
    for socket in sockets {
        socket.set_read_timeout(Some(Duration::from_millis(5))).expect("a timeout");
    }
    let mut buffer = vec![0; 65_536];
    loop {
        endpoint.tick();
        send_all(endpoint, sockets);
        while let Some(event) = endpoint.event() {
            match on_event(event) {
                ControlFlow::Break(value) => {
                    send_all(endpoint, sockets);
                    return value;
                }
                ControlFlow::Continue(event) => other_events.push(event),
            }
        }
        for socket in sockets {
            match socket.recv_from(&mut buffer) {
                Ok((length, remote)) => {
                    endpoint.receive(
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
            "timed out waiting for the expected event; received {other_events:?}"
        );
    }
}

fn send_all<E: Endpoint>(endpoint: &mut E, sockets: &[UdpSocket]) {
    while let Some(transmit) = endpoint.transmit() {
        let socket = sockets
            .iter()
            .find(|socket| socket.local_addr().expect("bound") == transmit.local)
            .expect("a socket bound to the source address");
        socket.send_to(&transmit.payload, transmit.remote).expect("the link is up");
    }
}
