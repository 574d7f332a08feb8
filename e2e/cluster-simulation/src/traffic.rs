//! Opens connections and sends packets, and checks each packet that leaves unencrypted.

use std::net::{IpAddr, SocketAddr};

use crds::feed::FORMER_MEMBER_TIMEOUT;
use crds::feed::MigrationStep::InboundOnly;
use gm_core::feed::Peer;
use gm_core::ip::flow::SocketPair;
use operator_core::workload::Kind;

use crate::kernel::{Connection, History, Verdict};
use crate::manifests::PORT;
use crate::pod::{Phase, Pod};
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
            }
            for connection in (0..self.pods[index].kernel.connections.len()).rev() {
                if self.pods[index].kernel.connections[connection].history.next_packet
                    <= self.cx.now
                    && !self.send_data(index, connection)
                {
                    self.pods[index].kernel.connections.remove(connection);
                }
            }
        }
    }

    /// Returns the pod that accepts a packet, and whether its flow gets the mark there.
    fn deliver(&mut self, from: usize, to: IpAddr, verdict: Verdict) -> Option<(usize, bool)> {
        self.count_packet(from, to, verdict);
        let source = self.pods[from].address;
        let owner = self.find_owner(to)?;
        let is_marked = match verdict {
            Verdict::Plaintext
                if self.pods[owner].kernel.accepts_plaintext(source, self.cx.now) =>
            {
                false
            }
            Verdict::Encrypted if self.can_decrypt(from, owner) => {
                self.pods[owner].kernel.receive_encrypted(source, self.cx.now)
            }
            _ => return None,
        };
        self.pods[owner].kernel.peers.insert(source);
        Some((owner, is_marked))
    }

    fn connect(&mut self, client: usize, server: usize) {
        let to = self.pods[server].address;
        let verdict = self.pods[client].kernel.send(to, None, self.cx.now);
        if verdict == Verdict::Plaintext {
            self.check_plaintext(client, self.pods[server].namespace, to, Some(server));
        }
        let Some((_, is_marked)) = self.deliver(client, to, verdict) else {
            return;
        };
        if [client, server]
            .iter()
            .any(|pod| self.pods[*pod].kernel.connections.len() >= MAX_CONNECTIONS)
        {
            return;
        }
        let port = 1024 + self.cx.new_id() as u16 % 60_000;
        let pair = SocketPair {
            source: (self.pods[client].address, port).into(),
            destination: (to, PORT).into(),
        };
        for (own, peer, pair) in [(client, server, pair), (server, client, pair.reversed())] {
            let kernel = &mut self.pods[own].kernel;
            let is_from_former = kernel.enforced().is_some_and(|rules| {
                rules.peers.get(&pair.destination.ip()) == Some(&Peer::Former)
            });
            kernel.connections.push(Connection {
                pair,
                is_marked_encrypted: own == server && is_marked,
                is_with_new_owner: own == server && is_from_former && verdict == Verdict::Plaintext,
                history: History {
                    peer,
                    next_packet: self.cx.now,
                    last_delivered: self.cx.now,
                    is_half_closed: self.cx.rng.bool(),
                    is_protected: false,
                    was_on_roster: false,
                    has_lost_peer: false,
                },
            });
        }
    }

    /// Returns the endpoints that `client` would use for the Service of `namespace`, unless it
    /// leaves the Service to the node.
    pub(crate) fn list_translated(&self, client: usize, namespace: usize) -> Option<&[SocketAddr]> {
        let address = Some(self.namespaces[namespace].service_address);
        let mut frontends = self.pods[client].kernel.enforced()?.frontends.iter();
        Some(&frontends.find(|(frontend, _)| frontend.address == address)?.1.slots)
    }

    fn call_service(&mut self, client: usize, namespace: usize) {
        let address = self.namespaces[namespace].service_address;
        let is_blocked = |rules: &gm_core::feed::DesiredState| {
            !rules.passed.contains(&address) && !rules.service_networks.is_empty()
        };
        let translated = self
            .list_translated(client, namespace)
            .map(|slots| Vec::from_iter(slots.iter().map(SocketAddr::ip)));
        let is_translated = translated.is_some();
        let endpoints = translated.unwrap_or_else(|| {
            let listed = self
                .endpoints
                .published
                .get(&namespace)
                .filter(|_| !self.pods[client].kernel.enforced().is_some_and(is_blocked));
            listed
                .into_iter()
                .flatten()
                .filter(|(_, is_ready)| *is_ready)
                .map(|(address, _)| *address)
                .collect()
        });
        let Some(to) = self.cx.rng.choice(endpoints).filter(|to| *to != self.pods[client].address)
        else {
            return;
        };
        if !is_translated
            || self.pods[client].kernel.send(to, None, self.cx.now) == Verdict::Plaintext
        {
            self.check_plaintext(client, namespace, to, None);
        }
    }

    /// Returns whether the connection stays open.
    fn send_data(&mut self, index: usize, position: usize) -> bool {
        let cx = &mut self.cx;
        let kernel = &mut self.pods[index].kernel;
        let Connection { pair, history, is_marked_encrypted, is_with_new_owner } =
            &mut kernel.connections[position];
        let pair = *pair;
        let peer = history.peer;
        let is_stuck = cx.has_passed(history.last_delivered, CONNTRACK_SECONDS);
        history.next_packet = if is_stuck { cx.after(10.0, 40.0) } else { cx.after(0.5, 6.0) };
        if is_stuck && history.is_half_closed {
            *is_marked_encrypted = false;
            *is_with_new_owner = false;
        }
        if cx.has_passed(history.last_delivered, RETRANSMISSION_SECONDS) {
            return false;
        }
        let to = pair.destination.ip();
        let verdict = kernel.send(to, Some(position), cx.now);
        let is_listed = kernel.rules.as_ref().is_some_and(
            |rules| matches!(rules.peers.get(&to), Some(Peer::Member(step)) if *step > InboundOnly),
        );
        let history = &mut kernel.connections[position].history;
        match verdict {
            Verdict::Reset => {
                cx.record("a member resets a connection", format_args!("{pair:?}"));
                return false;
            }
            Verdict::Encrypted => {
                history.is_protected |= is_listed;
                history.was_on_roster |= is_listed;
            }
            Verdict::Plaintext if history.is_protected => {
                let detail = self.describe_packet(index, to, Some(peer));
                self.cx.fail(Invariant::EncryptedFlowsStayEncrypted, detail);
            }
            Verdict::Plaintext => {
                self.check_plaintext(index, self.pods[peer].namespace, to, Some(peer))
            }
        }
        let Some((owner, is_marked)) = self.deliver(index, to, verdict) else {
            return true;
        };
        let mut ends = self.pods[owner].kernel.connections.iter_mut();
        let Some(other) = ends.find(|other| other.pair == pair.reversed()) else {
            return false;
        };
        other.is_marked_encrypted |= is_marked;
        self.pods[index].kernel.connections[position].history.last_delivered = self.cx.now;
        self.cx.chance(0.97)
    }

    /// Checks a packet that is meant for a pod of `namespace`. `peer` is `None` for a Service.
    fn check_plaintext(&mut self, from: usize, namespace: usize, to: IpAddr, peer: Option<usize>) {
        let sender = &self.pods[from];
        let is_checked =
            |index| self.is_migrated(index) && !self.namespaces[index].has_left_out_pod;
        if !(is_checked(sender.namespace) && is_checked(namespace)) {
            return;
        }
        if let Some(exception) = self.find_exception(from, namespace, to, peer) {
            return self
                .cx
                .record(exception, format_args!("{} to {to}", self.pods[from].name.name));
        }
        let detail = self.describe_packet(from, to, peer);
        self.cx.fail(Invariant::MigratedMeansNoPlaintext, detail);
    }

    fn describe_packet(&self, from: usize, to: IpAddr, peer: Option<usize>) -> String {
        let describe = |index: usize| {
            let pod = &self.pods[index];
            let node = &self.nodes[pod.node];
            let notes = [
                (!node.is_connected(self.cx.now), ", cut off"),
                (node.marks_pods_at.is_some(), ", node unready"),
            ];
            let notes = String::from_iter(
                notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)),
            );
            format!(
                "{} ({:?}, {:?} for {:?}{notes})",
                pod.name.name,
                pod.kind,
                pod.phase,
                self.cx.now - pod.phase_since
            )
        };
        let rules =
            self.pods[from].kernel.enforced().map(|rules| (rules.step, rules.peers.get(&to)));
        let receiver = peer.map_or("a Service".to_owned(), describe);
        format!("{} sends plaintext to {receiver} at {to}, with {rules:?}", describe(from))
    }

    /// Returns the entry of `docs/reference/plaintext.md` that allows a packet.
    fn find_exception(
        &self,
        from: usize,
        namespace: usize,
        to: IpAddr,
        peer: Option<usize>,
    ) -> Option<&'static str> {
        let sender = &self.pods[from];
        let holders = || self.pods.iter().filter(|pod| pod.address == to);
        let recency = |pod: &&Pod| (pod.has_network(), pod.phase_since);
        let last_owner = holders().max_by_key(recency)?;
        let endpoints = || holders().filter(|pod| pod.namespace == namespace);
        // A sender without the feed still means the endpoint that it knew.
        let outdated =
            endpoints().filter(|pod| pod.kind == Kind::Outsider && !self.has_fresh_feed(sender));
        let receiver = match peer {
            Some(peer) => &self.pods[peer],
            None => (outdated.max_by_key(recency)).or_else(|| endpoints().max_by_key(recency))?,
        };
        let is_gone = receiver.phase == Phase::Stopped;
        let is_forgotten = self.cx.now >= receiver.phase_since + FORMER_MEMBER_TIMEOUT
            || !self.operator.seen_by_leader.borrow().contains(&receiver.name.uid);
        let is_behind = !self.has_fresh_feed(sender) || !self.has_settled_leader();
        let mut neighbours = self.pods.iter().filter(|pod| pod.namespace == namespace);
        let is_empty = neighbours.all(|pod| pod.phase != Phase::Running || pod.is_abandoned);
        if sender.is_abandoned || receiver.is_abandoned {
            Some("allowed: a pod was deleted on an unready node")
        } else if !self.is_migrated(last_owner.namespace) || (is_gone && receiver.has_lost_address)
        {
            Some("allowed: another pod has got the address")
        } else if is_gone
            && sender.kernel.enforced().is_some_and(|rules| {
                rules.step > InboundOnly && rules.peers.get(&to) == Some(&Peer::Former)
            })
        {
            Some("allowed: an outsider has connected from an address that was still blocked")
        } else if is_gone && (is_behind || is_empty) {
            Some("allowed: the sender has not yet learned that an unencrypted pod has gone")
        } else if is_gone && is_forgotten && (peer.is_some() || receiver.kind != Kind::Outsider) {
            Some("allowed: the leader did not see the pod leave")
        } else if sender.namespace != receiver.namespace && sender.was_skipped {
            Some("allowed: a migration has skipped the sender")
        } else if sender.fresh_at < receiver.phase_since
            && sender
                .kernel
                .enforced()
                .is_some_and(|rules| rules.peers.get(&to) == Some(&Peer::Member(InboundOnly)))
        {
            Some("allowed: the sender still lists the address for an earlier member at InboundOnly")
        } else if !is_gone
            && sender.down_since.is_some_and(|since| since <= receiver.phase_since)
            && !self.has_fresh_feed(sender)
        {
            Some("allowed: the receiver has started while the sender's member was down")
        } else if receiver.down_since.is_some()
            && !self.has_fresh_feed(sender)
            && (sender.kernel.enforced()).is_none_or(|rules| rules.peers.get(&to).is_none())
        {
            Some("allowed: the receiver's member has restarted, and sends no hellos")
        } else {
            None
        }
    }
}
