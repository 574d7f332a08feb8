//! Tests whether a host is reachable from the member's network namespace.
//!
//! A pod's member may not capture packets, so the test uses its own socket, which also rules out
//! unrelated traffic. A socket filter accepts only packets from one device, and packets from the
//! TUN device are known to have been encrypted. Temporary nftables counters detect any probe
//! packets that passed in plaintext.

mod plaintext_counter;

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use nix::net::if_::if_nametoindex;
use serde::Serialize;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::firewall::GuardError;
use plaintext_counter::Watch;

/// Payload that identifies our probe datagrams.
const MARK: &[u8] = b"getvpn: are you there?";
/// Time to wait for a response before retransmitting the probe.
const AGAIN: Duration = Duration::from_millis(200);
/// ICMP and ICMPv6 echo request types (RFC 792, RFC 4443 §4.1).
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;

/// Protocol of a reachability probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Means {
    /// Open a TCP connection; a refused connection also counts as a response
    #[default]
    Tcp,
    /// Send UDP datagrams; the host must run the same test at the same time
    Udp,
    /// Send ICMP echo requests
    Icmp,
}

/// Target and parameters of a reachability probe.
#[derive(Clone, Debug)]
pub struct Question {
    /// Address to probe. The port is ignored for ICMP.
    pub target: SocketAddr,
    pub means: Means,
    /// Local port, or 0 for an ephemeral port.
    pub source_port: u16,
    /// Device on which the response must arrive, or `None` for any device.
    pub through: Option<String>,
    /// Maximum time to wait for a response.
    pub patience: Duration,
}

/// Result of a probe that also counted plaintext packets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Outcome {
    /// Reason for the failure, or `None` if the host responded.
    pub error: Option<String>,
    /// Number of probe and response packets that bypassed the device and so were unencrypted.
    pub clear: u64,
}

/// Runs the probe and counts its packets that bypass `device`. Fails if the counters cannot be
/// installed or read. A missing response is reported in the outcome.
pub fn watched(question: &Question, device: &str) -> Result<Outcome, GuardError> {
    let watch = Watch::new(question, device)?;
    let error = reach(question).err();
    let clear = watch.packets()?;
    Ok(Outcome { error, clear })
}

/// Sends the probe and waits for a response.
pub fn reach(question: &Question) -> Result<(), String> {
    let host = question.target.ip();
    let seconds = question.patience.as_secs();
    ask(question).map_err(|error| match (error.kind(), &question.through) {
        (ErrorKind::TimedOut, None) => format!("{host} did not answer within {seconds} s"),
        (ErrorKind::TimedOut, Some(device)) => {
            format!("no response from {host} arrived on {device} within {seconds} s")
        }
        _ => format!("{host}: {error}"),
    })
}

fn ask(question: &Question) -> io::Result<()> {
    let socket = socket(question)?;
    if let Some(device) = &question.through {
        take_only_from(&socket, if_nametoindex(device.as_str())?)?;
    }
    match (question.means, question.target) {
        (Means::Tcp, _) => connect(&socket, question),
        (Means::Udp, _) => exchange(socket, question, MARK),
        (Means::Icmp, SocketAddr::V4(_)) => exchange(socket, question, &echo(ECHO_REQUEST)),
        (Means::Icmp, SocketAddr::V6(_)) => exchange(socket, question, &echo(ECHO_REQUEST_V6)),
    }
}

/// Opens the probe's socket and binds it to the source port, if one is set.
fn socket(question: &Question) -> io::Result<Socket> {
    let (kind, protocol) = match (question.means, question.target) {
        (Means::Tcp, _) => (Type::STREAM, Protocol::TCP),
        (Means::Udp, _) => (Type::DGRAM, Protocol::UDP),
        (Means::Icmp, SocketAddr::V4(_)) => (Type::DGRAM, Protocol::ICMPV4),
        (Means::Icmp, SocketAddr::V6(_)) => (Type::DGRAM, Protocol::ICMPV6),
    };
    let domain = Domain::for_address(question.target);
    let socket = Socket::new(domain, kind, Some(protocol)).map_err(|error| match error.kind() {
        ErrorKind::PermissionDenied => io::Error::other(
            "cannot send ICMP echo requests: this process's group is outside `net.ipv4.ping_group_range`",
        ),
        _ => error,
    })?;
    if question.source_port != 0 {
        let any: IpAddr = match question.target {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let port = question.source_port;
        socket
            .bind(&SocketAddr::new(any, port).into())
            .map_err(|error| {
                io::Error::other(format!("cannot bind source port {port}: {error}"))
            })?;
    }
    Ok(socket)
}

/// Attaches a filter that accepts only packets from the interface with index `device`.
fn take_only_from(socket: &Socket, device: u32) -> io::Result<()> {
    // BPF ancillary data offset of the packet's interface index.
    let number = libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX;
    // The cast is lossless because opcodes have at most nine bits.
    let instruction = |code: u32, otherwise: u8, operand: u32| {
        SockFilter::new(code as u16, 0, otherwise, operand)
    };
    socket.attach_filter(&[
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, number as u32),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, device),
        instruction(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0),
    ])
}

