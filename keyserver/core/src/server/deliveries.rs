//! Delivery of rekeys by the primary: from commit to the last acknowledgement.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Instant;

use crds::policy::RekeyTransport;
use gikev2::exchange::datagram::with_marker;
use gikev2::{Entropy, Transmit};

use super::changes::GroupWork;
use super::{KeyServer, Role};
use crate::audit::AuditEvent;
use crate::outcome::Outcome;
use crate::rekey::delivery::Recipient;
use crate::state::command::{Action, Command, Rekey, RekeyReason};
use crate::state::group::Group;
use crate::state::sent_rekeys::SentRekey;

/// Returns whether a rekey carries traffic keys. Only the acknowledgement of such a rekey shows
/// that a member has the traffic keys.
const fn tells_traffic_keys(sent: &SentRekey) -> bool {
    !matches!(
        sent.reason,
        RekeyReason::KeyEncryptionKey | RekeyReason::Eviction
    )
}

/// A rekey that the command being applied marks as delivered.
pub(super) struct EndedDelivery {
    group_id: u32,
    sent: SentRekey,
    silent: Vec<u64>,
}

impl GroupWork {
    /// Updates the set of members that may lack the access list after `sent` was delivered. A
    /// member that acknowledged `sent` has the list, because a rekey only omits the list if all
    /// members already have it.
    fn note_list(&mut self, group: &Group, sent: &SentRekey, silent: &[u64]) {
        if sent.transport != RekeyTransport::Unicast
            || sent.number < self.list_since
            || self.without_list.as_ref().is_some_and(BTreeSet::is_empty)
        {
            return;
        }
        let members = group.members.iter().filter(|it| sent.addresses(it));
        let cannot_tell = members.filter(|member| !member.acknowledges);
        let cannot_tell = cannot_tell.map(|member| member.registration_id);
        let mut without: BTreeSet<u64> = silent.iter().copied().chain(cannot_tell).collect();
        if let Some(before) = &self.without_list {
            without.retain(|id| before.contains(id));
        }
        self.without_list = Some(without);
    }
}

impl KeyServer {
    /// Returns the identities of the members that `command` excludes. Call this before applying the
    /// command, which removes them from the member table.
    pub(super) fn excluded_by(&self, command: &Command) -> Vec<String> {
        let Action::Rekey(rekey) = &command.action else {
            return Vec::new();
        };
        let excluded = rekey.excluded();
        let group = self.state.group(rekey.group_id);
        excluded
            .filter_map(|it| group?.members.get(it.registration_id))
            .map(|member| member.identity.to_string())
            .collect()
    }

    /// Emits the audit event for a committed rekey and, on the primary, queues its delivery.
    /// `evicted` lists the identities that the rekey excludes.
    pub(super) fn announce(
        &mut self,
        now: Instant,
        rekey: &Rekey,
        outcome: &Outcome,
        evicted: Vec<String>,
    ) {
        let Outcome::Rekeyed {
            number: Some(number),
            ..
        } = outcome
        else {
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
        if self.role != Role::Primary || self.awaits_reset(rekey.group_id) {
            return;
        }
        let mut told = Vec::new();
        if sent.transport == RekeyTransport::Unicast {
            let work = self.work.get_mut(&rekey.group_id);
            let work = work.filter(|_| rekey.rekey_sa.is_some());
            let expired = work.map_or(Vec::new(), |work| std::mem::take(&mut work.expired));
            // Send both the G-IKEv2 and the GDOI datagrams, because the excluded members' protocol
            // is no longer known. Members ignore datagrams of the other protocol.
            let datagrams = &sent.message.datagrams;
            for it in rekey.excluded().chain(&expired) {
                told.extend(self.addressed(it.remote, it.local, datagrams));
            }
        }
        let work = self.work.entry(rekey.group_id).or_default();
        if !sent.delivered && tells_traffic_keys(sent) {
            work.all_acknowledged = false;
        }
        if rekey.policy.is_some() {
            (work.without_list, work.list_since) = (None, *number);
        }
        work.held
            .add(now, *number, self.applied_index, &group.policy, told);
    }

    /// Restarts all unfinished rekey deliveries after this key server became the primary.
    pub(super) fn resume_deliveries(&mut self, now: Instant) {
        for (group_id, group) in self.state.groups() {
            let work = self.work.entry(*group_id).or_default();
            // Make the next rekey carry all keys and the access list. The last rekey may have
            // carried no traffic keys, or members may not send acknowledgements.
            let last = group.sent.last();
            work.all_acknowledged = last.is_none();
            work.without_list = last.is_none().then(BTreeSet::new);
            work.list_since = last.map_or(0, |sent| sent.number);
            for sent in group.sent.undelivered() {
                let index = self.applied_index;
                work.held
                    .add(now, sent.number, index, &group.policy, Vec::new());
            }
        }
    }

    /// Sends the due transmissions of all rekeys that are being delivered.
    pub(super) fn deliver(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let busy = self.work.iter().filter(|(_, work)| !work.is_idle());
        let groups: Vec<u32> = busy.map(|(group_id, _)| *group_id).collect();
        for group_id in groups {
            let Some(group) = self.state.group(group_id) else {
                continue;
            };
            let Some(work) = self.work.get_mut(&group_id) else {
                continue;
            };
            while let Some(held) = work.held.next(now, self.replicated) {
                self.transmits.extend(held.told);
                let sent = group.sent.get(held.number);
                if let Some(sent) = sent.filter(|sent| !sent.delivered) {
                    work.delivery.begin(now, sent, group);
                }
            }
            let mut delivery = std::mem::take(&mut work.delivery);
            let mut outgoing = Vec::new();
            let finished = delivery.handle_timeout(now, group, &mut |recipient, sent| {
                outgoing.extend(self.datagrams(&recipient, sent));
            });
            self.transmits.extend(outgoing);
            if let Some(work) = self.work.get_mut(&group_id) {
                work.delivery = delivery;
            }
            if !finished.is_empty() {
                self.agenda.set(group_id, Some(now));
            }
            for over in finished {
                if self.sent(group_id, over.number).is_some() {
                    let action = Action::Delivered {
                        group_id,
                        number: over.number,
                        silent: over.silent,
                    };
                    self.propose(now, action, entropy);
                }
            }
        }
    }

    fn datagrams(&self, recipient: &Recipient<'_>, sent: &SentRekey) -> Vec<Transmit> {
        let datagrams = &sent.message.datagrams;
        match (recipient, &sent.transport) {
            (Recipient::Member(member), _) => {
                let datagrams = sent.message.of(member.speaks_gdoi());
                self.addressed(member.remote, member.local, datagrams)
            }
            (Recipient::Group, RekeyTransport::Multicast { address, port, .. }) => {
                let local = SocketAddr::new(*address, self.own.port);
                self.addressed(SocketAddr::new(*address, *port), local, datagrams)
            }
            (Recipient::Group, RekeyTransport::Unicast) => Vec::new(),
        }
    }

    /// Builds the transmits that send `datagrams` to the member at `remote`. `registered_at` is the
    /// address of the key server that the member registered with. Returns nothing for a placeholder
    /// registration.
    fn addressed<'a>(
        &self,
        remote: SocketAddr,
        registered_at: SocketAddr,
        datagrams: impl IntoIterator<Item = &'a Vec<u8>>,
    ) -> Vec<Transmit> {
        if remote.port() == 0 {
            return Vec::new();
        }
        let own = || self.own.addresses.iter().copied();
        let same = own().find(|own| *own == registered_at.ip());
        let source = same.or_else(|| own().find(|own| own.is_ipv4() == remote.is_ipv4()));
        // Fall back to the unspecified address if there is no local address of this family. The
        // send then fails, and the failure is reported.
        let source = source.unwrap_or(match remote {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        });
        let local = SocketAddr::new(source, registered_at.port());
        let transmit = |datagram: &Vec<u8>| Transmit {
            local,
            remote,
            payload: with_marker(local, remote, datagram.clone()),
        };
        datagrams.into_iter().map(transmit).collect()
    }

