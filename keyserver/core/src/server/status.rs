//! Status reports about groups and members. The reports never contain secret keys.

use std::collections::BTreeMap;
use std::time::Instant;

use crds_base::admin::status::{
    EvictedIdentity, GdoiStatus, GroupStatus, LastRekeyStatus, MemberActivity, MemberRow,
    RekeyCounts, RekeySaStatus, SigningKeyStatus, TrafficKeyState, TrafficKeyStatus,
};
use crds_base::policy::{GroupPolicy, RekeyTransport};

use super::{KeyServer, Role};
use crate::identity::MemberIdentity;
use crate::log_time::LogTime;
use crate::rekey::schedule;
use crate::state::command::RekeyReason;
use crate::state::group::Group;
use crate::state::membership::Member;
use crate::state::signing_key::{SigningKey, algorithm_name, fingerprint};
use crate::state::traffic_key::{KeyChain, TrafficKey};

impl KeyServer {
    /// Returns the names of all groups, ordered by group ID.
    pub fn group_names(&self) -> Vec<String> {
        let groups = self.state.groups().values();
        groups.map(|group| group.policy.name.clone()).collect()
    }

    pub fn policy(&self, name: &str) -> Option<&GroupPolicy> {
        self.state.group_by_name(name).map(|(_, group)| &group.policy)
    }

    /// Returns the status of the group called `name`.
    pub fn group_status(&self, now: Instant, name: &str) -> Option<GroupStatus> {
        let (group_id, group) = self.state.group_by_name(name)?;
        let time = self.clock.log().time_at(now);
        let next = schedule::next_task(group, time);
        let proposals = group.policy.registration.proposals.iter();
        Some(GroupStatus {
            name: name.to_owned(),
            group_id,
            epoch: group.epoch,
            generation: group.generation,
            policy_revision: group.policy_revision,
            proposals: proposals.map(ToString::to_string).collect(),
            traffic_keys: build_traffic_key_statuses(group, time),
            rekey_sa: group.rekey_sa.as_ref().map(|sa| RekeySaStatus {
                spi: sa.spi.to_string(),
                next_message_id: sa.next_message_id,
                lifetime_left_ms: sa.ends.millis_since(time),
            }),
            next_rekey_ms: next.map(|(due, _)| due.millis_since(time)),
            keys_left_ms: remaining_key_lifetime_ms(group, time),
            // A due time of zero means "run immediately". It is not a real deadline, so do not
            // report it as overdue.
            rekey_overdue_ms: next
                .filter(|(due, _)| *due != LogTime::ZERO)
                .map_or(0, |(due, _)| time.millis_since(due)),
            next_rekey_reason: next.map(|(_, task)| task.as_str().to_owned()),
            last_rekey: self.build_last_rekey_status(group_id, group),
            rekeys: rekey_counts(group),
            members: u32::try_from(group.members.len()).unwrap_or(u32::MAX),
            sender_ids_used: group.sender_ids.allocated_count(),
            sender_ids_capacity: group.sender_ids.unreserved_capacity(group.policy.sender_id_bits),
            sender_ids_set_aside: self.degraded.sender_ids_left(group_id, group.epoch),
            members_without_quorum: u32::try_from(
                self.degraded.count_members_registered_without_quorum(group_id),
            )
            .unwrap_or(u32::MAX),
            pseudotime_ms: group.pseudotime_ms(time),
            signing_key: group.signing_key.as_ref().map(build_signing_key_status),
            next_signing_key: group.next_signing_key.as_ref().map(build_signing_key_status),
            gdoi: group.policy.registration.gdoi.map(|_| build_gdoi_status(group)),
        })
    }

    /// Returns the members of a group, ordered by registration ID.
    pub fn members(&self, name: &str) -> Option<Vec<MemberRow>> {
        let (_, group) = self.state.group_by_name(name)?;
        let row = |member: &Member| MemberRow {
            identity: member.identity.to_string(),
            registration_id: format!("{:016x}", member.registration_id),
            address: member.remote,
            key_server: member.key_server.clone(),
            sender_ids: member.sender_ids.clone(),
            registered_unix_ms: member.registered_unix_ms,
            last_acknowledgement_unix_ms: self
                .registrations
                .acknowledged_at
                .get(&member.registration_id)
                .copied(),
            missed_rekeys: member.missed_rekeys,
            acknowledges: member.acknowledges,
            activity: member_activity(group, member),
            version: None,
            gdoi: member.uses_gdoi(),
        };
        Some(group.members.iter().map(row).collect())
    }

    /// Returns a group's evicted identities, in the format that
    /// [`AdminRequest::Evict`](super::AdminRequest::Evict) accepts.
    pub fn evicted_identities(&self, name: &str) -> Option<Vec<EvictedIdentity>> {
        let (_, group) = self.state.group_by_name(name)?;
        let identity = |identity: &MemberIdentity| EvictedIdentity {
            identity: identity.to_string(),
            exact: identity.to_lossless_string(),
        };
        Some(group.members.evicted_identities().iter().map(identity).collect())
    }

    /// Returns the fingerprint of each group's rekey signing key, keyed by group name.
    pub fn signing_key_fingerprints(&self) -> BTreeMap<String, String> {
        let groups = self.state.groups().values();
        groups
            .filter_map(|group| {
                let key = group.signing_key.as_ref()?;
                Some((group.policy.name.clone(), fingerprint(&key.public_key)))
            })
            .collect()
    }

