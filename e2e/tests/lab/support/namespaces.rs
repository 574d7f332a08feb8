//! Two network namespaces that are connected by a veth pair and removed after the test.

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::sched::{CloneFlags, setns};

/// The address of the getvpn side of the link.
pub(crate) const OUR_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 1));
/// The address of the third-party side of the link.
pub(crate) const PEER_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 0, 2));
/// The private address of whichever side is behind a NAT.
pub(crate) const PRIVATE_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 7, 2));

/// Runs `action` in a network namespace. Sockets that it opens stay in that namespace.
pub(crate) fn run_in_netns<T: Send + 'static>(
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

pub(crate) struct VethLink {
    our_netns: String,
    peer_netns: String,
}

impl VethLink {
    /// Creates both network namespaces and the veth pair.
    pub(crate) fn create() -> Self {
        static SERIAL: AtomicU32 = AtomicU32::new(0);
        let name =
            format!("interop-{}-{}", std::process::id(), SERIAL.fetch_add(1, Ordering::Relaxed));
        let link = Self { our_netns: format!("{name}-a"), peer_netns: format!("{name}-b") };
        let Self { our_netns, peer_netns } = &link;
        run_ip(&format!("netns add {our_netns}"));
        run_ip(&format!("netns add {peer_netns}"));
        run_ip(&format!(
            "-n {our_netns} link add wire type veth peer name wire netns {peer_netns}"
        ));
        for (namespace, address) in [(our_netns, OUR_ADDRESS), (peer_netns, PEER_ADDRESS)] {
            run_ip(&format!("-n {namespace} address add {address}/24 dev wire"));
            run_ip(&format!("-n {namespace} link set lo up"));
            run_ip(&format!("-n {namespace} link set wire up"));
        }
        link
    }

    /// Returns the name of the peer's network namespace.
    pub(crate) fn peer_netns(&self) -> &str {
        &self.peer_netns
    }

    /// Puts the side with `address` behind a NAT: adds [`PRIVATE_ADDRESS`] there and source-NATs
    /// its UDP packets to `address`.
    pub(crate) fn enable_nat(&self, address: IpAddr) {
        let namespace = if address == OUR_ADDRESS { &self.our_netns } else { &self.peer_netns };
        run_ip(&format!("-n {namespace} address add {PRIVATE_ADDRESS}/32 dev lo"));
        run_ip(&format!(
            "netns exec {namespace} nft add table ip nat ; \
             add chain ip nat out {{ type nat hook postrouting priority 100 ; }} ; \
             add rule ip nat out ip saddr {PRIVATE_ADDRESS} ip protocol udp snat to {address}:40000-40999"
        ));
    }

    /// Binds a UDP socket to `port` on the getvpn side.
    pub(crate) fn bind(&self, port: u16) -> UdpSocket {
        self.bind_to(OUR_ADDRESS, port)
    }

    /// Binds a UDP socket to a specific address on the getvpn side.
    pub(crate) fn bind_to(&self, address: IpAddr, port: u16) -> UdpSocket {
        run_in_netns(&self.our_netns, move || {
            UdpSocket::bind(SocketAddr::new(address, port)).expect("the port is free")
        })
    }
}

impl Drop for VethLink {
    fn drop(&mut self) {
        for namespace in [&self.our_netns, &self.peer_netns] {
            let _ = Command::new("ip").args(["netns", "delete", namespace]).status();
        }
    }
}

fn run_ip(arguments: &str) {
    let status = Command::new("ip").args(arguments.split(' ')).status().expect("ip is installed");
    assert!(status.success(), "ip {arguments}: {status}");
}
