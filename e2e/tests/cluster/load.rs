//! TCP clients and servers in the networks of pods. They are threads of the test, so they see every reset and pause.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use e2e::cluster::PodNetwork;
use runtime::lock;
use testbed::namespace::inside;

const TIMEOUT: Duration = Duration::from_secs(200);
pub(crate) const PORT: u16 = 8080;
const INTERVAL: Duration = Duration::from_millis(400);

/// Echoes on every connection to [`PORT`] until the test ends.
pub(crate) fn serve(network: &PodNetwork) {
    let listener = inside(&network.name, || Ok(TcpListener::bind(("::", PORT))));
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

/// A message needs a packet of full size, which no longer fits once it is encrypted.
const MESSAGE_BYTES: usize = 2000;

pub(crate) fn connect(network: &str, to: SocketAddr) -> io::Result<TcpStream> {
    let stream = inside(network, || Ok(TcpStream::connect(to))).map_err(io::Error::other)??;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

pub(crate) fn request(mut stream: &TcpStream) -> io::Result<()> {
    stream.write_all(&[7; MESSAGE_BYTES])?;
    stream.read_exact(&mut [0; MESSAGE_BYTES])
}

#[derive(Debug, Default)]
struct Results {
    requests: usize,
    longest: Duration,
    errors: Vec<String>,
}

/// Clients that make requests until this is dropped.
#[derive(Default)]
pub(crate) struct Load {
    results: Arc<Mutex<Results>>,
    /// Each client makes a request when it receives a sender, and then drops that.
    clients: Vec<mpsc::Sender<mpsc::Sender<()>>>,
}

impl Load {
    /// Opens a connection. An idle one makes requests only in [`Self::check`].
    pub(crate) fn keep_open(&mut self, from: &PodNetwork, to: SocketAddr, is_idle: bool) {
        let stream = connect(&from.name, to).expect("connected");
        let interval = if is_idle { Duration::MAX } else { INTERVAL };
        self.spawn(format!("{stream:?}"), interval, move || request(&stream));
    }

    /// Makes each request on a new connection.
    pub(crate) fn reconnect(&mut self, from: &PodNetwork, to: SocketAddr) {
        let network = from.name.clone();
        self.spawn(format!("{network} to {to}"), INTERVAL, move || {
            request(&connect(&network, to)?)
        });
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
                results.longest = results.longest.max(started.elapsed());
                if let Err(error) = result {
                    return results.errors.push(format!("{name}: {error}"));
                }
            }
        });
    }

    /// Has every client make a request, and asserts that none has failed so far.
    pub(crate) fn check(&self, phase: &str) {
        for client in &self.clients {
            let (sender, done) = mpsc::channel();
            // A client that has failed is in `errors`.
            drop(client.send(sender));
            done.recv().expect_err("the client only drops the sender");
        }
        let results = std::mem::take(&mut *lock(&self.results));
        println!("{phase}: {results:?}");
        assert!(
            results.errors.is_empty() && results.requests >= self.clients.len(),
            "{phase}"
        );
    }
}
