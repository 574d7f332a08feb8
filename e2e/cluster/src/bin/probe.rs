//! Network probe that tests run inside pods to generate DNS, UDP and HTTP traffic. Prints the
//! result as one line of JSON.
//!
//! ```text
//! probe resolve NAME
//!     Resolves NAME with the libc resolver.
//! probe resolve-rate NAME SECONDS
//!     Measures the rate of sequential lookups.
//! probe udp-serve PORT
//!     Echoes every datagram.
//! probe udp-stream HOST:PORT RATE SECONDS [SIZE]
//!     Sends numbered datagrams to `udp-serve` and counts the echoes.
//! probe multicast-count GROUP PORT COUNT
//!     Waits for COUNT numbered datagrams on a multicast group.
//! probe multicast-stream GROUP:PORT RATE SECONDS
//!     Sends numbered datagrams to a multicast group.
//! probe tcp-serve PORT
//!     Responds to HTTP requests with the host name and the client address.
//! probe tcp-get HOST:PORT COUNT
//!     Sends COUNT HTTP requests, each on a new connection.
//! probe tcp-relay PORT [HOST:PORT]
//!     Forwards connections to HOST:PORT, or echoes them. Listens once HOST:PORT is reachable.
//! ```
//!
//! Both stream commands stop early if the file `/tmp/enough` exists.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

/// Response timeout. A busy host can stall for seconds, and TCP retransmissions add further delay.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum delay that the sender makes up for with a burst. A longer stall shifts the send schedule
/// instead, because a larger burst would overflow the socket buffers.
const MAX_CATCH_UP: Duration = Duration::from_millis(100);
/// File that a test creates to stop a stream early.
const STOP_FILE: &str = "/tmp/enough";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let outcome = match args.as_slice() {
        ["resolve", name] => resolve(name),
        ["resolve-rate", name, seconds] => resolve_rate(name, seconds),
        ["udp-serve", port] => udp_serve(port),
        ["udp-stream", destination, rate, seconds] => udp_stream(destination, rate, seconds, "100"),
        ["udp-stream", destination, rate, seconds, size] => {
            udp_stream(destination, rate, seconds, size)
        }
        ["multicast-count", group, port, count] => multicast_count(group, port, count),
        ["multicast-stream", destination, rate, seconds] => {
            multicast_stream(destination, rate, seconds)
        }
        ["tcp-serve", port] => tcp_serve(port),
        ["tcp-get", destination, count] => tcp_get(destination, count),
        ["tcp-relay", port] => tcp_relay(port, None),
        ["tcp-relay", port, upstream] => tcp_relay(port, Some(upstream)),
        _ => Err(io::Error::other(
            "usage: probe resolve NAME | resolve-rate NAME SECONDS | udp-serve PORT | udp-stream HOST:PORT RATE SECONDS [SIZE] | multicast-count GROUP PORT COUNT | multicast-stream GROUP:PORT RATE SECONDS | tcp-serve PORT | tcp-get HOST:PORT COUNT | tcp-relay PORT [HOST:PORT]",
        )),
    };
    match outcome {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("probe: {error}");
            ExitCode::FAILURE
        }
    }
}

fn parse_arg<Number: std::str::FromStr>(text: &str) -> io::Result<Number> {
    text.parse().map_err(|_| io::Error::other(format!("`{text}` is malformed or out of range")))
}

fn resolve_socket_addr(host_port: &str) -> io::Result<SocketAddr> {
    let first = host_port.to_socket_addrs()?.next();
    first.ok_or_else(|| io::Error::other("no address"))
}

/// Parses the sequence number at the start of `datagram`.
fn parse_sequence_number(datagram: &[u8]) -> Option<u64> {
    datagram.first_chunk().copied().map(u64::from_be_bytes)
}

fn resolve(name: &str) -> io::Result<Value> {
    let mut addresses: Vec<String> =
        (name, 0).to_socket_addrs()?.map(|address| address.ip().to_string()).collect();
    addresses.sort();
    addresses.dedup();
    Ok(json!({"name": name, "addresses": addresses}))
}

fn resolve_rate(name: &str, seconds: &str) -> io::Result<Value> {
    let seconds: f64 = parse_arg(seconds)?;
    let mut count = 0_u64;
    let mut failed = 0_u64;
    let start = Instant::now();
    while start.elapsed().as_secs_f64() < seconds {
        count += 1;
        failed += u64::from((name, 0).to_socket_addrs().is_err());
    }
    let rate = count as f64 / start.elapsed().as_secs_f64();
    Ok(json!({"lookups": count, "failed": failed, "perSecond": rate.round()}))
}

