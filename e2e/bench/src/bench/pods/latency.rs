//! Times single HTTP requests from a pod's network namespace.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::PodNetns;
use testbed::namespace::run_in;

use super::TIMEOUT;
use crate::bench::HTTP_PORT;
use crate::load::stats::Latencies;

const CONNECTIONS: usize = 8;
/// Time between a response and the next request, which keeps the load of the requests low.
const PAUSE: Duration = Duration::from_millis(5);
/// The length of the body that `pods.sh` gives nginx.
const BODY_LEN: usize = 1024;

pub(super) struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Includes one request, because a proxy accepts a connection before its own is open.
    fn open(host: &str) -> Result<Self> {
        let stream = TcpStream::connect((host, HTTP_PORT))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut connection = Self(BufReader::new(stream));
        connection.request()?;
        Ok(connection)
    }

    fn request(&mut self) -> Result<()> {
        self.0.get_mut().write_all(b"GET / HTTP/1.1\r\nHost: server\r\n\r\n")?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.0.read_line(&mut head)? > 0, "the server closed the connection");
        }
        ensure!(head.starts_with("HTTP/1.1 200"), "the request failed: {head}");
        Ok(self.0.read_exact(&mut [0; BODY_LEN])?)
    }

    fn time_requests_until(&mut self, is_done: &AtomicBool) -> Result<Vec<Duration>> {
        let mut times = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            let start = Instant::now();
            self.request()?;
            times.push(start.elapsed());
            thread::sleep(PAUSE);
        }
        Ok(times)
    }
}

pub(super) fn measure_first_request(pod: &PodNetns, host: &str) -> Result<Duration> {
    run_in(&pod.name, || {
        let start = Instant::now();
        Ok(Connection::open(host).map(|_connection| start.elapsed()))
    })?
}

pub(super) fn connect_all(pod: &PodNetns, host: &str) -> Result<Vec<Connection>> {
    run_in(&pod.name, || Ok((0..CONNECTIONS).map(|_| Connection::open(host)).collect()))?
}

/// Returns the result of `work`, and the 99th percentile of the requests during it.
pub(super) fn measure_tail_during<T>(
    connections: &mut [Connection],
    work: impl FnOnce() -> Result<T>,
) -> Result<(T, Duration)> {
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let clients: Vec<_> = connections
            .iter_mut()
            .map(|connection| scope.spawn(|| connection.time_requests_until(&is_done)))
            .collect();
        let result = work();
        is_done.store(true, Ordering::Relaxed);
        let mut times = Vec::new();
        for client in clients {
            times.extend(client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        let tail = Latencies::new(times).percentile(990);
        Ok((result?, tail.context("no request finished")?))
    })
}
