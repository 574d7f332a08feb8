//! Whether a host answers from where the member is.
//!
//! A member in a pod may not capture packets, so it looks at those that its own socket gets. No other traffic can be taken
//! for an answer then. A filter on the socket leaves only what came by one device; what comes by the TUN device was
//! encrypted. Whether anything went unencrypted besides, rules of the kernel count.

mod watch;

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use nix::net::if_::if_nametoindex;
use serde::Serialize;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use crate::guard::GuardError;
use watch::Watch;

/// What tells our datagrams from those of others.
const MARK: &[u8] = b"getvpn: are you there?";
/// How long an answer is waited for before the question is repeated.
const AGAIN: Duration = Duration::from_millis(200);
/// Types of echo requests (RFC 792, RFC 4443 §4.1).
const ECHO_REQUEST: u8 = 8;
const ECHO_REQUEST_V6: u8 = 128;

/// How a host is asked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Means {
    /// Connect; a refusal is an answer of the host's kernel too
    #[default]
    Tcp,
    /// Send datagrams; the host must ask back in the same way meanwhile
    Udp,
    /// Send echo requests
    Icmp,
}

/// Who is asked, and how.
#[derive(Clone, Debug)]
pub struct Question {
    /// The host, and its port where there are ports.
    pub target: SocketAddr,
    pub means: Means,
    /// The port we ask from; 0 for any.
    pub source_port: u16,
    /// The device that the answer must come by; any when absent.
    pub through: Option<String>,
    /// How long an answer is waited for.
    pub patience: Duration,
}

/// What became of a question that was watched.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Outcome {
    /// Why there was no answer; absent when one came.
    pub error: Option<String>,
    /// Packets of the question and of its answer that went past the device, unencrypted.
    pub clear: u64,
}

/// Asks, waits for the answer, and counts what of both goes past `device`.
/// Fails when the kernel does not count; a missing answer is an outcome.
pub fn watched(question: &Question, device: &str) -> Result<Outcome, GuardError> {
    let watch = Watch::new(question, device)?;
    let error = reach(question).err();
    let clear = watch.packets()?;
    Ok(Outcome { error, clear })
}

/// Asks, and waits for the answer.
pub fn reach(question: &Question) -> Result<(), String> {
    let host = question.target.ip();
    let seconds = question.patience.as_secs();
    ask(question).map_err(|error| match (error.kind(), &question.through) {
        (ErrorKind::TimedOut, None) => format!("{host} did not answer within {seconds} s"),
        (ErrorKind::TimedOut, Some(device)) => {
            format!("no answer of {host} came by {device} within {seconds} s")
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

/// A socket at the port that we ask from.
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
            "no echo requests may be sent from here, as `net.ipv4.ping_group_range` leaves this program's group out",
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
            .map_err(|error| io::Error::other(format!("cannot ask from port {port}: {error}")))?;
    }
    Ok(socket)
}

/// Has the socket drop everything that did not come by the device with this number.
fn take_only_from(socket: &Socket, device: u32) -> io::Result<()> {
    // Here filters find the number of a packet's device.
    let number = libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX;
    // Codes have nine bits at most.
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
    // A connection that ends in good order would keep our port for a minute, and the next question may need it.
    socket.set_linger(Some(Duration::ZERO))?;
    match socket.connect_timeout(&question.target.into(), question.patience) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
        result => result,
    }
}

/// An echo request; the kernel fills in identifier and checksum.
fn echo(kind: u8) -> Vec<u8> {
    let mut message = vec![kind, 0, 0, 0, 0, 0, 0, 1];
    message.extend(MARK);
    message
}

/// Sends the message until one with our mark comes back.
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
            // Whoever began later has not heard us yet, and hears nothing more when we are gone.
            for _ in 0..3 {
                or_nothing(socket.send(message))?;
            }
            return Ok(());
        }
    }
    Err(ErrorKind::TimedOut.into())
}

/// Takes silence for no error, and a refusal too: it says that nobody listened yet when the datagram before came.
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
        // A multicast address is never connected to.
        let target = "224.0.0.1:9".parse().expect("an address");
        let error = reach(&question(target, Means::Tcp)).expect_err("no answer");
        assert!(error.starts_with("224.0.0.1: "), "{error}");
    }

    #[test]
    fn hosts_that_ask_each_other_by_udp_hear_each_other() {
        // Below the ports that the kernel gives to other sockets, and not those of `keyserver`'s tests.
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
