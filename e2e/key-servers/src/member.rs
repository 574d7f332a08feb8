//! The simulated member on a real UDP socket.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use gikev2::exchange::authentication::Credentials;
use gikev2::wire::Identification;
use gikev2::{Secret, Transmit};
use runtime::{clock, entropy};
use socket2::SockRef;
use tokio::net::UdpSocket;

use crate::waiting::TEST_TIMEOUT;

thread_local! {
    /// A buffer for each member of a load test would cost 64 KiB each.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 65_535]);
}

pub struct Member {
    socket: UdpSocket,
    state: test_support::member::Member,
    /// The datagrams that a timer has caused.
    pub retransmissions: u64,
}

impl Deref for Member {
    type Target = test_support::member::Member;

    fn deref(&self) -> &Self::Target {
        &self.state
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.state
    }
}

impl Member {
    /// Creates an unregistered member on 127.0.0.1.
    pub async fn new() -> Self {
        Self::bind(Ipv4Addr::LOCALHOST).await
    }

    pub async fn bind(address: Ipv4Addr) -> Self {
        Self::from_socket(UdpSocket::bind((address, 0)).await.expect("bound"))
    }

    pub fn from_socket(socket: UdpSocket) -> Self {
        let mut state = test_support::member::Member::new(0);
        state.address = socket.local_addr().expect("bound");
        Self { socket, state, retransmissions: 0 }
    }

    /// Starts a registration of `name` with its pre-shared `key` at `server`.
    pub fn register(&mut self, name: &str, key: &[u8], group_id: u32, server: SocketAddr) {
        let credentials = Credentials::PreSharedKey(Secret::from_slice(key));
        self.register_with(name, credentials, group_id, server);
    }

    pub fn register_with(
        &mut self,
        name: &str,
        credentials: Credentials,
        group_id: u32,
        server: SocketAddr,
    ) {
        self.identity = Identification::from_fqdn(name);
        self.group = group_id;
        self.unix_seconds = clock::since_epoch().as_secs();
        self.failures.clear();
        self.rekey_errors.clear();
        self.state.register_with(credentials, clock::now(), server, &mut entropy::fill);
    }

    /// Leaves the group over the IKE SA of its registration.
    pub fn leave(&mut self, group_id: u32) -> bool {
        let group = Identification::from_group_id(group_id);
        self.initiator.as_mut().is_some_and(|initiator| {
            initiator.leave_group(clock::now(), &group, false, &mut entropy::fill)
        })
    }

    /// Returns whether the last registration, or a rekey since, has failed.
    pub fn has_failed(&self) -> bool {
        self.rejection.is_some()
            || self.excluded
            || !(self.failures.is_empty() && self.rekey_errors.is_empty())
    }

    /// Processes datagrams and timers until `done` returns true.
    pub async fn run_until(&mut self, what: &str, done: impl Fn(&Self) -> bool) {
        let deadline = clock::now() + TEST_TIMEOUT;
        self.flush();
        while !done(self) {
            let errors = (&self.rejection, &self.failures, &self.rekey_errors);
            assert!(clock::now() < deadline, "timed out waiting until {what}; {errors:?}");
            self.step(Some(clock::now() + Duration::from_millis(50))).await;
        }
    }

    /// Processes one datagram or timer, or returns at `wake_at`.
    pub async fn step(&mut self, wake_at: Option<Instant>) {
        self.flush();
        let due = self.poll_timeout(clock::now()).into_iter().chain(wake_at).min();
        let due = due.unwrap_or_else(|| clock::now() + TEST_TIMEOUT);
        if tokio::time::timeout_at(due.into(), self.socket.readable()).await.is_err() {
            self.state.handle_timeout(clock::now(), &mut entropy::fill);
            self.retransmissions += self.flush();
            return;
        }
        let received = BUFFER.with_borrow_mut(|buffer| {
            let (length, sender) = self.socket.try_recv_from(buffer).ok()?;
            Some(Transmit { local: sender, remote: self.address, payload: buffer[..length].into() })
        });
        if let Some(datagram) = received {
            for response in self.state.handle_datagram(clock::now(), &datagram, &mut entropy::fill)
            {
                self.send(&response);
            }
            self.flush();
        }
    }

    /// Returns the number of datagrams sent.
    fn flush(&mut self) -> u64 {
        let mut count = 0;
        while let Some(datagram) = self.poll_transmit() {
            self.send(&datagram);
            count += 1;
        }
        count
    }

    /// Does not wait for Tokio to mark the socket writable. After an error, such as from a key
    /// server that is down, the protocol retransmits.
    fn send(&self, datagram: &Transmit) {
        let _ = SockRef::from(&self.socket).send_to(&datagram.payload, &datagram.remote.into());
    }
}