    /// Returns rekey `number` of a group, if the replicated state still has it.
    pub(super) fn sent(&self, group_id: u32, number: u64) -> Option<&SentRekey> {
        self.state.group(group_id)?.sent.get(number)
    }

    /// Returns the rekey that `action` marks as delivered. Call this before applying the action,
    /// which drops the rekey from the state if newer rekeys exist.
    pub(super) fn ending_delivery(&self, action: &Action) -> Option<EndedDelivery> {
        let Action::Delivered {
            group_id,
            number,
            silent,
        } = action
        else {
            return None;
        };
        let sent = self.sent(*group_id, *number)?;
        (!sent.delivered).then(|| EndedDelivery {
            group_id: *group_id,
            sent: sent.clone(),
            silent: silent.clone(),
        })
    }

    /// Handles a finished delivery: emits the audit event and removes members that missed too many
    /// rekeys. `sent_by_self` is set if this key server proposed the `Delivered` command.
    pub(super) fn finish_delivery(
        &mut self,
        now: Instant,
        ended: &EndedDelivery,
        own: bool,
        entropy: &mut dyn Entropy,
    ) {
        let (group_id, sent, silent) = (ended.group_id, &ended.sent, &ended.silent);
        let Some(group) = self.state.group(group_id) else {
            return;
        };
        self.audit.push_back(AuditEvent::Delivered {
            group: group.policy.name.clone(),
            message_id: sent.message.message_id,
            addressed: sent.addressed,
            silent: u32::try_from(silent.len()).unwrap_or(u32::MAX),
            own,
        });
        if tells_traffic_keys(sent)
            && let Some(work) = self.work.get_mut(&group_id)
        {
            work.note_list(group, sent, silent);
            if group.sent.last().map(|last| last.number) == Some(sent.number) {
                // A member whose old registration is gone does not count, because re-registering
                // gives it all keys.
                let all_told = silent.iter().all(|id| group.members.get(*id).is_none());
                // Multicast rekeys are not acknowledged, so their arrival is unknown.
                let unicast = sent.transport == RekeyTransport::Unicast;
                let mut addressed = group.members.iter().filter(|it| sent.addresses(it));
                work.all_acknowledged =
                    all_told && unicast && work.is_idle() && addressed.all(|it| it.acknowledges);
            }
        }
        if self.role != Role::Primary {
            return;
        }
        let threshold = u32::from(group.policy.rekey.eviction_threshold);
        let registration_ids: Vec<u64> = group
            .members
            .missing()
            .filter(|member| member.missed_rekeys >= threshold)
            .map(|member| member.registration_id)
            .collect();
        if !registration_ids.is_empty() {
            self.propose_removal(now, group_id, registration_ids, entropy);
        }
    }

    pub(super) fn next_delivery(&self) -> Option<Instant> {
        let due = |work: &GroupWork| {
            let held = work.held.poll_timeout().into_iter();
            held.chain(work.delivery.poll_timeout()).min()
        };
        self.work.values().filter_map(due).min()
    }
}
