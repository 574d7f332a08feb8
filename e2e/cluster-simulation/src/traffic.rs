//! Opens connections and sends packets, and checks each packet that leaves unencrypted.

use std::net::{IpAddr, SocketAddr};

use crds::feed::MigrationStep::InboundOnly;
use gm_core::ip::protocol::TCP;
use gm_feed::Peer;
use gm_firewall::Reason;
use gm_firewall::nft::fields::ACK;
use gm_firewall::trace::{Fate, Origin};

use crate::exceptions::Route;
use crate::kernel::{Connection, History};
use crate::manifests::PORT;
use crate::network::Segment;
use crate::{Invariant, World};

const MAX_CONNECTIONS: usize = 4;
/// Time for which TCP retransmits.
const RETRANSMISSION_SECONDS: u64 = 900;
/// Time after which conntrack forgets a half-closed connection.
const CONNTRACK_SECONDS: u64 = 60;

impl World {
    pub(crate) fn send_traffic(&mut self) {
        let running = self.list_running();
        for &index in &running {
            let namespace = &self.namespaces[self.pods[index].namespace];
            if self.cx.chance(namespace.activity) {
                let peer = self.cx.rng.choice(&running).filter(|peer| **peer != index);
                peer.into_iter().for_each(|peer| self.connect(index, *peer));
                let service = self.cx.rng.usize(..self.namespaces.len());
                self.call_service(index, service);
                self.check_public_exception(index);
            }
            for position in (0..self.pods[index].kernel.connections.len()).rev() {
                let Connection { pair, ref history } =
                    self.pods[index].kernel.connections[position];
                if history.next_packet <= self.cx.now && !self.send_data(index, position) {
                    self.pods[index].kernel.close(pair);
                }
            }
        }
    }

    fn connect(&mut self, client: usize, server: usize) {
        let to = self.pods[server].address;
        let segment = self.new_connection(client, to, PORT);
        let sent = self.send(client, segment, Origin::Socket(0));
        self.check_limit(client, self.pods[server].namespace, to, Route::Server(server), sent);
        if sent == Fate::Plaintext {
            self.check_plaintext(client, self.pods[server].namespace, to, Route::Server(server));
        }
        let is_full = |pod: usize| self.pods[pod].kernel.connections.len() >= MAX_CONNECTIONS;
        let has_room = !is_full(client) && !is_full(server);
        if self.deliver(client, segment, sent).is_none() || !has_room {
            return self.abandon(client, segment);
        }
        let pair = segment.sockets;
        for (own, peer, pair) in [(client, server, pair), (server, client, pair.reversed())] {
            let history = History {
                peer,
                next_packet: self.cx.now,
                last_delivered: self.cx.now,
                is_half_closed: self.cx.rng.bool(),
                is_protected: false,
                was_on_roster: false,
                has_lost_peer: false,
            };
            self.pods[own].kernel.connections.push(Connection { pair, history });
        }
    }

    /// Returns the endpoints that `client` would use for the Service of `namespace`, unless it
    /// leaves the Service to the node.
    pub(crate) fn list_translated(&self, client: usize, namespace: usize) -> Option<&[SocketAddr]> {
        let address = Some(self.namespaces[namespace].service_address);
        let mut frontends = self.pods[client].kernel.ruleset()?.elements.frontends.iter();
        Some(&frontends.find(|(frontend, _)| frontend.address == address)?.1.slots)
    }

    fn call_service(&mut self, client: usize, namespace: usize) {
        let translated = self.list_translated(client, namespace);
        let is_translated = translated.is_some();
        let endpoints: Vec<IpAddr> = match translated {
            Some(slots) => slots.iter().map(SocketAddr::ip).collect(),
            None => {
                let listed = self.endpoints.published.get(&namespace).into_iter().flatten();
                listed.filter(|(_, is_ready)| *is_ready).map(|(address, _)| *address).collect()
            }
        };
        let Some(to) = self.cx.rng.choice(endpoints).filter(|to| *to != self.pods[client].address)
        else {
            return;
        };
        let (destination, origin) = if is_translated {
            (to, Origin::Translated)
        } else {
            (self.namespaces[namespace].service_address, Origin::Socket(0))
        };
        let segment = self.new_connection(client, destination, PORT);
        let sent = self.send(client, segment, origin);
        self.check_limit(client, namespace, to, Route::Service, sent);
        if sent == Fate::Plaintext {
            self.check_plaintext(client, namespace, to, Route::Service);
        }
        self.pods[client].kernel.close(segment.sockets);
    }

