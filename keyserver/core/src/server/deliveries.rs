//! Delivery of rekeys by the primary: from commit to the last acknowledgement.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Instant;

use crds_base::policy::RekeyTransport;
use gikev2::{Entropy, Transmit};

use super::key_changes::GroupRekeyProgress;
use super::receipts::Receipts;
use super::{KeyServer, LocalEndpoint, Role};
use crate::audit::AuditEvent;
use crate::outcome::Outcome;
use crate::rekey::delivery::Recipient;
use crate::state::command::{Action, Command, Rekey};
use crate::state::sent_rekeys::SentRekey;

/// A rekey whose delivery has finished, as reported by a `Delivered` command.
pub(super) struct FinishedDelivery {
    group_id: u32,
    sent: SentRekey,
    unacknowledged: Vec<u64>,
}

impl KeyServer {
    /// Returns the identities of the members that `command` evicts. Call this before applying the
    /// command, because applying it removes these members from the member table.
    pub(super) fn identities_evicted_by(&self, command: &Command) -> Vec<String> {
        let Action::Rekey(rekey) = &command.action else {
            return Vec::new();
        };
        let excluded = rekey.excluded_members();
        let group = self.state.group(rekey.group_id);
        excluded
            .filter_map(|it| group?.members.get(it.registration_id))
            .map(|member| member.identity.to_string())
            .collect()
    }

    /// Emits the audit event for a committed rekey. The primary (Raft leader) also queues the rekey
    /// for delivery.
    ///
    /// `evicted` holds the identities of the evicted members.
    pub(super) fn handle_committed_rekey(
        &mut self,
        now: Instant,
        rekey: &Rekey,
        outcome: &Outcome,
        evicted: Vec<String>,
    ) {
        let Outcome::Rekeyed { number: Some(number), .. } = outcome else {
            return;
        };
        let Some(group) = self.state.group(rekey.group_id) else {
            return;
        };
        let Some(sent) = group.sent.get(*number) else {
            return;
        };
        self.audit.push_back(AuditEvent::Rekeyed {
            group: group.policy.name.clone(),
            reason: sent.reason,
            message_id: sent.message.message_id,
            members: sent.addressed,
            datagrams: sent.message.datagrams.len(),
            evicted,
        });
        if self.role != Role::Primary || self.freshness.awaits_new_keys(rekey.group_id) {
            return;
        }
        let mut exclusion_notices = Vec::new();
        if sent.transport == RekeyTransport::Unicast {
            let work = self.work.get_mut(&rekey.group_id);
            let work = work.filter(|_| rekey.rekey_sa.is_some());
            let expired = work.map_or(Vec::new(), |work| std::mem::take(&mut work.expired));
            // Send the rekey to the removed members too, to notify them of their removal. The state
            // no longer records whether they use G-IKEv2 or GDOI, so send both formats. Each member
            // ignores the format that it does not use.
            let datagrams = &sent.message.datagrams;
            for it in rekey.excluded_members().chain(&expired) {
                exclusion_notices
                    .extend(self.endpoint.build_outgoing_datagrams(it.remote, it.local, datagrams));
            }
        }
        let work = self.work.entry(rekey.group_id).or_default();
        work.receipts.handle_commit(sent, rekey.policy.is_some());
        work.awaiting_replication.push(
            now,
            *number,
            self.applied_index,
            &group.policy,
            exclusion_notices,
        );
    }

    /// Restarts all unfinished rekey deliveries after this key server became the primary.
    pub(super) fn resume_deliveries(&mut self, now: Instant) {
        for (group_id, group) in self.state.groups() {
            let work = self.work.entry(*group_id).or_default();
            work.receipts = Receipts::after_election(group);
            for sent in group.sent.undelivered_rekeys() {
                let index = self.applied_index;
                work.awaiting_replication.push(now, sent.number, index, &group.policy, Vec::new());
            }
        }
    }

    /// Sends all rekey messages and retransmissions that are due.
    pub(super) fn deliver_rekeys(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let busy = self.work.iter().filter(|(_, work)| !work.is_delivery_idle());
        let groups: Vec<u32> = busy.map(|(group_id, _)| *group_id).collect();
        for group_id in groups {
            let Some(group) = self.state.group(group_id) else {
                continue;
            };
            let Some(work) = self.work.get_mut(&group_id) else {
                continue;
            };
            while let Some(held) = work.awaiting_replication.pop_ready(now, self.replicated_index) {
                self.transmits.extend(held.exclusion_notices);
                let sent = group.sent.get(held.number);
                if let Some(sent) = sent.filter(|sent| !sent.delivered) {
                    work.delivery.start_delivery(now, sent, group);
                }
            }
            let finished = work.delivery.handle_timeout(now, group, &mut |recipient, sent| {
                self.transmits.extend(self.endpoint.build_rekey_datagrams(&recipient, sent));
            });
            if !finished.is_empty() {
                self.timers.set_deadline(group_id, Some(now));
            }
            for report in finished {
                if self.find_sent_rekey(group_id, report.number).is_some() {
                    let action = Action::Delivered {
                        group_id,
                        number: report.number,
                        silent: report.unacknowledged,
                    };
                    self.propose_action(now, action, entropy);
                }
            }
        }
    }

