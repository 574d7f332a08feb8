//! TCP clients and servers in the network namespaces of pods. They run as threads of the test, so
//! the test sees every reset and stall.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use e2e::cluster::PodNetns;
use runtime::lock;
use testbed::namespace::run_in;

const TIMEOUT: Duration = Duration::from_secs(200);
pub(crate) const PORT: u16 = 8080;
const REQUEST_INTERVAL: Duration = Duration::from_millis(400);

/// Echoes on every connection to [`PORT`] until the test ends.
pub(crate) fn serve(network: &PodNetns) {
    let listener = run_in(&network.name, || Ok(TcpListener::bind(("::", PORT))));
    let listener = listener.expect("the pod's network").expect("a server");
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                stream.set_nodelay(true).expect("set");
                let mut message = [0; MESSAGE_BYTES];
                while (&stream)
                    .read_exact(&mut message)
                    .and_then(|()| (&stream).write_all(&message))
                    .is_ok()
                {}
            });
        }
    });
}

/// Responds to each datagram on [`PORT`] with the pod's name, until the test ends.
pub(crate) fn serve_name(network: &PodNetns) {
    let socket = run_in(&network.name, || Ok(UdpSocket::bind(("::", PORT))));
    let socket = socket.expect("the pod's network").expect("a server");
    let name = network.name.clone();
    std::thread::spawn(move || {
        while let Ok((_, client)) = socket.recv_from(&mut [0]) {
            drop(socket.send_to(name.as_bytes(), client));
        }
    });
}

/// Keeps a UDP flow to [`serve_name`] alive until the receiver of its responses is dropped.
pub(crate) fn start_udp_flow(from: &PodNetns, to: SocketAddr) -> mpsc::Receiver<String> {
    let any = if to.is_ipv4() { "0.0.0.0" } else { "::" };
    let socket = run_in(&from.name, || Ok(UdpSocket::bind((any, 0))));
    let socket = socket.expect("the pod's network").expect("a socket");
    socket.set_read_timeout(Some(REQUEST_INTERVAL)).expect("set");
    let (sender, responses) = mpsc::channel();
    std::thread::spawn(move || {
        let mut name = [0; 256];
        loop {
            if let Ok(length) = socket.send_to(b"?", to).and_then(|_| socket.recv(&mut name))
                && sender.send(String::from_utf8_lossy(&name[..length]).into_owned()).is_err()
            {
                return;
            }
            std::thread::sleep(REQUEST_INTERVAL);
        }
    });
    responses
}

/// Message size. It is large enough to need a full-size packet, which exceeds the MTU once
/// encrypted.
const MESSAGE_BYTES: usize = 2000;

pub(crate) fn connect(network: &str, to: SocketAddr) -> io::Result<TcpStream> {
    let stream = run_in(network, || Ok(TcpStream::connect(to))).map_err(io::Error::other)??;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

pub(crate) fn request(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(&[7; MESSAGE_BYTES])?;
    stream.read_exact(&mut [0; MESSAGE_BYTES])
}

#[derive(Debug, Default)]
struct LoadStats {
    requests: usize,
    max_latency: Duration,
    errors: Vec<String>,
}

/// A set of TCP clients that send requests until it is dropped.
#[derive(Default)]
pub(crate) struct Load {
    results: Arc<Mutex<LoadStats>>,
    /// One channel per client. A client that receives a `Sender` makes a request and then drops the
    /// `Sender` to signal completion.
    clients: Vec<mpsc::Sender<mpsc::Sender<()>>>,
}

impl Load {
    /// Adds a client with one long-lived connection. An idle client sends requests only during
    /// [`Self::check`].
    pub(crate) fn add_persistent_client(&mut self, from: &PodNetns, to: SocketAddr, is_idle: bool) {
        let stream = connect(&from.name, to).expect("connected");
        let interval = if is_idle { Duration::MAX } else { REQUEST_INTERVAL };
        self.spawn(format!("{stream:?}"), interval, move || request(&stream));
    }

    /// Adds a client that opens a new connection for each request.
    pub(crate) fn add_reconnecting_client(&mut self, from: &PodNetns, to: SocketAddr) {
        let network = from.name.clone();
        self.spawn(format!("{network} to {to}"), REQUEST_INTERVAL, move || {
            request(&connect(&network, to)?)
        });
    }

    pub(crate) fn add_client(
        &mut self,
        name: &str,
        request: impl Fn() -> io::Result<()> + Send + 'static,
    ) {
        self.spawn(name.to_owned(), REQUEST_INTERVAL, request);
    }

    fn spawn(
        &mut self,
        name: String,
        interval: Duration,
        request: impl Fn() -> io::Result<()> + Send + 'static,
    ) {
        let ((sender, receiver), results) = (mpsc::channel(), Arc::clone(&self.results));
        self.clients.push(sender);
        std::thread::spawn(move || {
            while let _waiter @ (Ok(_) | Err(RecvTimeoutError::Timeout)) =
                receiver.recv_timeout(interval)
            {
                let started = Instant::now();
                let result = request();
                let mut results = lock(&results);
                results.requests += 1;
                results.max_latency = results.max_latency.max(started.elapsed());
                if let Err(error) = result {
                    return results.errors.push(format!("{name}: {error}"));
                }
            }
        });
    }

    /// Triggers a request from every client, and asserts that no request has failed so far.
    pub(crate) fn check(&self, phase: &str) {
        for client in &self.clients {
            let (sender, done) = mpsc::channel();
            // Ignore send errors, because a client that has exited has recorded its failure in
            // `errors`.
            drop(client.send(sender));
            done.recv().expect_err("the client only drops the sender");
        }
        let results = std::mem::take(&mut *lock(&self.results));
        println!("{phase}: {results:?}");
        assert!(results.errors.is_empty() && results.requests >= self.clients.len(), "{phase}");
    }
}
