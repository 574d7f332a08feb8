//! Receive fast path that lets raw ESP bypass the IP stack.
//!
//! Passing a packet through routing, the firewall and a raw socket costs more than decrypting it. A
//! new flow starts on the IP stack. After one packet has been authenticated, an nftables ingress
//! rule sets a firewall mark on the flow's later packets. The member's `AF_PACKET` sockets receive
//! packets with that mark, and the IP stack drops them. Each packet thus takes exactly one path.
//!
//! Each flow returns to the IP stack after one minute. Fragments, IPv6, multicast and packets
//! longer than [`MAX_PACKET_LEN`] always use the IP stack.

use std::collections::HashMap;
use std::error::Error;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, Once};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gm_core::esp::Spi;
use gm_core::ip::header::Header;
use runtime::lock;

use super::sockets::Sockets;
use crate::firewall::{
    FirewallError, TableFamily, fast_path_mark, format_delete_table_script, remove_table, run_nft,
};

/// Size in bytes of the largest ESP packet that the `AF_PACKET` fast path receives. Larger packets
/// go through the IP stack.
pub(super) const MAX_PACKET_LEN: usize = 2047;
/// Time to wait for more flows, so that one nftables update can add them all.
const NFT_UPDATE_BATCH_DELAY: Duration = Duration::from_millis(500);
/// Minimum interval between requests to add the same ESP flow to the fast path.
const MIN_ADD_FLOW_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of flows waiting to be added to nftables. This is also the maximum number of
/// flows in each receive thread's `FlowRateLimiter`.
const MAX_PENDING_FLOWS: usize = 1024;

/// An ESP flow, identified by source, destination and SPI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    pub(super) source: Ipv4Addr,
    pub(super) destination: Ipv4Addr,
    pub(super) spi: Spi,
}

impl Flow {
    /// Extracts the flow of an ESP packet. Returns `None` for IPv6 or a truncated packet.
    pub(super) fn from_packet(packet: &[u8], header: &Header) -> Option<Self> {
        let (IpAddr::V4(source), IpAddr::V4(destination)) = (header.source, header.destination)
        else {
            return None;
        };
        let spi = packet.get(header.header_length..)?.first_chunk()?;
        Some(Self {
            source,
            destination,
            spi: Spi(u32::from_be_bytes(*spi)),
        })
    }
}

/// The nftables rules of the receive fast path, and the thread that updates them. The thread is
/// spawned when the first flow is added.
pub(super) struct RxFastPath {
    rules: FastPathRules,
    sockets: Vec<Arc<Sockets>>,
    stale_rules_removed: Once,
    worker: Mutex<Option<NftUpdateThread>>,
}

struct NftUpdateThread {
    flows: SyncSender<Flow>,
    thread: JoinHandle<()>,
}

#[derive(Clone)]
struct FastPathRules {
    table: String,
    interfaces: Vec<String>,
    mark: u32,
}

/// Per-flow rate limiter for adding ESP flows to the receive fast path. Each receive thread has
/// one.
#[derive(Default)]
pub(super) struct FlowRateLimiter(HashMap<Flow, Instant>);

impl FlowRateLimiter {
    /// Returns whether the rate limit allows adding this flow to the fast path now. If so, records
    /// the current time for the flow.
    pub(super) fn try_acquire(&mut self, flow: Flow, now: Instant) -> bool {
        let fresh = |submitted_at: &Instant| {
            now.saturating_duration_since(*submitted_at) < MIN_ADD_FLOW_INTERVAL
        };
        if self.0.get(&flow).is_some_and(fresh) {
            return false;
        }
        if self.0.len() >= MAX_PENDING_FLOWS {
            self.0.retain(|_, submitted_at| fresh(submitted_at));
        }
        let has_capacity = self.0.len() < MAX_PENDING_FLOWS;
        if has_capacity {
            self.0.insert(flow, now);
        }
        has_capacity
    }
}

impl RxFastPath {
    /// Creates the fast path for packets that arrive on `interfaces`.
    pub(super) fn new(
        member: &str,
        interfaces: &[String],
        mark: u32,
        sockets: Vec<Arc<Sockets>>,
    ) -> Self {
        let rules = FastPathRules {
            table: table_name(member),
            interfaces: interfaces.to_vec(),
            mark: fast_path_mark(mark),
        };
        Self {
            rules,
            sockets,
            stale_rules_removed: Once::new(),
            worker: Mutex::default(),
        }
    }

