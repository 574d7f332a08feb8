//! Tests of connection attempts that cannot succeed.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use socket2::{SockAddr, Socket, Type};

use super::*;
use crate::feed::stuck_attempts::{abort_attempts_to_unreachable_hosts, abort_exhausted_attempts};
use crate::kernel::open_connections::list_exhausted_attempts;
use crate::test_support::test_netns::ip;

const ABORTED: Option<ErrorKind> = Some(ErrorKind::ConnectionAborted);

fn start_attempt(host: &str, port: u16) -> Socket {
    let server = SockAddr::from(SocketAddr::new(address(host), port));
    let socket = Socket::new(server.domain(), Type::STREAM.nonblocking(), None).expect("a socket");
    socket.connect(&server).expect_err("in progress");
    socket
}

fn take_error(attempt: &Socket) -> Option<ErrorKind> {
    attempt.take_error().expect("read").map(|it| it.kind())
}

#[test]
#[ignore = "needs root"]
fn an_encrypted_attempt_ends_when_the_network_reports_its_host_unreachable() {
    in_new_netns(|| {
        // Only the first of these members exists. Without keys, none of them responds.
        let mut pod = TestPod::start(&["10.1.0.2", "10.2.0.77", "10.1.0.77", "fd01::77"]);
        pod.far_away(|| {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").expect("a router");
            ip("route add unreachable 10.2.0.0/24");
        });
        pod.set_service(Tcp, Some(SERVICE), [(address("10.1.0.77"), 53).into()]);
        let hosts = ["10.1.0.2", "10.2.0.77", "fd01::77", SERVICE];
        let attempts = hosts.map(|host| start_attempt(host, 53));
        let mut errors = [None; 4];
        wait_until("the attempts to end", || {
            let aborted = pod.runtime.block_on(abort_attempts_to_unreachable_hosts());
            aborted.expect("aborted");
            for (error, attempt) in errors.iter_mut().zip(&attempts) {
                *error = error.or(take_error(attempt));
            }
            errors[1..].iter().all(Option::is_some)
        });
        assert_eq!(errors, [None, ABORTED, ABORTED, ABORTED]);
    });
}

#[test]
#[ignore = "needs root"]
fn an_exhausted_attempt_ends_when_its_server_works_again() {
    in_new_netns(|| {
        let pod = TestPod::start(&[]);
        let _listener = TcpListener::bind(("0.0.0.0", 5300)).expect("a server");
        // The last SYN leaves after seven seconds, and the attempt times out after fifteen.
        std::fs::write("/proc/sys/net/ipv4/tcp_syn_retries", "3").expect("set");
        let _ = std::fs::write("/proc/sys/net/ipv4/tcp_syn_linear_timeouts", "0");
        nft("table ip outage { chain c { type filter hook input priority 0; \
            tcp dport { 5300, 5301 } ct mark set 0x1000 drop; }; }");
        let attempts = [5300, 5301].map(|port| start_attempt("10.244.0.1", port));
        let block_only_old_attempts = "flush chain ip outage c; \
            add rule ip outage c ct mark 0x1000 drop; add rule ip outage c tcp dport 5301 drop";
        nft(block_only_old_attempts);
        let abort = || {
            pod.runtime.block_on(abort_exhausted_attempts()).expect("aborted");
            attempts.each_ref().map(take_error)
        };
        assert_eq!(abort(), [None, None], "the attempts may still succeed");
        wait_until("the last SYNs", || list_exhausted_attempts().expect("listed").len() == 2);
        assert_eq!(abort(), [ABORTED, None]);
    });
}
