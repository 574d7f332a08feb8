//! Generates real traffic between the two test hosts.

use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Stdio;
use std::time::{Duration, Instant};

use super::pair::{TIMEOUT, TestHost};

/// Marker in every payload that must never be visible on the wire.
pub(crate) const SECRET: &[u8] = b"the quick brown fox is confidential";

fn pattern(length: usize) -> Vec<u8> {
    SECRET.iter().copied().chain(0..=250).cycle().take(length).collect()
}

/// Sends three pings with a payload of the given size and asserts that `ping` succeeds.
pub(crate) fn ping(from: &TestHost, to: IpAddr, bytes: usize) {
    ping_with(from, to, &format!("-c 3 -i 0.1 -s {bytes}"));
}

/// Sends three pings with traffic class `class` and asserts that `ping` succeeds. The kernel copies
/// the received class into its replies.
pub(crate) fn ping_with_class(from: &TestHost, to: IpAddr, class: u8) {
    // After the first reply, `ping` waits only briefly for the others.
    for _ in 0..3 {
        ping_with(from, to, &format!("-c 1 -Q {class:#04x}"));
    }
}

fn ping_with(from: &TestHost, to: IpAddr, option: &str) {
    let status = from
        .command(&format!("ping -q -W {} {option} {to}", TIMEOUT.as_secs()))
        .stdout(Stdio::null())
        .status()
        .expect("ping runs");
    assert!(status.success(), "{to} answers");
}

/// Sends the given number of bytes over TCP and asserts that they arrive intact.
pub(crate) fn transfer_tcp(from: &TestHost, to: &TestHost, address: IpAddr, bytes: usize) {
    let listener = to.in_netns(|| TcpListener::bind((address, 0)).expect("a listener"));
    let target = listener.local_addr().expect("bound");
    // The read timeout also applies to `accept`, so the test cannot hang if the client never
    // connects.
    socket2::SockRef::from(&listener).set_read_timeout(Some(TIMEOUT)).expect("a time-out");
    std::thread::scope(|scope| {
        let received = scope.spawn(|| {
            let (mut stream, _) = listener.accept().expect("a connection");
            stream.set_read_timeout(Some(TIMEOUT)).expect("a time-out");
            let mut received = Vec::new();
            stream.read_to_end(&mut received).expect("read before the timeout");
            received
        });
        let mut stream = from.in_netns(|| connect(target));
        stream.set_write_timeout(Some(TIMEOUT)).expect("a time-out");
        stream.write_all(&pattern(bytes)).expect("write before the timeout");
        drop(stream);
        assert!(
            received.join().expect("no panic") == pattern(bytes),
            "received data differs from sent data"
        );
    });
}

/// Connects to `target`, retrying on `NetworkUnreachable`. The kernel briefly has no route after a
/// multi-queue device comes up.
fn connect(target: SocketAddr) -> TcpStream {
    let start = Instant::now();
    loop {
        match TcpStream::connect_timeout(&target, TIMEOUT) {
            Err(error)
                if error.kind() == ErrorKind::NetworkUnreachable && start.elapsed() < TIMEOUT =>
            {
                std::thread::sleep(Duration::from_millis(10));
            }
            outcome => return outcome.expect("connected"),
        }
    }
}

/// Sends `count` UDP datagrams, waiting for each to be echoed before sending the next.
pub(crate) fn echo_udp(
    from: &TestHost,
    to: &TestHost,
    address: IpAddr,
    bytes: usize,
    count: usize,
) {
    let server = to.in_netns(|| UdpSocket::bind((address, 0)).expect("a socket"));
    let target = server.local_addr().expect("bound");
    let any: SocketAddr =
        if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }.parse().expect("an address");
    let client = from.in_netns(|| UdpSocket::bind(any).expect("a socket"));
    for socket in [&server, &client] {
        socket.set_read_timeout(Some(TIMEOUT)).expect("a time-out");
    }
    client.connect(target).expect("connected");
    let sent = pattern(bytes);
    let mut buffer = vec![0; bytes + 1];
    for _ in 0..count {
        client.send(&sent).expect("send");
        let (length, source) = server.recv_from(&mut buffer).expect("in time");
        assert!(buffer[..length] == sent, "received datagram differs from sent datagram");
        server.send_to(&buffer[..length], source).expect("send");
        let length = client.recv(&mut buffer).expect("in time");
        assert!(buffer[..length] == sent, "echoed datagram differs from sent datagram");
    }
}

/// Sends one multicast datagram and asserts that it reaches `to`, which joins the group on both
/// `eth0` and the TUN device.
pub(crate) fn send_multicast(from: &TestHost, to: &TestHost) {
    let group = Ipv4Addr::new(239, 7, 7, 7);
    let receiver = to.in_netns(|| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)
            .expect("a socket");
        let address: SocketAddr = (Ipv4Addr::UNSPECIFIED, 7007).into();
        socket.bind(&address.into()).expect("bound");
        for interface in ["eth0", "getvpn0"] {
            let index = nix::net::if_::if_nametoindex(interface).expect("an interface");
            let index = socket2::InterfaceIndexOrAddress::Index(index);
            socket.join_multicast_v4_n(&group, &index).expect("joined");
        }
        UdpSocket::from(socket)
    });
    receiver.set_read_timeout(Some(TIMEOUT)).expect("a time-out");
    from.in_netns(|| {
        // Bind to the wildcard address. With a specific address, multicast would leave through that
        // address's interface regardless of the routes.
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).expect("a socket");
        socket.set_multicast_ttl_v4(4).expect("a hop limit");
        socket.set_multicast_loop_v4(false).expect("no loop");
        socket.send_to(SECRET, (group, 7007)).expect("taken by the TUN");
    });
    let mut buffer = [0; 100];
    let (length, source) = receiver.recv_from(&mut buffer).expect("in time");
    assert_eq!((&buffer[..length], source.ip()), (SECRET, from.v4));
}
