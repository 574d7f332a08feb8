//! Tests whether a host is reachable from the member's network namespace.
//!
//! The test uses an ordinary socket, because a pod's member lacks permission to capture packets. A
//! socket also sees no unrelated traffic. To verify encryption, a socket filter accepts only
//! responses that arrive on the TUN device. Temporary nftables counters detect any plaintext probe
//! packets.

mod plaintext_counter;

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use gm_firewall::layout::Mark;
use nix::net::if_::if_nametoindex;
use serde::Serialize;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::kernel::netfilter::nft::FirewallError;
use plaintext_counter::PlaintextCounter;

/// Payload that identifies our probe datagrams.
const PROBE_PAYLOAD: &[u8] = b"getvpn: are you there?";
/// Time to wait for a response before retransmitting the probe.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);
/// ICMP and ICMPv6 echo request types (RFC 792, RFC 4443 §4.1).
const ICMP_ECHO_REQUEST: u8 = 8;
const ICMPV6_ECHO_REQUEST: u8 = 128;

/// Protocol of a reachability probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum ProbeKind {
    /// Open a TCP connection; a refused connection also counts as a response
    #[default]
    Tcp,
    /// Send UDP datagrams; the target host must run this test at the same time
    Udp,
    /// Send ICMP echo requests
    Icmp,
}

/// Target and parameters of a reachability probe.
#[derive(Clone, Debug)]
pub struct ReachabilityProbe {
    /// Address to probe. The port is ignored for ICMP.
    pub target: SocketAddr,
    pub kind: ProbeKind,
    /// Local port, or 0 for an ephemeral port.
    pub source_port: u16,
    /// Device on which the response must arrive, or `None` for any device.
    pub through: Option<String>,
    /// Maximum time to wait for a response.
    pub timeout: Duration,
}

/// Result of a reachability probe, including the number of plaintext packets seen.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ProbeOutcome {
    /// Reason for the failure, or `None` if the host responded.
    pub error: Option<String>,
    /// Number of probe and response packets that were plaintext, meaning that they bypassed the TUN
    /// device.
    pub clear: u64,
}

/// Probes the host and counts the probe packets that bypass the TUN device. Fails if the nftables
/// counters cannot be installed or read. An unreachable host is reported in `ProbeOutcome::error`.
pub fn probe_and_count_plaintext(
    probe: &ReachabilityProbe,
    device: &str,
) -> Result<ProbeOutcome, FirewallError> {
    let counter = PlaintextCounter::new(probe, device)?;
    let error = probe_host(probe).err();
    let clear = counter.read_packet_count()?;
    Ok(ProbeOutcome { error, clear })
}

/// Sends the probe and waits for a response.
pub fn probe_host(probe: &ReachabilityProbe) -> Result<(), String> {
    let host = probe.target.ip();
    let seconds = probe.timeout.as_secs();
    send_probe(probe).map_err(|error| match (error.kind(), &probe.through) {
        (ErrorKind::TimedOut, None) => format!("{host} did not answer within {seconds} s"),
        (ErrorKind::TimedOut, Some(device)) => {
            format!("no response from {host} arrived on {device} within {seconds} s")
        }
        _ => format!("{host}: {error}"),
    })
}

fn send_probe(probe: &ReachabilityProbe) -> io::Result<()> {
    let socket = open_socket(probe)?;
    if let Some(device) = &probe.through {
        filter_by_interface(&socket, if_nametoindex(device.as_str())?)?;
    }
    match (probe.kind, probe.target) {
        (ProbeKind::Tcp, _) => connect(&socket, probe),
        (ProbeKind::Udp, _) => send_until_response(socket, probe, PROBE_PAYLOAD),
        (ProbeKind::Icmp, SocketAddr::V4(_)) => {
            send_until_response(socket, probe, &build_echo_request(ICMP_ECHO_REQUEST))
        }
        (ProbeKind::Icmp, SocketAddr::V6(_)) => {
            send_until_response(socket, probe, &build_echo_request(ICMPV6_ECHO_REQUEST))
        }
    }
}

/// Opens the probe's socket and binds it to the source port, if one is set.
fn open_socket(probe: &ReachabilityProbe) -> io::Result<Socket> {
    let (kind, protocol) = match (probe.kind, probe.target) {
        (ProbeKind::Tcp, _) => (Type::STREAM, Protocol::TCP),
        (ProbeKind::Udp, _) => (Type::DGRAM, Protocol::UDP),
        (ProbeKind::Icmp, SocketAddr::V4(_)) => (Type::DGRAM, Protocol::ICMPV4),
        (ProbeKind::Icmp, SocketAddr::V6(_)) => (Type::DGRAM, Protocol::ICMPV6),
    };
    let domain = Domain::for_address(probe.target);
    let socket = Socket::new(domain, kind, Some(protocol)).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => io::Error::other(
            "cannot send ICMP echo requests: the process's GID is outside `net.ipv4.ping_group_range`",
        ),
        _ => error,
    })?;
    if probe.source_port != 0 {
        let any: IpAddr = match probe.target {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let port = probe.source_port;
        socket.bind(&SocketAddr::new(any, port).into()).map_err(|error| {
            io::Error::other(format!("cannot bind source port {port}: {error}"))
        })?;
    }
    Ok(socket)
}

