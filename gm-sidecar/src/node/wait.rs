//! The init container of a pod whose member runs on the node. It ends once that member is ready.
//!
//! The network plugin normally holds the pod back, but a container runtime may skip it without any error.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use crds::node_member::WAIT_VARIABLE;
use crds::pod::METRICS_PORT;
use nix::sys::signal::{SigSet, Signal};

const INTERVAL: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE: u64 = 4096;

/// Blocks until the member in this network namespace is ready.
/// Errors: When a signal ends the wait.
pub fn run() -> Result<(), String> {
    // A pod that has left its groups runs its init containers again when its node restarts.
    if std::env::var_os(WAIT_VARIABLE).is_some_and(|member| member.is_empty()) {
        return Ok(());
    }
    // As the first process of its container, it would ignore signals that it does not handle.
    let ends = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    ends.thread_block().map_err(|error| error.to_string())?;
    let (sender, ended) = mpsc::channel();
    std::thread::spawn(move || sender.send(ends.wait()));
    let mut logged = String::new();
    loop {
        let response =
            request(Ipv4Addr::LOCALHOST.into()).or_else(|_| request(Ipv6Addr::LOCALHOST.into()));
        let reason = match response {
            Ok(response) if response.split(' ').nth(1) == Some("200") => return Ok(()),
            Ok(response) => response.lines().last().unwrap_or_default().to_owned(),
            Err(_) => {
                "no member runs in this pod's network; check the node agent of this node".to_owned()
            }
        };
        if reason != logged {
            tracing::info!(reason, "waiting for the member");
            logged = reason;
        }
        if ended.recv_timeout(INTERVAL).is_ok() {
            return Err("stopped before the member was ready".to_owned());
        }
    }
}

/// Returns the member's HTTP response to a readiness request.
fn request(address: IpAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(address, METRICS_PORT), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.take(MAX_RESPONSE).read_to_string(&mut response)?;
    Ok(response)
}