    /// Returns whether the connection stays open.
    fn send_data(&mut self, index: usize, position: usize) -> bool {
        let cx = &mut self.cx;
        let kernel = &mut self.pods[index].kernel;
        let Connection { pair, ref mut history } = kernel.connections[position];
        let peer = history.peer;
        let is_stuck = cx.has_passed(history.last_delivered, CONNTRACK_SECONDS);
        history.next_packet = if is_stuck { cx.after(10.0, 40.0) } else { cx.after(0.5, 6.0) };
        if is_stuck && history.is_half_closed {
            kernel.tracer.forget_flow(TCP, pair);
        }
        if cx.has_passed(history.last_delivered, RETRANSMISSION_SECONDS) {
            return false;
        }
        let to = pair.destination.ip();
        let is_listed = match kernel.peer(to) {
            Some(Peer::Member(step)) => step > InboundOnly,
            peer => peer == Some(Peer::Former),
        };
        let segment = Segment { sockets: pair, flag: ACK };
        let sent = self.send(index, segment, Origin::Socket(0));
        let is_server = pair.source.port() == PORT;
        let route = if is_server { Route::Client(peer) } else { Route::Server(peer) };
        self.check_limit(index, self.pods[peer].namespace, to, route, sent);
        let history = &mut self.pods[index].kernel.connections[position].history;
        match sent {
            Fate::Rejected(Reason::ConnectionReset) => {
                self.cx.record("a member resets a connection", format_args!("{pair:?}"));
                return false;
            }
            Fate::Encrypted => {
                history.is_protected |= is_listed;
                history.was_on_roster |= is_listed;
            }
            Fate::Plaintext if history.is_protected => {
                let detail = self.describe_packet(index, to, Some(peer));
                self.cx.fail(Invariant::EncryptedFlowsStayEncrypted, detail);
            }
            Fate::Plaintext => self.check_plaintext(index, self.pods[peer].namespace, to, route),
            _ => {}
        }
        let Some(owner) = self.deliver(index, segment, sent) else {
            return true;
        };
        let receiver = &mut self.pods[owner].kernel;
        if receiver.connections.iter().all(|other| other.pair != pair.reversed()) {
            receiver.close(pair.reversed());
            return false;
        }
        self.pods[index].kernel.connections[position].history.last_delivered = self.cx.now;
        self.cx.chance(0.97)
    }

    /// Checks a packet that is meant for a pod of `namespace`.
    fn check_plaintext(&mut self, from: usize, namespace: usize, to: IpAddr, route: Route) {
        let sender = &self.pods[from];
        let is_checked =
            |index| self.is_migrated(index) && !self.namespaces[index].has_left_out_pod;
        if !(is_checked(sender.namespace) && is_checked(namespace)) {
            return;
        }
        if let Some(exception) = self.find_exception(from, namespace, to, route) {
            return self
                .cx
                .record(exception, format_args!("{} to {to}", self.pods[from].name.name));
        }
        let detail = self.describe_packet(from, to, route.peer());
        self.cx.fail(Invariant::MigratedMeansNoPlaintext, detail);
    }

    pub(crate) fn describe_packet(&self, from: usize, to: IpAddr, peer: Option<usize>) -> String {
        let describe = |index: usize| {
            let pod = &self.pods[index];
            let node = &self.nodes[pod.node];
            let notes = [
                (!node.is_connected(self.cx.now), ", cut off"),
                (node.marks_pods_at.is_some(), ", node unready"),
            ];
            let notes: String =
                notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect();
            format!(
                "{} ({:?}, {:?} for {:?}{notes})",
                pod.name.name,
                pod.kind,
                pod.phase,
                self.cx.now - pod.phase_since
            )
        };
        let kernel = &self.pods[from].kernel;
        let rules = (kernel.step(), kernel.peer(to));
        let receiver = peer.map_or("a Service".to_owned(), describe);
        format!("{} sends plaintext to {receiver} at {to}, with {rules:?}", describe(from))
    }
}
