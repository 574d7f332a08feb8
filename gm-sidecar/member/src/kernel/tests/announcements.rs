use std::net::{SocketAddr, UdpSocket};

use crds::announcements::{AnnouncementSettings, AnnouncementStep};
use gm_core::announcements::{AnnouncedFlow, Announcer, LIFETIME};
use gm_core::ip::{checksum, protocol};
use gm_firewall::Reason;
use gm_firewall::layout::TableId;
use gm_firewall::nft::TableName;
use gm_firewall::rules::announcements::locate;
use socket2::{Domain, Protocol, Socket, Type};

use crate::kernel::netfilter::set_elements::SetElementClient;
use crate::kernel::netfilter::{connect, messages};
use crate::test_support::test_netns::{in_new_netns, nft};
use crate::test_support::test_pod::{OWN, TestPod, address};

const MEMBERS: [&str; 2] = ["10.1.0.2", "fd01::1"];
const OUTSIDER: &str = "10.1.0.3";
const PORT: u16 = 80;

/// Builds a packet to the pod's [`PORT`]. A TCP segment is a SYN.
fn build_packet(from: &str, protocol: u8, port: u16) -> Vec<u8> {
    let mut transport = [port, PORT].map(u16::to_be_bytes).concat();
    let checksum_at = if protocol == protocol::TCP {
        transport.extend([0, 0, 0, 7, 0, 0, 0, 0, 0x50, 2, 1, 0, 0, 0, 0, 0]);
        16
    } else {
        transport.extend([0, 12, 0, 0, 1, 2, 3, 4]);
        6
    };
    let length = transport.len() as u8;
    let octets = |text| match address(text) {
        std::net::IpAddr::V4(address) => address.octets().to_vec(),
        std::net::IpAddr::V6(address) => address.octets().to_vec(),
    };
    let (mut header, to) = if address(from).is_ipv4() {
        (vec![0x45, 0, 0, 20 + length, 0, 0, 0, 0, 64, protocol, 0, 0], OWN)
    } else {
        (vec![0x60, 0, 0, 0, 0, length, protocol, 64], "fd01::9")
    };
    let addresses = [from, to].map(octets).concat();
    let sum = checksum::pseudo_header_sum(&addresses, protocol, transport.len());
    let sum = checksum::finish(sum + checksum::sum(&transport));
    transport[checksum_at..][..2].copy_from_slice(&sum);
    header.extend(addresses);
    if to == OWN {
        let sum = checksum::finish(checksum::sum(&header));
        header[10..12].copy_from_slice(&sum);
    }
    [header, transport].concat()
}

struct Receiver(TestPod);

impl Receiver {
    fn start(step: AnnouncementStep) -> Self {
        let mut pod = TestPod::start(&MEMBERS);
        pod.set_announcements(Some(AnnouncementSettings::new(step)));
        nft("table inet delivered { counter passed { }; chain c { \
             type filter hook input priority 1000; th dport 80 counter name passed; }; }");
        Self(pod)
    }

    fn count(table: &str, counter: &str) -> u64 {
        let counts = connect().and_then(|socket| messages::read_packet_counts(&socket, table));
        counts.expect("counters").get(counter).copied().unwrap_or(0)
    }

    fn roster(&self) -> TableName {
        TableId::Roster.name(&self.0.kernel.desired_rules().firewall.member)
    }

    /// Sends the announcement of `packet` over the wire, and waits until it has been consumed.
    fn announce(&self, packet: &[u8]) {
        let consumed = || Self::count(&self.roster().name, Reason::Announcement.label());
        let before = (consumed(), Self::count("delivered", "passed"));
        Announcer::default().handle_packet(packet, runtime::clock::now(), |to, bytes| {
            let to = SocketAddr::new(to, 0);
            let raw = Some(Protocol::from(libc::IPPROTO_RAW));
            let socket = self.0.far_away(|| Socket::new(Domain::for_address(to), Type::RAW, raw));
            let sent = socket.and_then(|socket| socket.send_to(bytes, &to.into()));
            sent.expect("sent");
        });
        while consumed() == before.0 {
            assert_eq!(Self::count("delivered", "passed"), before.1);
            std::thread::yield_now();
        }
    }

    /// Returns whether a decrypted packet passes all rules.
    fn accepts(&self, packet: &[u8]) -> bool {
        let before = Self::count("delivered", "passed");
        self.0.deliver(packet);
        Self::count("delivered", "passed") > before
    }
}

