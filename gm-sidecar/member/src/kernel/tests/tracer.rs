//! Compares the tracer with the kernel, on generated rules and packets.
//! `GETVPN_TRACER_SEEDS=100..200` runs other seeds.

mod generator;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::time::Instant;

use fastrand::Rng;
use gm_core::ip::header::Header;
use gm_core::ip::protocol;
use gm_feed::FlowCounter;
use gm_firewall::Reason;
use gm_firewall::layout::TableId;
use gm_firewall::nft::ListedElement;
use gm_firewall::roster_sets::RosterSets;
use gm_firewall::rules::flow_sets::FlowSet;
use gm_firewall::trace::packets::HOP_LIMIT;
use gm_firewall::trace::{Fate, LAN, Origin, Tracer};
use socket2::{Domain, Socket, Type};
use test_support::wait_until;

use crate::kernel::Redirect;
use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::kernel::netfilter::{connect, conntrack, messages};
use crate::test_support::test_netns::{in_new_netns, ip, nft};
use crate::test_support::test_pod::{TestPod, address};
use generator::{Generator, Role, SERVICE};

const PHASES: usize = 4;
const PACKETS_PER_PHASE: usize = 120;

/// Drops what the kernels send in response to the generated packets.
const SILENCE: &str = "table inet silence { chain c { type filter hook output priority -2000; \
    ip ttl 77 accept; ip6 hoplimit 77 accept; \
    oifname != getvpn0 icmpv6 type 130-143 accept; drop; }; }";
/// Counts the generated packets that have passed all rules of the member.
const ENDS: &str =
    "table inet ends { counter delivered { }; counter encrypted { }; counter plaintext { }
    chain sent { meta priority 0x47560002 counter name encrypted accept
        oifname getvpn0 counter name encrypted accept; counter name plaintext; }
    chain leaving { type filter hook postrouting priority 2147483647
        ip ttl 76-77 goto sent; ip6 hoplimit 76-77 goto sent; }
    chain arriving { type filter hook input priority 2147483646
        ip ttl 77 counter name delivered; ip6 hoplimit 77 counter name delivered; }
}";

struct KernelRoster(SetElementClient);

impl RosterSets for KernelRoster {
    type Error = io::Error;

    fn list(&mut self, set: String) -> io::Result<Vec<ListedElement>> {
        self.0.list_elements(&TableId::Roster.name("pod"), set)
    }
}

fn start(role: Role) -> TestPod {
    let mut pod = TestPod::start(&[]);
    if role != Role::PodWithRedirect {
        pod.redirect = Redirect::Off;
        pod.restart(|_| {});
    }
    ip("-6 route add default via fd01::1");
    if role == Role::Gateway {
        let own = pod.own.path();
        pod.far_away(|| {
            ip(&format!("link add inside up type veth peer {LAN} netns {own}"));
            ip("address add 10.7.0.5/24 dev inside");
            ip("route add default via 10.7.0.1");
        });
        ip(&format!("link set {LAN} up"));
        ip(&format!("address add 10.7.0.1/24 dev {LAN}"));
        pod.far_away(|| ip("route add 10.7.0.6 via 10.1.0.9"));
        wait_until("the gateway's network", || {
            let uplinks = &pod.kernel.desired_rules().firewall.uplinks;
            uplinks.lan_addresses.contains(&address("10.7.0.1"))
        });
    }
    std::fs::write("/proc/sys/net/netfilter/nf_conntrack_checksum", "0").expect("a sysctl");
    pod.far_away(|| {
        nft(SILENCE);
        // It would send a gateway's packets back.
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "0").expect("a sysctl");
    });
    nft(SILENCE);
    nft(ENDS);
    pod
}

/// Returns how many packets have had each fate. The kernel does not tell rejects from drops.
fn count_fates() -> BTreeMap<(String, String), u64> {
    let counters = connect().and_then(|socket| messages::list_counters(&socket));
    let counters = counters.expect("counters").into_iter();
    let named =
        counters.filter_map(|message| Some((message.table()?.to_owned(), message.counter()?)));
    named
        .filter(|(table, (name, _))| table == "ends" || Reason::from_label(name).is_some())
        .map(|(table, (name, packets))| ((table, name), packets))
        .collect()
}

fn counter_name(fate: Fate) -> &'static str {
    match fate {
        Fate::Encrypted => "encrypted",
        Fate::Plaintext => "plaintext",
        Fate::Delivered => "delivered",
        Fate::Dropped(reason) | Fate::Rejected(reason) => reason.label(),
    }
}

