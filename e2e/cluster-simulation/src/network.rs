//! Carries a packet through the sender's rules, the network, and the receiver's rules.

use std::net::IpAddr;

use crds::announcements::AnnouncementStep;
use gm_core::announcements::MAGIC;
use gm_core::ip::flow::SocketPair;
use gm_firewall::Reason;
use gm_firewall::layout::Mark;
use gm_firewall::nft::Symbol;
use gm_firewall::nft::fields::SYN;
use gm_firewall::trace::{Fate, Origin, packets};

use crate::{Invariant, World};

pub(crate) const INTERFACE: &str = "eth0";
const WINDOW: u16 = 64_000;

/// A TCP segment without data.
#[derive(Clone, Copy)]
pub(crate) struct Segment {
    pub(crate) sockets: SocketPair,
    pub(crate) flag: Symbol,
}

impl World {
    /// Returns the first segment of a new connection from the pod `client`.
    pub(crate) fn new_connection(&mut self, client: usize, to: IpAddr, port: u16) -> Segment {
        let source_port = 20_000 + (self.cx.new_id() % 40_000) as u16;
        let source = (self.pods[client].address, source_port).into();
        Segment { sockets: SocketPair { source, destination: (to, port).into() }, flag: SYN }
    }

    pub(crate) fn trace(&mut self, pod: usize, packet: &[u8], origin: Origin<'_>) -> Fate {
        let pod = &mut self.pods[pod];
        let result = pod.kernel.tracer.trace(packet, origin, self.cx.now);
        let fate = result.unwrap_or_else(|error| panic!("{}: {error}", pod.name.name));
        if fate == Fate::Dropped(Reason::ClearOutbound) {
            let detail = format!("{} drops a packet instead of encrypting it", pod.name.name);
            self.cx.fail(Invariant::TablesAgree, detail);
        }
        fate
    }

    /// Returns how a segment leaves its pod.
    pub(crate) fn send(&mut self, from: usize, segment: Segment, origin: Origin<'_>) -> Fate {
        self.trace(from, &packets::tcp(segment.sockets, &[segment.flag], WINDOW), origin)
    }

    /// Returns the pod that accepts a segment, which has left the pod `from` as `sent`.
    pub(crate) fn deliver(&mut self, from: usize, segment: Segment, sent: Fate) -> Option<usize> {
        let owner = self.find_owner(segment.sockets.destination.ip())?;
        let origin = match sent {
            Fate::Plaintext => Origin::Interface(INTERFACE),
            Fate::Encrypted if self.can_decrypt(from, owner) && !self.is_blocked(from, owner) => {
                self.record_exchange(from, owner);
                Origin::Decrypted
            }
            Fate::Encrypted => {
                self.record_failure(from, owner);
                return None;
            }
            _ => return None,
        };
        if sent == Fate::Encrypted
            && segment.flag == SYN
            && self.pods[from].filters.announcements >= Some(AnnouncementStep::Announcing)
        {
            self.announce(from, owner, segment.sockets);
        }
        let packet = packets::tcp(segment.sockets, &[segment.flag], WINDOW);
        let is_delivered = self.trace(owner, &packet, origin) == Fate::Delivered;
        if sent == Fate::Plaintext {
            self.record_plaintext(from, owner, is_delivered);
        }
        is_delivered.then_some(owner)
    }

    /// Sends the unencrypted copy of a SYN to which the network applies its policies.
    fn announce(&mut self, from: usize, to: usize, sockets: SocketPair) {
        let packet = packets::tcp(sockets, &[SYN], MAGIC);
        if self.trace(from, &packet, Origin::Socket(Mark::own(None).value)) == Fate::Plaintext
            && self.network_allows(to, sockets.destination.port())
            && self.trace(to, &packet, Origin::Interface(INTERFACE)) == Fate::Delivered
        {
            let detail =
                format!("{} passes an announcement to its application", self.pods[to].name.name);
            self.cx.fail(Invariant::SettingsDoOnlyWhatTheySay, detail);
        }
    }

    /// Ends a connection attempt in both kernels.
    pub(crate) fn abandon(&mut self, client: usize, segment: Segment) {
        self.pods[client].kernel.close(segment.sockets);
        if let Some(owner) = self.find_owner(segment.sockets.destination.ip()) {
            self.pods[owner].kernel.close(segment.sockets.reversed());
        }
    }

    /// Returns how a new connection leaves `client`, and whether `server` accepts it.
    pub(crate) fn try_connection(
        &mut self,
        client: usize,
        server: usize,
        port: u16,
    ) -> (Fate, bool) {
        let segment = self.new_connection(client, self.pods[server].address, port);
        let sent = self.send(client, segment, Origin::Socket(0));
        let is_accepted = self.deliver(client, segment, sent).is_some();
        self.abandon(client, segment);
        (sent, is_accepted)
    }
}