fn tcp_relay(port: &str, upstream: Option<&str>) -> io::Result<Value> {
    // A network plugin needs a moment to admit a new pod at every endpoint of a Service.
    while upstream.is_some_and(|upstream| (0..20).any(|_| TcpStream::connect(upstream).is_err())) {
        std::thread::sleep(Duration::from_millis(200));
    }
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        to.set_nodelay(true)?;
        let copied = io::copy(&mut from, &mut to);
        to.shutdown(Shutdown::Write).and(copied)
    };
    let relay = |client: TcpStream| match upstream.map(TcpStream::connect).transpose()? {
        None => copy(&client, &client),
        Some(server) => std::thread::scope(|scope| {
            scope.spawn(|| copy(&client, &server));
            copy(&server, &client)
        }),
    };
    let listener = TcpListener::bind(("0.0.0.0", parse_arg::<u16>(port)?))?;
    std::thread::scope(|scope| {
        loop {
            let (client, _) = listener.accept()?;
            scope.spawn(move || relay(client).inspect_err(|error| eprintln!("probe: {error}")));
        }
    })
}

fn udp_serve(port: &str) -> io::Result<Value> {
    let socket = UdpSocket::bind(("::", parse_arg::<u16>(port)?))
        .or_else(|_| UdpSocket::bind(("0.0.0.0", parse_arg::<u16>(port)?)))?;
    let mut buffer = [0u8; 65_536];
    loop {
        let (length, from) = socket.recv_from(&mut buffer)?;
        // Ignore send errors, so that an error from an earlier datagram to a closed port does not
        // stop the server.
        let _ = socket.send_to(buffer.get(..length).unwrap_or_default(), from);
    }
}

fn udp_stream(destination: &str, rate: &str, seconds: &str, size: &str) -> io::Result<Value> {
    let (rate, seconds, size): (u32, f64, usize) =
        (parse_arg(rate)?, parse_arg(seconds)?, parse_arg(size)?);
    let destination = resolve_socket_addr(destination)?;
    let any = if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = UdpSocket::bind(any)?;
    socket.connect(destination)?;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let planned = (f64::from(rate) * seconds) as u64;
    // The number of datagrams actually sent is lower than planned if the stop file appears.
    let total = AtomicU64::new(planned);
    let finished_at = OnceLock::new();
    let receiver = socket.try_clone()?;
    let mut start = Instant::now();
    let (received, max_gap) = std::thread::scope(|scope| -> io::Result<(u64, Duration)> {
        let receiving = scope.spawn(|| receive_echoes(&receiver, &total, &finished_at));
        let mut datagram = vec![0u8; size.max(8)];
        for index in 0..planned {
            if index.is_multiple_of(u64::from(rate)) && Path::new(STOP_FILE).exists() {
                total.store(index, Ordering::Relaxed);
                break;
            }
            let due = start + Duration::from_secs_f64(index as f64 / f64::from(rate));
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            start += due.elapsed().saturating_sub(MAX_CATCH_UP);
            datagram[..8].copy_from_slice(&index.to_be_bytes());
            // A failed send is counted as a lost packet.
            let _ = socket.send(&datagram);
        }
        finished_at.get_or_init(Instant::now);
        receiving.join().map_err(|_| io::Error::other("the receiver panicked"))
    })?;
    let total = total.into_inner();
    Ok(json!({
        "sent": total,
        "received": received,
        "lost": total.saturating_sub(received),
        "longestGapMilliseconds": max_gap.as_millis() as u64,
    }))
}

/// Receives echoes and returns the number of distinct datagrams and the longest gap between them.
///
/// Once the sender has set `finished_at`, gives up after `RESPONSE_TIMEOUT` without an echo.
fn receive_echoes(
    socket: &UdpSocket,
    total: &AtomicU64,
    finished_at: &OnceLock<Instant>,
) -> (u64, Duration) {
    let mut seen = vec![false; usize::try_from(total.load(Ordering::Relaxed)).unwrap_or(0)];
    let mut received = 0;
    let mut max_gap = Duration::ZERO;
    let mut last = Instant::now();
    let keep_waiting = |last: Instant| {
        finished_at
            .get()
            .is_none_or(|finished_at| last.max(*finished_at).elapsed() < RESPONSE_TIMEOUT)
    };
    let mut buffer = [0u8; 65_536];
    while received < total.load(Ordering::Relaxed) && keep_waiting(last) {
        let Ok(length) = socket.recv(&mut buffer) else {
            continue;
        };
        let index =
            parse_sequence_number(&buffer[..length]).and_then(|index| usize::try_from(index).ok());
        if let Some(slot) = index.and_then(|index| seen.get_mut(index))
            && !std::mem::replace(slot, true)
        {
            received += 1;
            max_gap = max_gap.max(last.elapsed());
            last = Instant::now();
        }
    }
    (received, max_gap)
}