    /// Removes fast path rules left behind by a previous process. Stale rules would divert packets
    /// to a socket that no longer exists.
    ///
    /// Call this before installing the first raw ESP SA. Only the first call has an effect.
    pub(super) fn remove_stale_rules(&self) {
        self.stale_rules_removed.call_once(|| {
            if !self.rules.interfaces.is_empty()
                && let Err(error) = remove_table(TableFamily::Netdev, &self.rules.table)
            {
                tracing::debug!(%error, "cannot remove stale nftables rules of the raw ESP fast path");
            }
        });
    }

    /// Requests that an ESP flow bypass the IP stack. A background thread updates nftables on a
    /// best-effort basis.
    pub(super) fn add_flow(&self, flow: Flow) {
        if self.rules.interfaces.is_empty() {
            return;
        }
        let mut worker = lock(&self.worker);
        if worker.is_none() {
            let (flows, receiver) = sync_channel(MAX_PENDING_FLOWS);
            let (rules, sockets) = (self.rules.clone(), self.sockets.clone());
            let run = move || run_nft_update_thread(&rules, &sockets, &receiver);
            let thread = std::thread::Builder::new().name("getvpn-flows".to_owned());
            *worker = thread
                .spawn(run)
                .ok()
                .map(|thread| NftUpdateThread { flows, thread });
        }
        if let Some(worker) = &*worker {
            // Send the flow to the nftables update thread. Ignore a full channel, because the
            // caller retries later.
            let _ = worker.flows.try_send(flow);
        }
    }

    /// Stops the nftables update thread. Blocks until that thread has removed the fast path rules.
    pub(super) fn shutdown(&self) {
        let worker = lock(&self.worker).take();
        if let Some(NftUpdateThread { flows, thread }) = worker {
            drop(flows);
            let _ = thread.join();
        }
    }
}

fn run_nft_update_thread(rules: &FastPathRules, sockets: &[Arc<Sockets>], flows: &Receiver<Flow>) {
    if let Err(error) = enable_fast_path(rules, sockets) {
        tracing::info!(%error, "raw ESP is received through the IP stack, which is slower");
        return;
    }
    while let Ok(first) = flows.recv() {
        let mut batch = vec![first];
        let deadline = Instant::now() + NFT_UPDATE_BATCH_DELAY;
        while let Ok(flow) = flows.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            batch.push(flow);
        }
        // On failure, reinstall the table and retry: another process may have flushed the host's
        // ruleset.
        let added = rules.add_flows(&batch);
        if let Err(error) =
            added.or_else(|_| rules.install().and_then(|()| rules.add_flows(&batch)))
        {
            tracing::debug!(%error, "cannot add flows to the raw ESP fast path");
        }
    }
    if let Err(error) = remove_table(TableFamily::Netdev, &rules.table) {
        tracing::debug!(%error, "cannot remove the nftables rules of the raw ESP fast path");
    }
}

fn enable_fast_path(rules: &FastPathRules, sockets: &[Arc<Sockets>]) -> Result<(), Box<dyn Error>> {
    sockets
        .iter()
        .try_for_each(|sockets| sockets.enable_fast_path())?;
    Ok(rules.install()?)
}

fn table_name(member: &str) -> String {
    format!("getvpn_{member}_esp")
}

/// Removes the fast path rules of `member`, if there are any.
pub(crate) fn remove_fast_path_rules(member: &str) -> Result<(), FirewallError> {
    remove_table(TableFamily::Netdev, &table_name(member))
}

impl FastPathRules {
    fn install(&self) -> Result<(), FirewallError> {
        let Self { table, mark, .. } = self;
        let interfaces: Vec<String> = self
            .interfaces
            .iter()
            .map(|name| format!("{name:?}"))
            .collect();
        let script = format!(
            "{}table netdev {table} {{\n\
             \tset flows {{ typeof ip saddr . ip daddr . esp spi; size 65536; flags timeout; timeout 1m; }}\n\
             \tchain arriving {{\n\t\ttype filter hook ingress devices = {{ {} }} priority filter; policy accept;\n\
             \t\tmeta pkttype host ip protocol esp ip hdrlength 5 ip frag-off & 0x3fff == 0 ip length <= {MAX_PACKET_LEN} \
             ip saddr . ip daddr . esp spi @flows meta mark set {mark:#x} meta pkttype set other\n\t}}\n}}\n",
            format_delete_table_script("netdev", table),
            interfaces.join(", "),
        );
        run_nft(&["-f", "-"], &script).map(drop)
    }

