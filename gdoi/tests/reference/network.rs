//! Two network namespaces connected by a veth pair.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use gikev2::Transmit;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, setns};
use tempfile::NamedTempFile;

pub(crate) const SERVER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 1);
pub(crate) const MEMBER: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 11);
/// Multicast destination of rekeys.
pub(crate) const MULTICAST: Ipv4Addr = Ipv4Addr::new(239, 192, 1, 1);
const PORT: u16 = 848;

/// The key server's and the member's network namespaces, which are deleted on drop.
pub(crate) struct Network {
    names: [String; 2],
}

fn ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status();
    assert!(status.is_ok_and(|status| status.success()), "ip {arguments}");
}

impl Network {
    pub(crate) fn new() -> Self {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let prefix = format!("gdoi-{}-{number}", std::process::id());
        let names = [format!("{prefix}-ks"), format!("{prefix}-gm")];
        let network = Self { names };
        let [server, member] = &network.names;
        ip(&format!("netns add {server}"));
        ip(&format!("netns add {member}"));
        ip(&format!("-n {server} link add eth0 type veth peer name eth0 netns {member}"));
        for (name, address) in [(server, SERVER), (member, MEMBER)] {
            ip(&format!("-n {name} addr add {address}/24 dev eth0"));
            ip(&format!("-n {name} link set lo up"));
            ip(&format!("-n {name} link set eth0 up"));
            // Sending multicast requires a default route.
            ip(&format!("-n {name} route add default dev eth0"));
        }
        network
    }

    fn namespace(&self, address: Ipv4Addr) -> &str {
        let [server, member] = &self.names;
        if address == SERVER { server } else { member }
    }

    /// Starts a script from `e2e/interop/gdoi` in the namespace that has `address`.
    pub(crate) fn start(&self, address: Ipv4Addr, script: &str, arguments: &[&str]) -> Process {
        let log = NamedTempFile::new().expect("a log");
        let output = log.as_file().try_clone().expect("a log");
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../e2e/interop/gdoi");
        let child = Command::new("ip")
            .args(["netns", "exec", self.namespace(address)])
            .args(["/usr/bin/python3", "-B"])
            .arg(scripts.join(script))
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(output.try_clone().expect("a log"))
            .stderr(output)
            .spawn();
        Process(child.expect("the program starts"), log)
    }

    /// Binds the unicast and multicast sockets on port 848 in the namespace that has `address`.
    pub(crate) fn bind(&self, address: Ipv4Addr) -> HostSockets {
        let namespace = Path::new("/run/netns").join(self.namespace(address));
        // Bind on a temporary thread. A socket stays in the network namespace in which it was
        // created.
        let sockets = std::thread::spawn(move || {
            let namespace = File::open(namespace).expect("a namespace");
            setns(namespace, CloneFlags::CLONE_NEWNET).expect("root");
            let unicast = UdpSocket::bind((address, PORT)).expect("a free port");
            let group = UdpSocket::bind((MULTICAST, PORT)).expect("a free port");
            let joined = group.join_multicast_v4(&MULTICAST, &address);
            joined.expect("a group");
            [unicast, group]
        });
        HostSockets {
            address: SocketAddrV4::new(address, PORT).into(),
            sockets: sockets.join().expect("sockets"),
        }
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in &self.names {
            let _ = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}

/// A child process that is killed on drop.
pub(crate) struct Process(Child, NamedTempFile);

impl Process {
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.1.path()).expect("a log")
    }

    /// Returns whether the process exited successfully, or `None` if it is still running.
    pub(crate) fn exit_success(&mut self) -> Option<bool> {
        let status = self.0.try_wait().expect("the child's exit status");
        status.map(|status| status.success())
    }

    pub(crate) fn id(&self) -> nix::unistd::Pid {
        nix::unistd::Pid::from_raw(self.0.id().try_into().expect("a valid PID"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The unicast and multicast sockets in one namespace.
pub(crate) struct HostSockets {
    pub(crate) address: SocketAddr,
    sockets: [UdpSocket; 2],
}

impl HostSockets {
    /// Receives a datagram and its source address. Returns `None` if nothing arrives by `due` or
    /// within 100 ms, whichever is sooner.
    pub(crate) fn receive(&self, due: Option<Instant>) -> Option<(SocketAddr, Vec<u8>)> {
        let timeout = Duration::from_millis(100);
        let wait =
            due.map_or(timeout, |due| timeout.min(due.saturating_duration_since(Instant::now())));
        let mut poll_fds =
            self.sockets.each_ref().map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN));
        poll(&mut poll_fds, PollTimeout::try_from(wait).expect("a short time"))
            .expect("poll succeeds");
        let ready = poll_fds.map(|it| it.any().unwrap_or(false));
        let (socket, _) = self.sockets.iter().zip(ready).find(|(_, ready)| *ready)?;
        let mut bytes = vec![0; 65_535];
        // Treat an ICMP error caused by an earlier datagram as no data.
        let (length, remote) = socket.recv_from(&mut bytes).ok()?;
        bytes.truncate(length);
        Some((remote, bytes))
    }

    pub(crate) fn send(&self, transmit: &Transmit) {
        let [unicast, _] = &self.sockets;
        assert_eq!(transmit.local, self.address);
        // Ignore send errors. If the peer is not listening yet, the message is retransmitted.
        let _ = unicast.send_to(&transmit.payload, transmit.remote);
    }
}