fn connect(socket: &Socket, question: &Question) -> io::Result<()> {
    // Close with a reset. `TIME_WAIT` would hold the source port for a minute, and the next probe
    // may need it.
    socket.set_linger(Some(Duration::ZERO))?;
    match socket.connect_timeout(&question.target.into(), question.patience) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
        result => result,
    }
}

/// Builds an ICMP echo request. The kernel fills in the identifier and checksum.
fn echo(kind: u8) -> Vec<u8> {
    let mut message = vec![kind, 0, 0, 0, 0, 0, 0, 1];
    message.extend(MARK);
    message
}

/// Retransmits `message` until a datagram ending in `PROBE_PAYLOAD` arrives or the probe times out.
fn exchange(socket: Socket, question: &Question, message: &[u8]) -> io::Result<()> {
    socket.connect(&question.target.into())?;
    let socket = UdpSocket::from(socket);
    socket.set_read_timeout(Some(AGAIN))?;
    let begin = Instant::now();
    let mut last: Option<Instant> = None;
    let mut answer = [0; 128];
    while begin.elapsed() < question.patience {
        if last.is_none_or(|last| last.elapsed() >= AGAIN) {
            or_nothing(socket.send(message))?;
            last = Some(Instant::now());
        }
        let length = or_nothing(socket.recv(&mut answer))?;
        let answer = answer.get(..length).unwrap_or_default();
        if answer.ends_with(MARK) {
            // Send a few more datagrams before exiting, because a peer that started later may not
            // have received any yet.
            for _ in 0..3 {
                or_nothing(socket.send(message))?;
            }
            return Ok(());
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// Maps timeouts, interruptions and `ConnectionRefused` to zero bytes. `ConnectionRefused` only
/// means that the peer was not listening yet.
fn or_nothing(result: io::Result<usize>) -> io::Result<usize> {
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

    fn question(target: SocketAddr, means: Means) -> Question {
        Question {
            target,
            means,
            source_port: 0,
            through: Some("lo".to_owned()),
            patience: Duration::from_secs(30),
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_refusal_is_an_answer_and_so_is_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let question = question(address, Means::Tcp);
        assert_eq!(reach(&question), Ok(()));
        drop(listener);
        assert_eq!(reach(&question), Ok(()));
    }

    #[test]
    #[ignore = "needs root"]
    fn an_answer_that_comes_by_another_device_is_none() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let question = Question {
            patience: Duration::from_millis(100),
            ..question(address, Means::Tcp)
        };
        let socket = socket(&question).expect("a socket");
        take_only_from(&socket, u32::MAX).expect("a filter");
        let error = connect(&socket, &question).expect_err("no answer");
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }

    #[test]
    fn an_address_without_a_way_is_an_error_that_names_it() {
        // A TCP connection to a multicast address always fails.
        let target = "224.0.0.1:9".parse().expect("an address");
        let error = reach(&question(target, Means::Tcp)).expect_err("no answer");
        assert!(error.starts_with("224.0.0.1: "), "{error}");
    }

    #[test]
    fn hosts_that_ask_each_other_by_udp_hear_each_other() {
        // These ports are below the ephemeral range and are not used by the `keyserver` tests.
        let [one, other] = [31_510, 31_511].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let ask = |source: SocketAddr, target: SocketAddr| {
            reach(&Question {
                source_port: source.port(),
                ..question(target, Means::Udp)
            })
        };
        std::thread::scope(|scope| {
            let there = scope.spawn(|| ask(one, other));
            assert_eq!(ask(other, one), Ok(()));
            assert_eq!(there.join().expect("no panic"), Ok(()));
        });
    }

    #[test]
    fn an_echo_request_is_answered_or_the_setting_that_forbids_it_is_named() {
        let target = "127.0.0.1:0".parse().expect("an address");
        match reach(&question(target, Means::Icmp)) {
            Ok(()) => {}
            Err(error) => assert!(error.contains("net.ipv4.ping_group_range"), "{error}"),
        }
    }
}