#[test]
#[ignore = "needs root"]
fn an_announcement_admits_only_its_own_flow_and_a_syn_uses_it_up() {
    in_new_netns(|| {
        let mut receiver = Receiver::start(AnnouncementStep::Checking);
        for (from, protocol) in MEMBERS.into_iter().flat_map(|from| [(from, 6), (from, 17)]) {
            let packet = build_packet(from, protocol, 5000);
            assert!(!receiver.accepts(&packet));
            receiver.announce(&packet);
            receiver.0.restart(|_| ());
            assert!(!receiver.accepts(&build_packet(from, protocol, 5001)));
            assert!(receiver.accepts(&packet), "{from} {protocol}");
            assert_eq!(receiver.accepts(&packet), protocol == protocol::UDP);
            receiver.announce(&packet);
            assert!(receiver.accepts(&packet));
        }
        let counted = |reason: Reason| Receiver::count(&receiver.roster().name, reason.label());
        assert_eq!(counted(Reason::NotAnnounced), 10);
        receiver.0.read_statistics();
        let status = receiver.0.kernel.status();
        assert_eq!(status.statistics.plaintext_senders().count(), 0);
    });
}

#[test]
#[ignore = "needs root"]
fn only_the_announcements_of_members_are_remembered_and_they_expire() {
    in_new_netns(|| {
        let receiver = Receiver::start(AnnouncementStep::Listening);
        for (from, is_remembered) in [(MEMBERS[0], true), (OUTSIDER, false)] {
            let packet = build_packet(from, protocol::UDP, 5000);
            receiver.announce(&packet);
            let sockets = gm_core::ip::flow::SocketPair {
                source: (address(from), 5000).into(),
                destination: (address(OWN), PORT).into(),
            };
            let protocol = protocol::UDP;
            let (set, key) = locate(AnnouncedFlow { protocol, sockets });
            let found = SetElementClient::default().find_element(&receiver.roster(), set, &key);
            let time_left = found.expect("a response").map(|found| found.expires_in);
            let expires = time_left.is_some_and(|left| !left.is_zero() && left <= LIFETIME);
            assert_eq!(expires, is_remembered, "{from}");
        }
        assert!(receiver.accepts(&build_packet(MEMBERS[0], protocol::TCP, 5001)));
    });
}

#[test]
#[ignore = "needs root"]
fn a_response_needs_an_announcement_unless_its_flow_is_older_than_the_check() {
    in_new_netns(|| {
        let mut receiver = Receiver::start(AnnouncementStep::Announcing);
        let socket = UdpSocket::bind((OWN, PORT)).expect("a socket");
        socket.send_to(b"old", (MEMBERS[0], 5000)).expect("sent");
        let checking = AnnouncementSettings::new(AnnouncementStep::Checking);
        receiver.0.set_announcements(Some(checking));
        socket.send_to(b"new", (MEMBERS[0], 5001)).expect("sent");

        let [old, new] = [5000, 5001].map(|port| build_packet(MEMBERS[0], protocol::UDP, port));
        assert!(receiver.accepts(&old) && !receiver.accepts(&new));
        receiver.announce(&new);
        assert!(receiver.accepts(&new));
        nft(&format!("flush set {} announced_ipv4", receiver.roster()));
        assert!(receiver.accepts(&new));
    });
}

#[test]
#[ignore = "needs root"]
fn other_protocols_pass_only_if_they_are_listed_but_icmp_errors_do() {
    const EXPERIMENTAL: u8 = 254;
    in_new_netns(|| {
        let mut receiver = Receiver::start(AnnouncementStep::Checking);
        let packet = build_packet(MEMBERS[0], EXPERIMENTAL, 5000);
        assert!(!receiver.accepts(&packet));

        let socket = UdpSocket::bind((OWN, PORT)).expect("a socket");
        socket.connect((MEMBERS[0], 5000)).expect("connected");
        socket.send(b"1234").expect("sent");
        let quoted =
            crate::test_support::test_pod::udp_packet((OWN, PORT), (MEMBERS[0], 5000), b"");
        let mut error = build_packet(MEMBERS[0], protocol::ICMP, 0)[..20].to_vec();
        error.extend([&[3, 3, 0, 0, 0, 0, 0, 0], &quoted[..]].concat());
        (error[3], error[10], error[11]) = (56, 0, 0);
        for (range, at) in [(0..20, 10), (20..56, 22)] {
            let sum = checksum::finish(checksum::sum(&error[range]));
            error[at..][..2].copy_from_slice(&sum);
        }
        receiver.0.deliver(&error);
        assert!(socket.take_error().expect("a socket").is_some());

        let mut settings = AnnouncementSettings::new(AnnouncementStep::Checking);
        settings.allowed_protocols.insert(EXPERIMENTAL);
        receiver.0.set_announcements(Some(settings));
        assert!(receiver.accepts(&packet));
    });
}
