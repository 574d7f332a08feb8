//! The init container for node mode, which waits until the pod's member is ready.
//!
//! Normally the CNI plugin already delays the pod's start. This container is a safeguard, because a
//! container runtime may silently skip the plugin.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use crds::node_member::WAIT_VARIABLE;
use crds::pod::METRICS_PORT;
use nix::sys::signal::{SigSet, Signal};

use crate::error::NodeError;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const READINESS_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: u64 = 4096;

/// Blocks until the member in this network namespace is ready. Fails on SIGTERM or SIGINT.
pub fn run() -> Result<(), NodeError> {
    // Init containers run again after a node restart. If the pod has since left all groups, there
    // is no member to wait for.
    if std::env::var_os(WAIT_VARIABLE).is_some_and(|member| member.is_empty()) {
        return Ok(());
    }
    // Handle SIGTERM and SIGINT explicitly, because PID 1 of a container ignores them by default.
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    signals.thread_block().map_err(NodeError::with_operation("block signals"))?;
    let (sender, received) = mpsc::channel();
    std::thread::spawn(move || sender.send(signals.wait()));
    let mut logged = String::new();
    loop {
        let response = query_readiness(Ipv4Addr::LOCALHOST.into())
            .or_else(|_| query_readiness(Ipv6Addr::LOCALHOST.into()));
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
        if received.recv_timeout(POLL_INTERVAL).is_ok() {
            return Err(NodeError::Interrupted);
        }
    }
}

/// Returns the member's HTTP response to a readiness request.
fn query_readiness(address: IpAddr) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(
        &SocketAddr::new(address, METRICS_PORT),
        READINESS_REQUEST_TIMEOUT,
    )?;
    stream.set_read_timeout(Some(READINESS_REQUEST_TIMEOUT))?;
    stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_string(&mut response)?;
    Ok(response)
}