/// Attaches a filter that accepts only packets from the interface with index `device`, including
/// those that a pod's member has moved to its own interface.
fn filter_by_interface(socket: &Socket, device: u32) -> io::Result<()> {
    // Build a classic BPF instruction. Opcodes have at most nine bits, so the cast to `u16` is
    // lossless.
    let instruction = |code: u32, jump_if_true: u8, jump_if_false: u8, operand: u32| {
        SockFilter::new(code as u16, jump_if_true, jump_if_false, operand)
    };
    let load = |field| {
        let offset = libc::SKF_AD_OFF + field;
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, offset as u32)
    };
    let jump_if_equal = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
    socket.attach_filter(&[
        load(libc::SKF_AD_IFINDEX),
        instruction(jump_if_equal, 3, 0, device),
        load(libc::SKF_AD_MARK),
        instruction(libc::BPF_ALU | libc::BPF_AND | libc::BPF_K, 0, 0, Mark::DECRYPTED.mask),
        instruction(jump_if_equal, 0, 1, Mark::DECRYPTED.value),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0, u32::MAX),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0, 0),
    ])
}

fn connect(socket: &Socket, probe: &ReachabilityProbe) -> io::Result<()> {
    // Close with a reset. `TIME_WAIT` would hold the source port for a minute, and the next probe
    // may need it.
    socket.set_linger(Some(Duration::ZERO))?;
    match socket.connect_timeout(&probe.target.into(), probe.timeout) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
        result => result,
    }
}

/// Builds an ICMP echo request. The kernel fills in the identifier and checksum.
fn build_echo_request(kind: u8) -> Vec<u8> {
    let mut message = vec![kind, 0, 0, 0, 0, 0, 0, 1];
    message.extend(PROBE_PAYLOAD);
    message
}

/// Retransmits `message` until a datagram ending in `PROBE_PAYLOAD` arrives or the probe times out.
fn send_until_response(
    socket: Socket,
    probe: &ReachabilityProbe,
    message: &[u8],
) -> io::Result<()> {
    socket.connect(&probe.target.into())?;
    let socket = UdpSocket::from(socket);
    socket.set_read_timeout(Some(RETRANSMIT_INTERVAL))?;
    let start = Instant::now();
    let mut last: Option<Instant> = None;
    let mut response = [0; 128];
    while start.elapsed() < probe.timeout {
        if last.is_none_or(|last| last.elapsed() >= RETRANSMIT_INTERVAL) {
            ignore_transient_errors(socket.send(message))?;
            last = Some(Instant::now());
        }
        let length = ignore_transient_errors(socket.recv(&mut response))?;
        let response = response.get(..length).unwrap_or_default();
        if response.ends_with(PROBE_PAYLOAD) {
            // Send a few more datagrams before exiting, because a peer that started later may not
            // have received any yet.
            for _ in 0..3 {
                ignore_transient_errors(socket.send(message))?;
            }
            return Ok(());
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// Maps timeouts, interruptions and `ConnectionRefused` to zero bytes. `ConnectionRefused` only
/// means that the peer was not listening yet.
fn ignore_transient_errors(result: io::Result<usize>) -> io::Result<usize> {
    match result {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::WouldBlock | ErrorKind::ConnectionRefused | ErrorKind::Interrupted
            ) =>
        {
            Ok(0)
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    fn test_probe(target: SocketAddr, kind: ProbeKind) -> ReachabilityProbe {
        ReachabilityProbe {
            target,
            kind,
            source_port: 0,
            through: Some("lo".to_owned()),
            timeout: Duration::from_secs(30),
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn accepted_and_refused_connections_count_as_responses() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let probe = test_probe(address, ProbeKind::Tcp);
        assert_eq!(probe_host(&probe), Ok(()));
        drop(listener);
        assert_eq!(probe_host(&probe), Ok(()));
    }

    #[test]
    #[ignore = "needs root"]
    fn ignores_response_on_other_device() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let probe = ReachabilityProbe {
            timeout: Duration::from_millis(100),
            ..test_probe(address, ProbeKind::Tcp)
        };
        let socket = open_socket(&probe).expect("a socket");
        filter_by_interface(&socket, u32::MAX).expect("a filter");
        let error = connect(&socket, &probe).expect_err("no answer");
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }

    #[test]
    fn unreachable_error_includes_address() {
        // A TCP connection to a multicast address always fails.
        let target = "224.0.0.1:9".parse().expect("an address");
        let error = probe_host(&test_probe(target, ProbeKind::Tcp)).expect_err("no answer");
        assert!(error.starts_with("224.0.0.1: "), "{error}");
    }

    #[test]
    fn simultaneous_udp_probes_succeed() {
        // These ports are below the ephemeral range and are not used by the `keyserver` tests.
        let [one, other] = [31_510, 31_511].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let probe_from = |source: SocketAddr, target: SocketAddr| {
            probe_host(&ReachabilityProbe {
                source_port: source.port(),
                ..test_probe(target, ProbeKind::Udp)
            })
        };
        std::thread::scope(|scope| {
            let peer = scope.spawn(|| probe_from(one, other));
            assert_eq!(probe_from(other, one), Ok(()));
            assert_eq!(peer.join().expect("no panic"), Ok(()));
        });
    }

    #[test]
    fn icmp_probe_succeeds_or_error_mentions_ping_group_range() {
        let target = "127.0.0.1:0".parse().expect("an address");
        match probe_host(&test_probe(target, ProbeKind::Icmp)) {
            Ok(()) => {}
            Err(error) => assert!(error.contains("net.ipv4.ping_group_range"), "{error}"),
        }
    }
}
