//! TCP port forwarding between network namespaces.

use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::namespaces::run_in_netns;

/// A TCP proxy that accepts connections on a loopback address until it is dropped.
pub(crate) struct PortForward {
    namespace: String,
    address: SocketAddr,
    stopped: Arc<AtomicBool>,
}

impl PortForward {
    /// Listens on a free loopback port in the namespace `near`, and forwards connections to the
    /// loopback `port` in the namespace `far`.
    pub(crate) fn open(near: &str, far: &str, port: u16) -> Self {
        let listener = run_in_netns(near, || {
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port")
        });
        let address = listener.local_addr().expect("bound");
        let stopped = Arc::new(AtomicBool::new(false));
        let stop_flag = stopped.clone();
        let far = far.to_owned();
        std::thread::spawn(move || {
            for near in listener.incoming().map_while(Result::ok) {
                if stop_flag.load(Ordering::Relaxed) {
                    return;
                }
                // If the target is not listening, close the client connection without a response.
                if let Ok(far) =
                    run_in_netns(&far, move || TcpStream::connect((Ipv4Addr::LOCALHOST, port)))
                {
                    spawn_relay(near, far);
                }
            }
        });
        Self { namespace: near.to_owned(), address, stopped }
    }

    /// Returns the address on which the proxy listens.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for PortForward {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        let address = self.address;
        // Connect once to wake the accept loop, so that it sees the stop flag.
        drop(run_in_netns(&self.namespace, move || TcpStream::connect(address)));
    }
}

/// Copies bytes in both directions until either stream is closed.
fn spawn_relay(near: TcpStream, far: TcpStream) {
    let [near, far] = [near, far].map(Arc::new);
    for (from, to) in [(near.clone(), far.clone()), (far, near)] {
        std::thread::spawn(move || {
            // Shut down both streams on EOF and on errors alike.
            let _ = std::io::copy(&mut &*from, &mut &*to);
            let _ = from.shutdown(Shutdown::Both);
            let _ = to.shutdown(Shutdown::Both);
        });
    }
}