/// Has the kernel handle a packet. A local socket sends its payload, so that routing sees its ports.
fn inject(pod: &TestPod, packet: &[u8], header: &Header, origin: Origin<'_>) -> io::Result<()> {
    let domain = Domain::for_address(SocketAddr::new(header.source, 0));
    let mark = match origin {
        Origin::Decrypted => {
            pod.deliver(packet);
            return Ok(());
        }
        Origin::Interface(name) => {
            let socket = pod.far_away(|| {
                let socket = Socket::new(domain, Type::RAW, Some(libc::IPPROTO_RAW.into()))?;
                socket.bind_device(Some(if name == LAN { b"inside" } else { b"far" }))?;
                io::Result::Ok(socket)
            })?;
            return socket
                .send_to(packet, &SocketAddr::new(header.destination, 0).into())
                .map(drop);
        }
        Origin::Socket(mark) => mark,
        Origin::Translated => 0,
    };
    let transport = &packet[header.header_length..];
    let (kind, (from, to), payload) = match header.ports {
        Some(ports) if header.protocol == protocol::UDP => (Type::DGRAM, ports, &transport[8..]),
        _ => (Type::RAW, (0, 0), transport),
    };
    let socket = Socket::new(domain, kind, Some(i32::from(header.protocol).into()))?;
    socket.set_mark(mark)?;
    if header.source.is_ipv4() {
        socket.set_ttl_v4(HOP_LIMIT.into())?;
        socket.set_multicast_ttl_v4(HOP_LIMIT.into())?;
        socket.set_multicast_loop_v4(false)?;
    } else {
        socket.set_unicast_hops_v6(HOP_LIMIT.into())?;
    }
    socket.bind(&SocketAddr::new(header.source, from).into())?;
    let destination =
        if origin == Origin::Translated { address(SERVICE) } else { header.destination };
    match socket.send_to(payload, &SocketAddr::new(destination, to).into()) {
        // A rule has dropped it.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result.map(drop),
    }
}

/// Compares the conntrack marks of the UDP flows, and what the roster has counted.
fn assert_same_state(tracer: &Tracer) {
    conntrack::for_each(|entry| {
        if entry.reply.protocol == Some(protocol::UDP)
            && let Some(sockets) =
                crate::kernel::netfilter::conntrack_table::socket_pair(&entry.reply)
        {
            let traced = tracer.find_flow(protocol::UDP, sockets).map(|traced| traced.mark);
            assert_eq!(traced, Some(entry.mark), "the mark of {sockets:?}");
        }
    })
    .expect("a dump");
    let summarize = |counters: Vec<FlowCounter>| -> BTreeSet<_> {
        counters.into_iter().map(|counter| (counter.flow, counter.bytes)).collect()
    };
    let real = KernelRoster(SetElementClient::default()).read_counters(FlowSet::all());
    let real = real.map(summarize).unwrap_or_default();
    let traced = tracer.roster_sets(Instant::now()).read_counters(FlowSet::all());
    let traced = traced.map(summarize).unwrap_or_default();
    assert!(real == traced, "only real: {:?}\nonly traced: {:?}", &real - &traced, &traced - &real);
}

/// Returns the fates that occurred.
fn compare(seed: u64) -> BTreeSet<&'static str> {
    let mut generator =
        Generator::new(Role::ALL[seed as usize % Role::ALL.len()], Rng::with_seed(seed));
    let pod = start(generator.role);
    let mut tracer = Tracer::default();
    let mut seen = BTreeSet::new();
    for phase in 0..PHASES {
        pod.kernel.update(|ruleset| generator.change(ruleset));
        assert!(
            pod.runtime.block_on(pod.kernel.reconciled()),
            "{:?}",
            pod.health.check_readiness()
        );
        tracer.install(pod.kernel.status().applied.as_ref().expect("tables"));
        for (packet, origin) in (0..PACKETS_PER_PHASE).flat_map(|_| generator.packets()) {
            let header = Header::parse(&packet).expect("a packet");
            let case = format!("seed {seed}, phase {phase}, from {origin:?}: {header:?}");
            let traced = tracer.trace(&packet, origin, Instant::now()).expect(&case);
            let before = count_fates();
            inject(&pod, &packet, &header, origin).expect(&case);
            let mut real = Vec::new();
            wait_until(&case, || {
                let mut after = count_fates();
                after.retain(|name, packets| before.get(name) != Some(packets));
                real = after.into_keys().map(|(_, name)| name).collect();
                !real.is_empty()
            });
            // Their chains have the same priority, so the order of registration picks the reason.
            let is_tie = traced == Fate::Dropped(Reason::ClosedOutbound)
                && real == [Reason::NetworkPolicyEgress.label()];
            if !is_tie {
                let rules = pod.kernel.desired_rules();
                assert_eq!(real, [counter_name(traced)], "{case}\n{rules:?}");
            }
            seen.insert(counter_name(traced));
        }
        assert_same_state(&tracer);
    }
    seen
}

#[test]
#[ignore = "needs root"]
fn the_tracer_agrees_with_the_kernel() {
    let range = std::env::var("GETVPN_TRACER_SEEDS").unwrap_or_else(|_| "0..16".to_owned());
    let (first, end) = range.split_once("..").expect("a range such as 100..200");
    let [first, end] = [first, end].map(|number| number.parse::<u64>().expect("a seed"));
    let (sender, fates) = std::sync::mpsc::channel();
    for seed in first..end {
        let sender = sender.clone();
        in_new_netns(move || sender.send(compare(seed)).expect("the test waits"));
    }
    let seen: BTreeSet<_> = fates.try_iter().flatten().collect();
    for expected in [
        "encrypted",
        "plaintext",
        "delivered",
        "closed_outbound",
        "closed_inbound",
        "clear_outbound",
        "clear_inbound",
        "network_policy_ingress",
        "not_announced",
        "outsider",
        "unknown_service",
        "connection_reset",
        "hello",
        "announcement",
    ] {
        assert!(seen.contains(expected), "no packet was {expected}: {seen:?}");
    }
}