    /// Looks up a group's rekey by sequence number. Returns `None` if the replicated state no
    /// longer has the rekey.
    pub(super) fn find_sent_rekey(&self, group_id: u32, number: u64) -> Option<&SentRekey> {
        self.state.group(group_id)?.sent.get(number)
    }

    /// Returns the rekey that `action` marks as delivered.
    ///
    /// Call this before applying the action. Applying it removes the rekey from the state, unless
    /// it is the group's newest rekey.
    pub(super) fn find_finished_delivery(&self, action: &Action) -> Option<FinishedDelivery> {
        let Action::Delivered { group_id, number, silent: unacknowledged } = action else {
            return None;
        };
        let sent = self.find_sent_rekey(*group_id, *number)?;
        (!sent.delivered).then(|| FinishedDelivery {
            group_id: *group_id,
            sent: sent.clone(),
            unacknowledged: unacknowledged.clone(),
        })
    }

    /// Handles the end of a rekey's delivery. Emits the audit event and removes members that missed
    /// too many rekeys.
    ///
    /// `sent_by_self` is true if this key server proposed the `Delivered` command.
    pub(super) fn finish_delivery(
        &mut self,
        now: Instant,
        finished: &FinishedDelivery,
        sent_by_self: bool,
        entropy: &mut dyn Entropy,
    ) {
        let group_id = finished.group_id;
        let sent = &finished.sent;
        let unacknowledged = &finished.unacknowledged;
        let Some(group) = self.state.group(group_id) else {
            return;
        };
        self.audit.push_back(AuditEvent::Delivered {
            group: group.policy.name.clone(),
            message_id: sent.message.message_id,
            addressed: sent.addressed,
            unacknowledged: u32::try_from(unacknowledged.len()).unwrap_or(u32::MAX),
            sent_by_self,
        });
        if let Some(work) = self.work.get_mut(&group_id) {
            let is_idle = work.is_delivery_idle();
            work.receipts.handle_delivery(group, sent, unacknowledged, is_idle);
        }
        if self.role != Role::Primary {
            return;
        }
        let threshold = u32::from(group.policy.rekey.eviction_threshold);
        let registration_ids: Vec<u64> = group
            .members
            .unresponsive_members()
            .filter(|member| member.missed_rekeys >= threshold)
            .map(|member| member.registration_id)
            .collect();
        if !registration_ids.is_empty() {
            self.propose_member_removal(now, group_id, registration_ids, entropy);
        }
    }

    pub(super) fn next_delivery_time(&self) -> Option<Instant> {
        let due = |work: &GroupRekeyProgress| {
            let held = work.awaiting_replication.poll_timeout().into_iter();
            held.chain(work.delivery.poll_timeout()).min()
        };
        self.work.values().filter_map(due).min()
    }
}

impl LocalEndpoint {
    fn build_rekey_datagrams(&self, recipient: &Recipient<'_>, sent: &SentRekey) -> Vec<Transmit> {
        let datagrams = &sent.message.datagrams;
        match (recipient, &sent.transport) {
            (Recipient::Member(member), _) => {
                let datagrams = sent.message.datagrams_for_protocol(member.uses_gdoi());
                self.build_outgoing_datagrams(member.remote, member.local, datagrams)
            }
            (Recipient::Group, RekeyTransport::Multicast { address, port, .. }) => {
                let local = SocketAddr::new(*address, self.port);
                self.build_outgoing_datagrams(SocketAddr::new(*address, *port), local, datagrams)
            }
            (Recipient::Group, RekeyTransport::Unicast) => Vec::new(),
        }
    }

    /// Builds the outgoing datagrams for the member at `remote`. `registered_at` is the key server
    /// address that the member used to register.
    ///
    /// Returns an empty list if the remote port is 0. Such a member is a placeholder, which the key
    /// server creates to evict an identity that is not registered.
    fn build_outgoing_datagrams<'a>(
        &self,
        remote: SocketAddr,
        registered_at: SocketAddr,
        datagrams: impl IntoIterator<Item = &'a Vec<u8>>,
    ) -> Vec<Transmit> {
        if remote.port() == 0 {
            return Vec::new();
        }
        let local_addresses = || self.addresses.iter().copied();
        let exact_match =
            local_addresses().find(|local_addresses| *local_addresses == registered_at.ip());
        let source = exact_match.or_else(|| {
            local_addresses().find(|local_addresses| local_addresses.is_ipv4() == remote.is_ipv4())
        });
        // Fall back to the unspecified address if there is no local address of this family. The
        // send then fails, and the failure is reported.
        let source = source.unwrap_or(match remote {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        });
        let local = SocketAddr::new(source, registered_at.port());
        let transmit = |datagram: &Vec<u8>| Transmit::ike(local, remote, datagram.clone());
        datagrams.into_iter().map(transmit).collect()
    }
}
