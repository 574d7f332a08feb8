//! Two network namespaces that are connected by a veth pair and removed after the test.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sched::{CloneFlags, setns};

/// The address of the getvpn side of the link.
pub(crate) const OURS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 1));
/// The address of the third-party side of the link.
pub(crate) const THEIRS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 2));
/// The private address of whichever side is behind a NAT.
pub(crate) const INSIDE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 7, 2));

/// Runs `action` in a network namespace. Sockets that it opens stay in that namespace.
pub(crate) fn inside<T: Send + 'static>(
    namespace: &str,
    action: impl FnOnce() -> T + Send + 'static,
) -> T {
    let file = File::open(format!("/run/netns/{namespace}")).expect("the namespace exists");
    // Use a new thread, because `setns` changes the namespace of the calling thread.
    std::thread::spawn(move || {
        setns(file, CloneFlags::CLONE_NEWNET).expect("setns succeeds as root");
        action()
    })
    .join()
    .expect("done")
}

pub(crate) struct Cable {
    ours: String,
    theirs: String,
}

impl Cable {
    /// Creates both network namespaces and the veth pair.
    pub(crate) fn lay() -> Self {
        static SERIAL: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "interop-{}-{}",
            std::process::id(),
            SERIAL.fetch_add(1, Ordering::Relaxed)
        );
        let cable = Self {
            ours: format!("{name}-a"),
            theirs: format!("{name}-b"),
        };
        let Self { ours, theirs } = &cable;
        ip(&format!("netns add {ours}"));
        ip(&format!("netns add {theirs}"));
        ip(&format!(
            "-n {ours} link add wire type veth peer name wire netns {theirs}"
        ));
        for (namespace, address) in [(ours, OURS), (theirs, THEIRS)] {
            ip(&format!("-n {namespace} address add {address}/24 dev wire"));
            ip(&format!("-n {namespace} link set lo up"));
            ip(&format!("-n {namespace} link set wire up"));
        }
        cable
    }

    /// Returns the name of the peer's network namespace.
    pub(crate) fn theirs(&self) -> &str {
        &self.theirs
    }

    /// Puts the side with `address` behind a NAT: adds [`PRIVATE_ADDRESS`] there and source-NATs
    /// its UDP packets to `address`.
    pub(crate) fn translate(&self, address: IpAddr) {
        let namespace = if address == OURS {
            &self.ours
        } else {
            &self.theirs
        };
        ip(&format!("-n {namespace} address add {INSIDE}/32 dev lo"));
        ip(&format!(
            "netns exec {namespace} nft add table ip nat ; \
             add chain ip nat out {{ type nat hook postrouting priority 100 ; }} ; \
             add rule ip nat out ip saddr {INSIDE} ip protocol udp snat to {address}:40000-40999"
        ));
    }

    /// Binds a UDP socket to `port` on the getvpn side.
    pub(crate) fn socket(&self, port: u16) -> UdpSocket {
        self.socket_at(OURS, port)
    }

    /// Binds a UDP socket to a specific address on the getvpn side.
    pub(crate) fn socket_at(&self, address: IpAddr, port: u16) -> UdpSocket {
        inside(&self.ours, move || {
            UdpSocket::bind(SocketAddr::new(address, port)).expect("the port is free")
        })
    }
}

impl Drop for Cable {
    fn drop(&mut self) {
        for namespace in [&self.ours, &self.theirs] {
            let _ = Command::new("ip")
                .args(["netns", "delete", namespace])
                .status();
        }
    }
}

fn ip(arguments: &str) {
    let status = Command::new("ip")
        .args(arguments.split(' '))
        .status()
        .expect("ip is installed");
    assert!(status.success(), "ip {arguments}: {status}");
}