    /// Returns the signing key of a group, for export.
    pub fn signing_key(&self, name: &str) -> Option<&SigningKey> {
        self.state.group_by_name(name)?.1.signing_key.as_ref()
    }

    /// Returns the hop limit and interface for a multicast address, if a group sends its rekeys to
    /// that address.
    pub fn find_multicast_options(
        &self,
        destination: std::net::IpAddr,
    ) -> Option<(u8, Option<&str>)> {
        let groups = self.state.groups().values();
        let mut transports = groups.flat_map(|group| {
            let in_flight = group.sent.undelivered_rekeys().map(|sent| &sent.transport);
            std::iter::once(&group.policy.rekey.transport).chain(in_flight)
        });
        transports.find_map(|transport| match transport {
            RekeyTransport::Multicast { address, hop_limit, interface, .. }
                if *address == destination =>
            {
                Some((*hop_limit, interface.as_deref()))
            }
            _ => None,
        })
    }

    fn build_last_rekey_status(&self, group_id: u32, group: &Group) -> Option<LastRekeyStatus> {
        let sent = group.sent.last()?;
        let acknowledged_so_far =
            self.work.get(&group_id).and_then(|work| work.delivery.acknowledged_count(sent.number));
        let acknowledged = match (sent.delivered, self.role == Role::Primary) {
            (true, _) => Some(sent.addressed.saturating_sub(sent.silent)),
            // Report zero acknowledgements while the rekey is still waiting for replication.
            (false, true) => Some(acknowledged_so_far.unwrap_or(0)),
            (false, false) => None,
        };
        Some(LastRekeyStatus {
            reason: sent.reason.as_str().to_owned(),
            message_id: sent.message.message_id,
            committed_unix_ms: sent.committed_unix_ms,
            acknowledged,
            addressed: sent.addressed,
            complete: sent.delivered,
        })
    }
}

fn build_gdoi_status(group: &Group) -> GdoiStatus {
    let members = group.members.iter().filter(|member| member.uses_gdoi());
    let losses = group.policy.gdoi_losses().into_iter();
    GdoiStatus {
        members: u32::try_from(members.count()).unwrap_or(u32::MAX),
        losses: losses.map(str::to_owned).collect(),
    }
}

/// Returns the shortest remaining lifetime among the group's active SAs, in milliseconds. An SA's
/// lifetime lasts until its last traffic key expires.
fn remaining_key_lifetime_ms(group: &Group, time: LogTime) -> Option<u64> {
    let chains = group.associations.required_key_chains().filter_map(|slot| slot.chain);
    let last_expiry = |chain: &KeyChain| chain.keys().iter().map(TrafficKey::expires_at).max();
    chains.map(|chain| last_expiry(chain).map_or(0, |expiry| expiry.millis_since(time))).min()
}

fn member_activity(group: &Group, member: &Member) -> MemberActivity {
    // Members acknowledge unicast rekeys but not multicast ones. The rekey that switches a group to
    // unicast is itself still multicast. Check the last rekey's transport as well as the policy's.
    let last = group.sent.last().filter(|sent| sent.has_recipient(member));
    let ack_expected = last.is_none_or(|sent| sent.transport == RekeyTransport::Unicast);
    match (&group.policy.rekey.transport, member.acknowledges && ack_expected) {
        (RekeyTransport::Unicast, true) if member.missed_rekeys == 0 => MemberActivity::Active,
        (RekeyTransport::Unicast, true) => MemberActivity::Silent,
        (RekeyTransport::Unicast, false) | (RekeyTransport::Multicast { .. }, _) => {
            MemberActivity::Unknown
        }
    }
}

fn build_traffic_key_statuses(group: &Group, time: LogTime) -> Vec<TrafficKeyStatus> {
    let mut rows = Vec::new();
    for (association, family, chain) in group.associations.chains() {
        let current = chain.active_key(time).map(|key| key.number);
        for key in chain.keys().iter().filter(|key| key.expires_at() > time) {
            let state = if association.removed || key.retired.is_some() {
                TrafficKeyState::Retiring
            } else if key.activates > time {
                TrafficKeyState::Staged
            } else if Some(key.number) == current {
                TrafficKeyState::Current
            } else {
                TrafficKeyState::Retiring
            };
            rows.push(TrafficKeyStatus {
                security_association: association.policy.name.clone(),
                address_family: family,
                spi: key.spi.to_string(),
                number: key.number,
                state,
                activates_in_ms: key.activates.millis_since(time),
                lifetime_left_ms: key.expires_at().millis_since(time),
            });
        }
    }
    rows
}

fn rekey_counts(group: &Group) -> RekeyCounts {
    let count = |reason: RekeyReason| group.rekeys.get(&reason).copied().unwrap_or(0);
    RekeyCounts {
        traffic_key: count(RekeyReason::TrafficKey) + count(RekeyReason::TrafficKeyVolume),
        key_encryption_key: count(RekeyReason::KeyEncryptionKey),
        policy: count(RekeyReason::Policy) + count(RekeyReason::SigningKey),
        triggered: count(RekeyReason::Triggered) + count(RekeyReason::Replaced),
        eviction: count(RekeyReason::Eviction) + count(RekeyReason::EvictionTrafficKeys),
        epoch: count(RekeyReason::Epoch),
    }
}

fn build_signing_key_status(key: &SigningKey) -> SigningKeyStatus {
    SigningKeyStatus {
        label: key.label.clone(),
        algorithm: algorithm_name(key.algorithm).to_owned(),
        fingerprint: fingerprint(&key.public_key),
    }
}
