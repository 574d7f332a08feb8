//! Does the I/O for [`gm_core::announcements`].

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use crds::announcements::AnnouncementStep;
use gm_core::announcements::{AnnouncedFlow, HoldQueue};
use gm_core::ip::coalesce::GsoSupport;
use gm_firewall::Firewall;
use gm_firewall::layout::TableId;
use gm_firewall::nft::TableName;
use gm_firewall::rules::announcements;
use socket2::{Domain, Protocol, Socket, Type};

use super::tun_writer::{DeliveryStats, write_packets_to_tun};
use crate::kernel::netfilter::set_elements::SetElementClient;

/// What the packet threads do about announcements.
#[derive(Default)]
pub(super) struct Announcements {
    /// Present while the member announces.
    pub(super) sockets: Option<RawSockets>,
    /// The table that remembers announcements. Present while the member checks.
    pub(super) table: Option<TableName>,
}

impl Announcements {
    /// Also returns the error if the member cannot announce. It takes the rest of the step anyway.
    pub(super) fn new(step: AnnouncementStep, firewall: &Firewall) -> (Self, io::Result<()>) {
        let (sockets, result) = match RawSockets::open(firewall.mark.value) {
            Ok(sockets) => (Some(sockets), Ok(())),
            Err(error) => (None, Err(error)),
        };
        let checks = step >= AnnouncementStep::Checking;
        let announcements = Self {
            sockets: sockets.filter(|_| step >= AnnouncementStep::Announcing),
            table: checks.then(|| TableId::Roster.name(&firewall.member)),
        };
        (announcements, result)
    }
}

/// Sockets that send whole IP packets, and receive nothing.
pub(super) struct RawSockets {
    ipv4: Socket,
    /// `None` if the kernel has no IPv6.
    ipv6: Option<Socket>,
}

impl RawSockets {
    fn open(mark: u32) -> io::Result<Self> {
        let open = |domain| {
            let protocol = Protocol::from(libc::IPPROTO_RAW);
            let socket = Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?;
            socket.set_mark(mark).map(|()| socket)
        };
        Ok(Self { ipv4: open(Domain::IPV4)?, ipv6: open(Domain::IPV6).ok() })
    }

    /// A failure is like a loss on the path: the receiver drops the flow, and counts that.
    pub(super) fn send(&self, destination: IpAddr, packet: &[u8]) {
        let socket = match destination {
            IpAddr::V4(_) => Some(&self.ipv4),
            IpAddr::V6(_) => self.ipv6.as_ref(),
        };
        let to = SocketAddr::new(destination, 0).into();
        if let Some(Err(error)) = socket.map(|socket| socket.send_to(packet, &to)) {
            tracing::debug!(%destination, %error, "cannot announce a flow");
        }
    }
}

/// The decrypted packets of one thread that wait for their announcement.
#[derive(Default)]
pub(super) struct HeldPackets {
    queue: HoldQueue,
    client: SetElementClient,
}

impl HeldPackets {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// See [`HoldQueue::hold`].
    #[inline]
    pub(super) fn hold(&mut self, table: &TableName, packet: &[u8], now: Instant) -> bool {
        let client = &mut self.client;
        self.queue.hold(packet, now, |flow| look_up(client, table, flow))
    }

    /// See [`HoldQueue::release`]. Without a table, no packet waits any longer.
    pub(super) fn release(
        &mut self,
        table: Option<&TableName>,
        tun: &OwnedFd,
        now: Instant,
    ) -> DeliveryStats {
        let mut delivered = DeliveryStats::default();
        let deliver = |packet: &[u8]| {
            let whole = 0..packet.len();
            delivered += write_packets_to_tun(tun, GsoSupport::default(), packet, &[whole]);
        };
        let client = &mut self.client;
        match table {
            Some(table) => self.queue.release(now, |flow| look_up(client, table, flow), deliver),
            None => self.queue.drain(deliver),
        }
        delivered
    }
}

fn look_up(client: &mut SetElementClient, table: &TableName, flow: AnnouncedFlow) -> Duration {
    let (set, key) = announcements::locate(flow);
    match client.find_element(table, set, &key) {
        Ok(element) => element.map_or(Duration::ZERO, |element| element.expires_in),
        // Waiting would not help, and the kernel checks the packet anyway.
        Err(_) => Duration::MAX,
    }
}
