//! The simulation's event loop. It processes all pending messages and then advances the clock to
//! the next timer.

use std::time::Duration;

use crds::policy::SignatureAlgorithm;
use gikev2::Transmit;
use keyserver_core::audit::AuditEvent;
use keyserver_core::server::Role;
use keyserver_core::state::command::Command;

use super::{Member, Router, World, ed25519_key, rsa_key, server_address};

impl World {
    /// Processes all pending messages and log entries without advancing the clock.
    pub(crate) fn settle(&mut self) {
        for _ in 0..100_000 {
            if !self.step() {
                self.check_invariants();
                return;
            }
        }
        panic!("the simulation did not become idle");
    }

    /// Advances the clock by `duration` and fires timers in order.
    pub(crate) fn advance(&mut self, duration: Duration) {
        let end = self.now + duration;
        for _ in 0..50_000 {
            self.settle();
            let servers = self
                .nodes
                .iter()
                .filter(|node| node.up)
                .filter_map(|node| node.server.poll_timeout(self.now));
            let members = self.members.values().filter(|member| member.online);
            let due = servers
                .map(|(due, _)| due)
                .chain(members.filter_map(|member| member.poll_timeout(self.now)))
                .min()
                .filter(|due| *due <= end);
            let routers = self.routers.values().filter_map(Router::poll_timeout);
            let due = due.into_iter().chain(routers).min().filter(|due| *due <= end);
            let Some(due) = due else {
                self.now = end;
                self.settle();
                return;
            };
            // Always advance by at least 1 µs, so that a timer that keeps firing at the same
            // instant cannot stall the clock.
            self.now = due.max(self.now + Duration::from_micros(1));
            for node in self.nodes.iter_mut().filter(|node| node.up) {
                node.server.handle_timeout(self.now, &mut self.entropy);
            }
            for member in self.members.values_mut().filter(|member| member.online) {
                member.handle_timeout(self.now, &mut self.entropy);
            }
            for router in self.routers.values_mut() {
                router.handle_timeout(self.now, &mut self.entropy);
            }
        }
        panic!("too many events");
    }

    fn step(&mut self) -> bool {
        let mut progress = false;
        for index in 0..self.nodes.len() {
            if self.nodes[index].up {
                progress |= self.drain_node_output(index);
            }
        }
        for member in self.members.values_mut() {
            while let Some(datagram) = member.poll_transmit() {
                self.network.push_back(datagram);
                progress = true;
            }
        }
        for router in self.routers.values_mut() {
            while let Some(datagram) = router.initiator.as_mut().and_then(|it| it.poll_transmit()) {
                self.network.push_back(datagram);
                progress = true;
            }
        }
        progress |= self.apply_log();
        progress |= self.notify_replicated();
        while let Some(datagram) = self.network.pop_front() {
            progress = true;
            self.deliver(&datagram);
        }
        progress
    }

    fn drain_node_output(&mut self, index: usize) -> bool {
        let mut progress = false;
        while let Some(datagram) = self.nodes[index].server.poll_transmit() {
            if datagram.payload.get(18) == Some(&41) {
                self.rekey_senders.insert(datagram.local.ip());
            }
            self.network.push_back(datagram);
            progress = true;
        }
        while let Some(proposal) = self.nodes[index].server.poll_proposal() {
            let has_quorum = *self.nodes[index].server.role() != Role::NoQuorum;
            if self.leader.is_some() && self.commit_budget > 0 && has_quorum {
                self.commit_budget -= 1;
                self.log.push(proposal.command.encode().expect("a command"));
                progress = true;
            }
        }
        while let Some(event) = self.nodes[index].server.poll_audit_event() {
            progress = true;
            if let AuditEvent::SigningKeyNeeded { group_id, algorithm, .. } = &event
                && self.generates_signing_keys
            {
                self.signing_key_requesters.push(index);
                let key = match algorithm {
                    SignatureAlgorithm::Ed25519 => ed25519_key(&mut self.entropy),
                    SignatureAlgorithm::RsaPss3072 => rsa_key(0),
                };
                let now = self.now;
                let id = *group_id;
                let server = &mut self.nodes[index].server;
                server
                    .handle_generated_signing_key(
                        now,
                        id,
                        "rekey".to_owned(),
                        key,
                        &mut self.entropy,
                    )
                    .expect("a usable key");
            }
            self.audit.push(event);
        }
        progress
    }

