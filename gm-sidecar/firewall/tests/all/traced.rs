//! A member whose packets go through the tracer.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use gm_core::ip::flow::SocketPair;
use gm_firewall::layout::TableId;
use gm_firewall::nft::Table;
use gm_firewall::trace::{Fate, Origin, Tracer, packets};
use gm_firewall::{Elements, Rules, Ruleset};

pub(crate) const WIRE: Origin<'_> = Origin::Interface("eth0");
pub(crate) const APPLICATION: Origin<'_> = Origin::Socket(0);

#[derive(Clone)]
pub(crate) struct Member {
    ruleset: Ruleset,
    tracer: Tracer,
    pub(crate) now: Instant,
}

pub(crate) fn address(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

/// Returns a flow from the member's own address to `port` of `peer`.
pub(crate) fn flow_to(peer: IpAddr, port: u16) -> SocketPair {
    let own = address(if peer.is_ipv4() { "10.1.0.9" } else { "fd01::9" });
    SocketPair { source: SocketAddr::new(own, 40_000), destination: SocketAddr::new(peer, port) }
}

impl Member {
    pub(crate) fn new(rules: Rules) -> Self {
        let ruleset = Ruleset::from(rules);
        let mut tracer = Tracer::default();
        tracer.install(&ruleset);
        Self { ruleset, tracer, now: Instant::now() }
    }

    pub(crate) fn rules(&self) -> &Rules {
        &self.ruleset.rules
    }

    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Rules, &mut Elements)) {
        change(Arc::make_mut(&mut self.ruleset.rules), &mut self.ruleset.elements);
        self.tracer.install(&self.ruleset);
    }

    /// Returns a copy in which another program has deleted `table`.
    pub(crate) fn without(&self, table: TableId) -> Self {
        let mut damaged = self.clone();
        damaged.tracer.damage(table, |table| *table = Table::default());
        damaged
    }

    pub(crate) fn trace(&mut self, packet: &[u8], origin: Origin<'_>) -> Fate {
        self.tracer.trace(packet, origin, self.now).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Sends a datagram of an application to port 53 of `peer`.
    pub(crate) fn send(&mut self, peer: IpAddr) -> Fate {
        self.trace(&packets::udp(flow_to(peer, 53), b"secret"), APPLICATION)
    }

    /// Receives a datagram on the flow of [`Self::send`].
    pub(crate) fn receive(&mut self, peer: IpAddr, origin: Origin<'_>) -> Fate {
        self.trace(&packets::udp(flow_to(peer, 53).reversed(), b"secret"), origin)
    }
}