    fn add_flows(&self, flows: &[Flow]) -> Result<(), FirewallError> {
        let elements: Vec<String> = flows
            .iter()
            .map(|flow| format!("{} . {} . {}", flow.source, flow.destination, flow.spi.0))
            .collect();
        let (table, elements) = (&self.table, elements.join(", "));
        let script = format!("add element netdev {table} flows {{ {elements} }}\n");
        run_nft(&["-f", "-"], &script).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use gm_core::esp::Encapsulation;
    use gm_core::ip::Family;
    use gm_core::sad::Route;
    use socket2::{Domain, Socket, Type};

    use super::*;
    use crate::datapath::{Config, sys};
    use crate::test_support::test_netns::{in_new_netns, ip};

    const MEMBER: &str = "m-1";
    const TEST_FLOW: Flow = Flow {
        source: Ipv4Addr::new(192, 0, 2, 2),
        destination: Ipv4Addr::new(192, 0, 2, 1),
        spi: Spi(0x1234_5678),
    };

    /// Drains the sockets and returns, for each packet, whether it arrived on the fast path.
    fn drain(sockets: &Sockets) -> Vec<bool> {
        let mut arrived = Vec::new();
        let mut buffer = [0; MAX_PACKET_LEN];
        for source in sockets.sockets_for_receiving() {
            let socket = source.socket.as_raw_fd();
            let mut next = || {
                if source.is_fast_path {
                    sys::receive_batch(socket, &mut buffer, MAX_PACKET_LEN, &mut [0]).is_ok()
                } else {
                    sys::receive(socket, &mut buffer).is_ok()
                }
            };
            while next() {
                arrived.push(source.is_fast_path);
            }
        }
        arrived
    }

    #[test]
    #[ignore = "needs root"]
    fn known_flow_uses_fast_path_without_loss_or_duplicates() {
        in_new_netns(|| {
            ip("link add eth0 address 02:00:00:00:00:01 type veth peer name far");
            ip("link set far up");
            ip("link set eth0 up");
            ip("address add 192.0.2.1/24 dev eth0");
            let sockets = Sockets::open(&Config {
                udp: false,
                raw: true,
                mark: 0x47,
                ..Config::default()
            });
            let sockets = Arc::new(sockets.expect("sockets"));
            let all = vec![Arc::clone(&sockets)];
            let fast_path = || RxFastPath::new(MEMBER, &["eth0".to_owned()], 0x47, all.clone());
            let (fast_path, successor) = (fast_path(), fast_path());

            let link = Socket::new(Domain::PACKET, Type::DGRAM, None).expect("a socket");
            let far = nix::net::if_::if_nametoindex("far").expect("an interface");
            let to = sys::ethernet_sockaddr(far, [2, 0, 0, 0, 0, 1]);
            let send = |spi: Spi| {
                let route = Route {
                    family: Family::V4,
                    source: TEST_FLOW.source.into(),
                    destination: TEST_FLOW.destination.into(),
                    encapsulation: Encapsulation::Raw,
                    group_id: 1,
                    traffic_class: 0,
                    hop_limit: 64,
                    source_port_index: 0,
                    dont_fragment: true,
                    fragment_outer: false,
                };
                let packet = [spi.0.to_be_bytes().as_slice(), &[7; 80]].concat();
                let header = |length| route.ipv4_header(length);
                let socket = link.as_raw_fd();
                let sent = sys::send_frames(socket, &to, &packet, packet.len(), header);
                assert_eq!(sent, packet.len());
                drain(&sockets)
            };
            assert_eq!(send(TEST_FLOW.spi), [false]);
            fast_path.add_flow(TEST_FLOW);
            let deadline = Instant::now() + Duration::from_secs(60);
            loop {
                match send(TEST_FLOW.spi).as_slice() {
                    [true] => break,
                    [false] => assert!(
                        Instant::now() < deadline,
                        "the flow never moved to the fast path"
                    ),
                    other => panic!("sent one packet, received {}", other.len()),
                }
            }
            assert_eq!(send(Spi(0x1234_5679)), [false]);
            assert_eq!(send(TEST_FLOW.spi), [true]);
            successor.remove_stale_rules();
            assert_eq!(send(TEST_FLOW.spi), [false]);
            fast_path.shutdown();
            assert_eq!(send(TEST_FLOW.spi), [false]);
        });
    }
}