    pub(super) fn apply_log(&mut self) -> bool {
        let mut progress = false;
        for node in self.nodes.iter_mut().filter(|node| node.up && node.receives_log) {
            while let Some(bytes) = self.log.get(node.applied) {
                let command = Command::decode(bytes).expect("a command");
                let index = u64::try_from(node.applied).expect("the log index fits in u64") + 1;
                let outcome = node.server.apply_committed_command(
                    self.now,
                    index,
                    &command,
                    &mut self.entropy,
                );
                match self.outcomes.get(node.applied) {
                    Some(known) => {
                        assert_eq!(known, &outcome, "every key server comes to the same outcome")
                    }
                    None => self.outcomes.push(outcome),
                }
                node.applied += 1;
                progress = true;
            }
        }
        progress
    }

    /// Notifies the primary once all running key servers have the log index that it is waiting for.
    fn notify_replicated(&mut self) -> bool {
        let min_applied = self.nodes.iter().filter(|node| node.up);
        let min_applied = min_applied.map(|node| node.applied).min().unwrap_or(0);
        let min_applied = u64::try_from(min_applied).expect("the log index fits in u64");
        let mut progress = false;
        for node in self.nodes.iter_mut().filter(|node| node.up) {
            if let Some(index) =
                node.server.pending_replication_index().filter(|it| *it <= min_applied)
            {
                node.server.update_replicated_index(self.now, index, &mut self.entropy);
                progress = true;
            }
        }
        progress
    }

    fn deliver(&mut self, datagram: &Transmit) {
        if (self.should_drop)(datagram) {
            return;
        }
        let unix_ms = self.unix_ms();
        if let Some(member) = self.members.get_mut(&datagram.remote.ip()) {
            if member.online {
                let responses = member.handle_datagram(self.now, datagram, &mut self.entropy);
                self.network.extend(responses);
            }
            return;
        }
        if let Some(router) = self.routers.get_mut(&datagram.remote.ip()) {
            let response = router.handle_datagram(self.now, datagram, &mut self.entropy);
            self.network.extend(response);
            return;
        }
        if datagram.remote.ip().is_multicast() {
            for router in self.routers.values_mut() {
                let response = router.handle_datagram(self.now, datagram, &mut self.entropy);
                self.network.extend(response);
            }
            let listens =
                |member: &&mut Member| member.online && member.rekey_group == Some(datagram.remote);
            for member in self.members.values_mut().filter(listens) {
                let responses = member.handle_datagram(self.now, datagram, &mut self.entropy);
                self.network.extend(responses);
            }
            return;
        }
        let at =
            (0..self.nodes.len()).find(|node| server_address(*node).ip() == datagram.remote.ip());
        if let Some(node) = at.map(|node| &mut self.nodes[node]).filter(|node| node.up) {
            let local = datagram.remote;
            let remote = datagram.local;
            node.server.handle_datagram(
                self.now,
                unix_ms,
                local,
                remote,
                &datagram.payload,
                &mut self.entropy,
            );
        }
    }

    /// Asserts that no registration has failed and that all active members can decrypt each other's
    /// traffic. Only runs if `expects_traffic` is set.
    fn check_invariants(&self) {
        if !self.expects_traffic {
            return;
        }
        assert!(
            self.members.values().all(|member| member.failures.is_empty()),
            "every attempt to register succeeds"
        );
        let active_members: Vec<&Member> = self
            .members
            .values()
            .filter(|member| member.online && (!member.excluded || member.keeps_traffic_keys))
            .collect();
        for sender in &active_members {
            for association in sender.associations() {
                let spi = sender.outbound_spi(self.now, association);
                let at = self.now - self.start;
                let spi = spi.unwrap_or_else(|| panic!("{at:?}: {} cannot send", sender.name));
                for receiver in &active_members {
                    assert!(
                        receiver.can_decrypt(self.now, spi),
                        "{at:?}: {} cannot decrypt traffic from {}",
                        receiver.name,
                        sender.name
                    );
                }
            }
        }
    }
}
