//! Receive fast path that lets raw ESP bypass the IP stack.
//!
//! Passing a packet through routing, the firewall and a raw socket costs more than decrypting it. A
//! new flow starts on the IP stack. After one packet has been authenticated, an nftables ingress
//! rule sets a firewall mark on the flow's later packets. The member's `AF_PACKET` sockets receive
//! packets with that mark, and the IP stack drops them. Each packet thus takes exactly one path.
//!
//! Each flow returns to the IP stack after one minute. Fragments, IPv6, multicast and packets
//! longer than 2047 bytes always use the IP stack.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use gm_core::ip::header::Header;
use gm_firewall::rules::EspFlow;
use runtime::lock;

use super::sockets::Sockets;

const FLOW_LIFETIME: Duration = Duration::from_secs(60);
const MAX_FLOWS: usize = 65_536;
/// Minimum interval between requests to add the same ESP flow to the fast path.
const MIN_ADD_FLOW_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of flows in each receive thread's `FlowRateLimiter`.
const MAX_PENDING_FLOWS: usize = 1024;

/// Extracts the flow of an ESP packet. Returns `None` for IPv6 or a truncated packet.
pub(super) fn parse_flow(packet: &[u8], header: &Header) -> Option<EspFlow> {
    let (IpAddr::V4(source), IpAddr::V4(destination)) = (header.source, header.destination) else {
        return None;
    };
    let spi = u32::from_be_bytes(*packet.get(header.header_length..)?.first_chunk()?);
    Some(EspFlow { source, destination, spi })
}

/// The authenticated flows that should take the fast path.
pub(super) struct RxFastPath {
    sockets: Vec<Arc<Sockets>>,
    /// Whether the sockets could be bound, which is tried for the first flow.
    is_enabled: OnceLock<bool>,
    /// The expiry time of each flow.
    flows: Mutex<HashMap<EspFlow, Instant>>,
}

/// Per-flow rate limiter for adding ESP flows to the receive fast path. Each receive thread has
/// one.
#[derive(Default)]
pub(super) struct FlowRateLimiter(HashMap<EspFlow, Instant>);

impl FlowRateLimiter {
    /// Returns whether the rate limit allows adding this flow to the fast path now. If so, records
    /// the current time for the flow.
    pub(super) fn try_acquire(&mut self, flow: EspFlow, now: Instant) -> bool {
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
    pub(super) fn new(sockets: Vec<Arc<Sockets>>) -> Self {
        Self { sockets, is_enabled: OnceLock::new(), flows: Mutex::default() }
    }

    pub(super) fn add_flow(&self, flow: EspFlow, now: Instant) {
        let mut flows = lock(&self.flows);
        if flows.len() < MAX_FLOWS {
            flows.insert(flow, now + FLOW_LIFETIME);
        }
    }

    /// Returns the flows that nftables should divert.
    pub(super) fn flows(&self, now: Instant) -> BTreeSet<EspFlow> {
        let flows = {
            let mut flows = lock(&self.flows);
            flows.retain(|_, until| now < *until);
            flows.keys().copied().collect::<Vec<_>>()
        };
        let enable = || {
            let result = self.sockets.iter().try_for_each(|it| it.enable_fast_path());
            if let Err(error) = &result {
                tracing::info!(%error, "raw ESP is received through the IP stack, which is slower");
            }
            result.is_ok()
        };
        flows.into_iter().filter(|_| *self.is_enabled.get_or_init(enable)).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::os::fd::AsRawFd;

    use gm_core::esp::Encapsulation;
    use gm_core::ip::Family;
    use gm_core::sad::Route;
    use socket2::{Domain, Socket, Type};

    use super::*;
    use crate::datapath::{Config, sys};
    use crate::kernel::install_table;
    use crate::kernel::netfilter::set_elements::SetElementClient;
    use crate::test_support::rules::ruleset;
    use crate::test_support::test_netns::{in_new_netns, ip};
    use gm_firewall::layout::TableId;
    use gm_firewall::rules::FAST_PATH_MAX_PACKET_LEN;

    const TEST_FLOW: EspFlow = EspFlow {
        source: Ipv4Addr::new(192, 0, 2, 2),
        destination: Ipv4Addr::new(192, 0, 2, 1),
        spi: 0x1234_5678,
    };

    /// Drains the sockets and returns, for each packet, whether it arrived on the fast path.
    fn drain(sockets: &Sockets) -> Vec<bool> {
        let mut arrived = Vec::new();
        let mut buffer = [0; FAST_PATH_MAX_PACKET_LEN];
        for source in sockets.sockets_for_receiving() {
            let socket = source.socket.as_raw_fd();
            let mut next = || {
                if source.is_fast_path {
                    sys::receive_batch(socket, &mut buffer, FAST_PATH_MAX_PACKET_LEN, &mut [0])
                        .is_ok()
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
            let sockets =
                Sockets::open(&Config { udp: false, raw: true, mark: 0x47, ..Config::default() });
            let sockets = Arc::new(sockets.expect("sockets"));
            let fast_path = RxFastPath::new(vec![Arc::clone(&sockets)]);
            let mut desired = ruleset(Default::default());
            install_table(&desired.rules, TableId::FastPath).expect("installed");
            let mut write_flows = |now| {
                let old = desired.elements.clone();
                desired.elements.esp_flows = Arc::new(fast_path.flows(now));
                let batch = desired.diff_elements(TableId::FastPath, &old);
                let result =
                    SetElementClient::default().commit(&[(&TableId::FastPath.name("pod"), &batch)]);
                result.expect("written");
            };

            let link = Socket::new(Domain::PACKET, Type::DGRAM, None).expect("a socket");
            let far = nix::net::if_::if_nametoindex("far").expect("an interface");
            let to = sys::ethernet_sockaddr(far, [2, 0, 0, 0, 0, 1]);
            let send = |spi: u32| {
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
                let packet = [spi.to_be_bytes().as_slice(), &[7; 80]].concat();
                let header = |length| route.ipv4_header(length);
                let socket = link.as_raw_fd();
                let sent = sys::send_frames(socket, &to, &packet, packet.len(), header);
                assert_eq!(sent, packet.len());
                drain(&sockets)
            };
            assert_eq!(send(TEST_FLOW.spi), [false]);
            let now = Instant::now();
            fast_path.add_flow(TEST_FLOW, now);
            write_flows(now);
            assert_eq!(send(TEST_FLOW.spi), [true]);
            assert_eq!(send(TEST_FLOW.spi + 1), [false]);
            write_flows(now + FLOW_LIFETIME);
            assert_eq!(send(TEST_FLOW.spi), [false]);
        });
    }
}