fn multicast_count(group: &str, port: &str, count: &str) -> io::Result<Value> {
    let (group, count): (std::net::Ipv4Addr, usize) = (parse_arg(group)?, parse_arg(count)?);
    let socket = UdpSocket::bind(("0.0.0.0", parse_arg::<u16>(port)?))?;
    socket.join_multicast_v4(&group, &std::net::Ipv4Addr::UNSPECIFIED)?;
    let mut seen = std::collections::BTreeSet::new();
    let mut duplicates = 0_u64;
    let mut buffer = [0u8; 2048];
    while seen.len() < count {
        let (length, _) = socket.recv_from(&mut buffer)?;
        if let Some(index) = parse_sequence_number(&buffer[..length])
            && !seen.insert(index)
        {
            duplicates += 1;
        }
    }
    Ok(json!({"different": seen.len(), "repeated": duplicates}))
}

fn multicast_stream(destination: &str, rate: &str, seconds: &str) -> io::Result<Value> {
    let (rate, seconds): (u32, f64) = (parse_arg(rate)?, parse_arg(seconds)?);
    let destination: SocketAddr = parse_arg(destination)?;
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    let planned = (f64::from(rate) * seconds) as u64;
    let start = Instant::now();
    let mut total = planned;
    let mut send_errors = 0_u64;
    for index in 0..planned {
        if index.is_multiple_of(u64::from(rate)) && Path::new(STOP_FILE).exists() {
            total = index;
            break;
        }
        let due = start + Duration::from_secs_f64(index as f64 / f64::from(rate));
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        send_errors += u64::from(socket.send_to(&index.to_be_bytes(), destination).is_err());
    }
    Ok(json!({"sent": total, "refused": send_errors}))
}

fn tcp_serve(port: &str) -> io::Result<Value> {
    let port = parse_arg::<u16>(port)?;
    let listener =
        TcpListener::bind(("::", port)).or_else(|_| TcpListener::bind(("0.0.0.0", port)))?;
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname")?;
    for connection in listener.incoming() {
        let host = host.trim().to_owned();
        if let Ok(stream) = connection {
            std::thread::spawn(move || handle_connection(&stream, &host));
        }
    }
    Ok(Value::Null)
}

fn handle_connection(stream: &TcpStream, host: &str) -> io::Result<()> {
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut reader = BufReader::new(stream);
    let mut line = String::new();
    while reader.read_line(&mut line)? > 2 {
        line.clear();
    }
    let caller = stream.peer_addr()?.ip().to_canonical();
    let body = format!("{}\n", json!({"host": host, "caller": caller.to_string()}));
    let mut writer = stream;
    write!(
        writer,
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
        body.len()
    )
}

fn tcp_get(destination: &str, count: &str) -> io::Result<Value> {
    let count: u64 = parse_arg(count)?;
    let mut failed = Vec::new();
    let mut hosts = std::collections::BTreeMap::<String, u64>::new();
    let start = Instant::now();
    for index in 0..count {
        match http_get(destination) {
            Ok(body) => *hosts.entry(parse_host(&body)).or_default() += 1,
            Err(error) => failed.push(format!("{index}: {error}")),
        }
    }
    Ok(json!({
        "requests": count,
        "failed": failed.len(),
        "errors": failed.iter().take(5).collect::<Vec<_>>(),
        "hosts": hosts,
        "milliseconds": start.elapsed().as_millis() as u64,
    }))
}

fn http_get(destination: &str) -> io::Result<String> {
    let mut stream =
        TcpStream::connect_timeout(&resolve_socket_addr(destination)?, RESPONSE_TIMEOUT)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    write!(stream, "GET / HTTP/1.0\r\nHost: {destination}\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    match text.split_once("\r\n\r\n") {
        Some((head, body)) if head.contains(" 200 ") => Ok(body.to_owned()),
        _ => Err(io::Error::other("no HTTP response with status 200")),
    }
}

fn parse_host(body: &str) -> String {
    serde_json::from_str::<Value>(body)
        .ok()
        .and_then(|value| value.get("host")?.as_str().map(str::to_owned))
        .unwrap_or_else(|| "?".to_owned())
}
