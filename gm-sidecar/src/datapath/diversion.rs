//! Raw ESP that arrives is taken before the IP stack spends time on it.
//!
//! Routes, firewall rules and a raw socket cost more for a packet than to decrypt it. So once the stack gave us an authentic packet
//! of a sender, those that follow are marked as they arrive: our packet sockets take what is marked, and the stack drops it. The mark
//! alone decides, so that no packet comes twice or not at all. After a minute the stack is asked again. Fragments, packets longer
//! than [`LONGEST`], IPv6 and multicast always go through the stack.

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
use crate::guard::{GuardError, TableFamily, diversion_mark, nft, remove_table, without};

/// Octets of the longest packet that is taken past the stack.
pub(super) const LONGEST: usize = 2047;
/// How long the senders of new flows are gathered for one change of the rules.
const GATHERED: Duration = Duration::from_millis(500);
/// How soon the same flow is told again.
const AGAIN: Duration = Duration::from_secs(10);
/// Flows that wait for the rules, and that are remembered by a thread.
const WAITING: usize = 1024;

/// ESP packets of one sender to one destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Flow {
    pub(super) source: Ipv4Addr,
    pub(super) destination: Ipv4Addr,
    pub(super) spi: Spi,
}

impl Flow {
    /// That of an IPv4 packet.
    pub(super) fn of(packet: &[u8], header: &Header) -> Option<Self> {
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

/// The rules, and the thread that changes them from the first flow on.
pub(super) struct Diversion {
    rules: Rules,
    sockets: Vec<Arc<Sockets>>,
    inherited: Once,
    worker: Mutex<Option<Worker>>,
}

struct Worker {
    flows: SyncSender<Flow>,
    thread: JoinHandle<()>,
}

#[derive(Clone)]
struct Rules {
    table: String,
    interfaces: Vec<String>,
    mark: u32,
}

/// What one receiving thread has told.
#[derive(Default)]
pub(super) struct Told(HashMap<Flow, Instant>);

impl Told {
    /// Whether to tell of a flow of which the stack gave us a packet.
    pub(super) fn is_due(&mut self, flow: Flow, now: Instant) -> bool {
        let fresh = |told: &Instant| now.saturating_duration_since(*told) < AGAIN;
        if self.0.get(&flow).is_some_and(fresh) {
            return false;
        }
        if self.0.len() >= WAITING {
            self.0.retain(|_, told| fresh(told));
        }
        let has_room = self.0.len() < WAITING;
        if has_room {
            self.0.insert(flow, now);
        }
        has_room
    }
}

impl Diversion {
    /// For packets that arrive at `interfaces`.
    pub(super) fn new(
        member: &str,
        interfaces: &[String],
        mark: u32,
        sockets: Vec<Arc<Sockets>>,
    ) -> Self {
        let rules = Rules {
            table: table(member),
            interfaces: interfaces.to_vec(),
            mark: diversion_mark(mark),
        };
        Self {
            rules,
            sockets,
            inherited: Once::new(),
            worker: Mutex::default(),
        }
    }

    /// Takes the rules of an earlier process away, once: nobody would take what they mark. Due before the first raw ESP can be opened.
    pub(super) fn disinherit(&self) {
        self.inherited.call_once(|| {
            if !self.rules.interfaces.is_empty()
                && let Err(error) = remove_table(TableFamily::Netdev, &self.rules.table)
            {
                tracing::debug!(%error, "cannot remove earlier rules for raw ESP");
            }
        });
    }

    /// Has the packets of a flow taken past the stack, soon and where that is possible.
    pub(super) fn divert(&self, flow: Flow) {
        if self.rules.interfaces.is_empty() {
            return;
        }
        let mut worker = lock(&self.worker);
        if worker.is_none() {
            let (flows, waiting) = sync_channel(WAITING);
            let (rules, sockets) = (self.rules.clone(), self.sockets.clone());
            let run = move || work(&rules, &sockets, &waiting);
            let thread = std::thread::Builder::new().name("getvpn-flows".to_owned());
            *worker = thread
                .spawn(run)
                .ok()
                .map(|thread| Worker { flows, thread });
        }
        if let Some(worker) = &*worker {
            // It comes again.
            let _ = worker.flows.try_send(flow);
        }
    }

    /// Takes the rules away, and returns when they are gone.
    pub(super) fn end(&self) {
        let worker = lock(&self.worker).take();
        if let Some(Worker { flows, thread }) = worker {
            drop(flows);
            let _ = thread.join();
        }
    }
}

fn work(rules: &Rules, sockets: &[Arc<Sockets>], flows: &Receiver<Flow>) {
    if let Err(error) = begin(rules, sockets) {
        tracing::info!(%error, "raw ESP is received through the IP stack, which is slower");
        return;
    }
    while let Ok(first) = flows.recv() {
        let mut together = vec![first];
        let until = Instant::now() + GATHERED;
        while let Ok(flow) = flows.recv_timeout(until.saturating_duration_since(Instant::now())) {
            together.push(flow);
        }
        // Somebody may have removed all rules of this host.
        let added = rules.add(&together);
        if let Err(error) = added.or_else(|_| rules.install().and_then(|()| rules.add(&together))) {
            tracing::debug!(%error, "cannot divert raw ESP");
        }
    }
    if let Err(error) = remove_table(TableFamily::Netdev, &rules.table) {
        tracing::debug!(%error, "cannot remove the rules for raw ESP");
    }
}

fn begin(rules: &Rules, sockets: &[Arc<Sockets>]) -> Result<(), Box<dyn Error>> {
    sockets
        .iter()
        .try_for_each(|sockets| sockets.take_diverted())?;
    Ok(rules.install()?)
}

fn table(member: &str) -> String {
    format!("getvpn_{member}_esp")
}

/// Removes the rules of `member`; does nothing when there are none.
pub(crate) fn remove(member: &str) -> Result<(), GuardError> {
    remove_table(TableFamily::Netdev, &table(member))
}

impl Rules {
    fn install(&self) -> Result<(), GuardError> {
        let Self { table, mark, .. } = self;
        let interfaces: Vec<String> = self
            .interfaces
            .iter()
            .map(|name| format!("{name:?}"))
            .collect();
        let text = format!(
            "{}table netdev {table} {{\n\
             \tset flows {{ typeof ip saddr . ip daddr . esp spi; size 65536; flags timeout; timeout 1m; }}\n\
             \tchain arriving {{\n\t\ttype filter hook ingress devices = {{ {} }} priority filter; policy accept;\n\
             \t\tmeta pkttype host ip protocol esp ip hdrlength 5 ip frag-off & 0x3fff == 0 ip length <= {LONGEST} \
             ip saddr . ip daddr . esp spi @flows meta mark set {mark:#x} meta pkttype set other\n\t}}\n}}\n",
            without("netdev", table),
            interfaces.join(", "),
        );
        nft(&["-f", "-"], &text).map(drop)
    }

    fn add(&self, flows: &[Flow]) -> Result<(), GuardError> {
        let elements: Vec<String> = flows
            .iter()
            .map(|flow| format!("{} . {} . {}", flow.source, flow.destination, flow.spi.0))
            .collect();
        let (table, elements) = (&self.table, elements.join(", "));
        let text = format!("add element netdev {table} flows {{ {elements} }}\n");
        nft(&["-f", "-"], &text).map(drop)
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
    use crate::own_network::{in_own_network, ip};

    const MEMBER: &str = "m-1";
    const OURS: Flow = Flow {
        source: Ipv4Addr::new(192, 0, 2, 2),
        destination: Ipv4Addr::new(192, 0, 2, 1),
        spi: Spi(0x1234_5678),
    };

    /// Whether what has arrived since the last call came past the stack, packet by packet.
    fn arrived(sockets: &Sockets) -> Vec<bool> {
        let mut arrived = Vec::new();
        let mut buffer = [0; LONGEST];
        for source in sockets.receivers() {
            let socket = source.socket.as_raw_fd();
            let mut next = || {
                if source.is_diverted {
                    sys::receive_several(socket, &mut buffer, LONGEST, &mut [0]).is_ok()
                } else {
                    sys::receive(socket, &mut buffer).is_ok()
                }
            };
            while next() {
                arrived.push(source.is_diverted);
            }
        }
        arrived
    }

    #[test]
    #[ignore = "needs root"]
    fn packets_of_a_known_flow_come_past_the_stack_and_every_packet_comes_once() {
        in_own_network(|| {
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
            let diversion = || Diversion::new(MEMBER, &["eth0".to_owned()], 0x47, all.clone());
            let (diversion, later) = (diversion(), diversion());

            let link = Socket::new(Domain::PACKET, Type::DGRAM, None).expect("a socket");
            let far = nix::net::if_::if_nametoindex("far").expect("an interface");
            let to = sys::ethernet(far, [2, 0, 0, 0, 0, 1]);
            let send = |spi: Spi| {
                let route = Route {
                    family: Family::V4,
                    source: OURS.source.into(),
                    destination: OURS.destination.into(),
                    encapsulation: Encapsulation::Raw,
                    group_id: 1,
                    traffic_class: 0,
                    hop_limit: 64,
                    spread: 0,
                    dont_fragment: true,
                    in_fragments: false,
                };
                let packet = [spi.0.to_be_bytes().as_slice(), &[7; 80]].concat();
                let header = |length| route.ipv4_header(length);
                let socket = link.as_raw_fd();
                let gone = sys::send_frames(socket, &to, &packet, packet.len(), header);
                assert_eq!(gone, packet.len());
                arrived(&sockets)
            };
            assert_eq!(send(OURS.spi), [false]);
            diversion.divert(OURS);
            let deadline = Instant::now() + Duration::from_secs(60);
            loop {
                match send(OURS.spi).as_slice() {
                    [true] => break,
                    [false] => assert!(Instant::now() < deadline, "the stack goes on with it"),
                    other => panic!("{} packets for one", other.len()),
                }
            }
            assert_eq!(send(Spi(0x1234_5679)), [false]);
            assert_eq!(send(OURS.spi), [true]);
            later.disinherit();
            assert_eq!(send(OURS.spi), [false]);
            diversion.end();
            assert_eq!(send(OURS.spi), [false]);
        });
    }
}
