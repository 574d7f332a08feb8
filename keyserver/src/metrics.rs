//! What a key server tells Prometheus. Labels come from closed lists, and are names of groups and key servers.

mod labels;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crds::admin::status::GroupStatus;
use gikev2::rekey::key_tree::LEAVES;
use gikev2::responder::RejectReason;
use keyserver_core::audit::RefusalCause;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use runtime::message::Counts;

pub use labels::{
    GroupInfoLabel, GroupLabel, PeerLabel, ReasonLabel, RegistrationResult, RekeyResult,
    ResultLabel, StateLabel, UseLabel,
};

use crate::messages;
use crate::raft::transport::Exchanged;

/// All figures of one key server; clones share them.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// 1 while this key server is primary.
    pub primary: Gauge,
    /// 1 while this key server leads or follows a primary.
    pub quorum: Gauge,
    /// Term of the consensus.
    pub term: Gauge,
    /// Log entries that are not applied yet.
    pub commit_lag: Gauge,
    /// Voting key servers, by whether the primary reaches them; nothing elsewhere.
    pub voters: Family<StateLabel, Gauge>,
    /// Connections and messages between key servers that were refused.
    pub peers_refused: Counter,
    /// Connections to other key servers that were replaced before their end.
    pub connections_renewed: Counter,
    /// Messages exchanged with each of the other key servers.
    pub peer_messages: Family<PeerLabel, Counter>,
    /// Octets of these messages.
    pub peer_octets: Family<PeerLabel, Counter>,
    /// Octets that can still be written to the volume with the data directory.
    pub volume_free: Gauge,
    /// Octets of that volume.
    pub volume_size: Gauge,
    /// 1 for each group, with its number.
    pub group_info: Family<GroupInfoLabel, Gauge>,
    /// Members that each group can have.
    pub members_capacity: Family<GroupLabel, Gauge>,
    pub members: Family<GroupLabel, Gauge>,
    /// Those of them that speak GDOI, in groups that admit it.
    pub gdoi_members: Family<GroupLabel, Gauge>,
    /// Sender-IDs each group can still grant.
    pub sender_ids_free: Family<GroupLabel, Gauge>,
    /// Sender-IDs each group can grant in an epoch.
    pub sender_ids_capacity: Family<GroupLabel, Gauge>,
    /// When the next planned rekey of each group is due, in seconds of UNIX time.
    pub next_rekey: Family<GroupLabel, Gauge<f64, AtomicU64>>,
    /// When the last key a member can hold ends, in seconds of UNIX time.
    pub traffic_key_expiry: Family<GroupLabel, Gauge<f64, AtomicU64>>,
    /// Rekeys that this key server delivered or could not make, by how they ended.
    pub rekeys: Family<ResultLabel, Counter>,
    /// From commit of a rekey to each acknowledgement.
    pub acknowledgement_seconds: Histogram,
    /// From the first datagram of a registration to its end.
    pub registration_seconds: Family<ResultLabel, Histogram>,
    /// Registrations and messages that were refused.
    pub registration_rejected: Family<ReasonLabel, Counter>,
    /// When each certificate in use ends, in seconds of UNIX time.
    pub certificate_expiry: Family<UseLabel, Gauge>,
    /// When each of them is to be renewed, in seconds of UNIX time.
    pub certificate_renewal: Family<UseLabel, Gauge>,
}

impl Metrics {
    /// Makes the figures and the registry that publishes them under `getvpn_`.
    pub fn new() -> (Self, Arc<Registry>) {
        let seconds = || Histogram::new(exponential_buckets(0.001, 2.0, 16));
        let metrics = Self {
            primary: Gauge::default(),
            quorum: Gauge::default(),
            term: Gauge::default(),
            commit_lag: Gauge::default(),
            voters: Family::default(),
            peers_refused: Counter::default(),
            connections_renewed: Counter::default(),
            peer_messages: Family::default(),
            peer_octets: Family::default(),
            volume_free: Gauge::default(),
            volume_size: Gauge::default(),
            group_info: Family::default(),
            members_capacity: Family::default(),
            members: Family::default(),
            gdoi_members: Family::default(),
            sender_ids_free: Family::default(),
            sender_ids_capacity: Family::default(),
            next_rekey: Family::default(),
            traffic_key_expiry: Family::default(),
            rekeys: Family::default(),
            acknowledgement_seconds: seconds(),
            registration_seconds: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(0.001, 2.0, 16))
            }),
            registration_rejected: Family::default(),
            certificate_expiry: Family::default(),
            certificate_renewal: Family::default(),
        };
        metrics.begin_with_zeros();
        let mut registry = Registry::with_prefix("getvpn");
        let all = metrics.clone();
        registry.register(
            "keyserver_primary",
            "1 while this key server is primary",
            all.primary,
        );
        registry.register(
            "keyserver_quorum",
            "1 while this key server works with a quorum of the others; 0 when it can make no key",
            all.quorum,
        );
        registry.register("keyserver_raft_term", "Term of the consensus", all.term);
        registry.register(
            "keyserver_raft_commit_lag_entries",
            "Log entries that are not applied here yet",
            all.commit_lag,
        );
        registry.register(
            "keyserver_voters",
            "Voting key servers by whether the primary reaches them; only the primary says so",
            all.voters,
        );
        registry.register(
            "keyserver_peers_refused",
            "Connections and messages that did not come from a key server of this group",
            all.peers_refused,
        );
        registry.register(
            "keyserver_connections_renewed",
            "Connections to other key servers that another one replaced before their end",
            all.connections_renewed,
        );
        registry.register(
            "keyserver_peer_messages",
            "Messages sent to and received from each of the other key servers",
            all.peer_messages,
        );
        registry.register(
            "keyserver_peer_octets",
            "Octets of the messages sent to and received from each of the other key servers",
            all.peer_octets,
        );
        registry.register(
            "keyserver_volume_free_octets",
            "Octets that can still be written to the volume with the data directory; without any the key server ends",
            all.volume_free,
        );
        registry.register(
            "keyserver_volume_size_octets",
            "Size of the volume with the data directory",
            all.volume_size,
        );
        registry.register(
            "keyserver_group_info",
            "1 for each group, with the number by which members know it",
            all.group_info,
        );
        registry.register(
            "keyserver_members_capacity",
            "Members that a group can have",
            all.members_capacity,
        );
        registry.register(
            "keyserver_members",
            "Members registered with a group",
            all.members,
        );
        registry.register(
            "keyserver_gdoi_members",
            "Registered members that speak GDOI; only for groups that admit it",
            all.gdoi_members,
        );
        registry.register(
            "sender_ids_free",
            "Sender-IDs a group can grant before a new epoch",
            all.sender_ids_free,
        );
        registry.register(
            "sender_ids_capacity",
            "Sender-IDs a group can grant in one epoch",
            all.sender_ids_capacity,
        );
        registry.register(
            "next_rekey_timestamp_seconds",
            "When the next planned rekey of a group is due",
            all.next_rekey,
        );
        registry.register(
            "traffic_key_expiry_timestamp_seconds",
            "When members hold no traffic key any more for something that the group protects",
            all.traffic_key_expiry,
        );
        registry.register(
            "rekey",
            "Rekeys by result; each is counted by the key server that made it",
            all.rekeys,
        );
        registry.register(
            "rekey_acknowledgement_seconds",
            "From commit of a rekey to an acknowledgement of it",
            all.acknowledgement_seconds,
        );
        registry.register(
            "registration_seconds",
            "From the first datagram of a registration to its end",
            all.registration_seconds,
        );
        registry.register(
            "registration_rejected",
            "Registrations and messages that were refused",
            all.registration_rejected,
        );
        registry.register(
            "certificate_expiry_timestamp_seconds",
            "When a certificate in use ends",
            all.certificate_expiry,
        );
        registry.register(
            "certificate_renewal_timestamp_seconds",
            "When a certificate in use is to be renewed",
            all.certificate_renewal,
        );
        registry.register("build", "What runs", Info::new(runtime::version::labels()));
        registry
            .sub_registry_with_prefix("keyserver")
            .register_collector(Box::new(Counts(messages::ALL)));
        (metrics, Arc::new(registry))
    }

    /// Nobody sees the first event of a figure that begins with it.
    fn begin_with_zeros(&self) {
        for result in RekeyResult::LABELS {
            drop(self.rekeys.get_or_create(&ResultLabel { result }));
        }
        for result in RegistrationResult::LABELS {
            let label = ResultLabel { result };
            drop(self.registration_seconds.get_or_create(&label));
        }
        let reasons = RejectReason::LABELS.iter().chain(RefusalCause::LABELS);
        for reason in reasons.chain(gdoi::responder::RejectReason::LABELS) {
            let label = ReasonLabel { reason };
            drop(self.registration_rejected.get_or_create(&label));
        }
    }

    pub fn count_rekey(&self, result: RekeyResult) {
        let result = result.label();
        self.rekeys.get_or_create(&ResultLabel { result }).inc();
    }

    /// Takes over how many voting key servers the primary reaches, and does not; `None` where nobody knows.
    pub fn observe_voters(&self, voters: Option<(usize, usize)>) {
        self.voters.clear();
        let Some((reachable, unreachable)) = voters else {
            return;
        };
        for (state, count) in [("reachable", reachable), ("unreachable", unreachable)] {
            self.voters
                .get_or_create(&StateLabel { state })
                .set(i64::try_from(count).unwrap_or(i64::MAX));
        }
    }

    /// Takes over what was exchanged with each of the other key servers, by its name. Nothing is cleared: whoever reads a
    /// counter in between would take it for one that began again.
    pub fn observe_peers(&self, peers: &[(String, Exchanged)]) {
        for (peer, it) in peers {
            for (figure, direction, count) in [
                (&self.peer_messages, "sent", it.messages_sent),
                (&self.peer_messages, "received", it.messages_received),
                (&self.peer_octets, "sent", it.octets_sent),
                (&self.peer_octets, "received", it.octets_received),
            ] {
                let label = PeerLabel {
                    peer: peer.clone(),
                    direction,
                };
                let counter = figure.get_or_create(&label);
                counter.inc_by(count.saturating_sub(counter.get()));
            }
        }
    }

    /// Takes the figures of all groups over from their status.
    ///
    /// `unix_seconds` is the present wall-clock time.
    pub fn observe_groups(&self, groups: &[GroupStatus], unix_seconds: f64) {
        self.group_info.clear();
        self.members_capacity.clear();
        self.members.clear();
        self.gdoi_members.clear();
        self.sender_ids_free.clear();
        self.sender_ids_capacity.clear();
        self.next_rekey.clear();
        self.traffic_key_expiry.clear();
        for group in groups {
            let label = GroupLabel {
                group: group.name.clone(),
            };
            let info = GroupInfoLabel {
                group: group.name.clone(),
                group_id: group.group_id,
            };
            self.group_info.get_or_create(&info).set(1);
            self.members_capacity
                .get_or_create(&label)
                .set(i64::from(LEAVES));
            self.members
                .get_or_create(&label)
                .set(i64::from(group.members));
            if let Some(gdoi) = &group.gdoi {
                let members = i64::from(gdoi.members);
                self.gdoi_members.get_or_create(&label).set(members);
            }
            let free = group
                .sender_ids_capacity
                .saturating_sub(group.sender_ids_used);
            self.sender_ids_free
                .get_or_create(&label)
                .set(i64::try_from(free).unwrap_or(i64::MAX));
            self.sender_ids_capacity
                .get_or_create(&label)
                .set(i64::try_from(group.sender_ids_capacity).unwrap_or(i64::MAX));
            if let Some(next) = group
                .next_rekey_ms
                .and_then(|next| u32::try_from(next / 1000).ok())
            {
                self.next_rekey
                    .get_or_create(&label)
                    .set(unix_seconds + f64::from(next));
            }
            let left = group.keys_left_ms;
            if let Some(last) = left.and_then(|left| u32::try_from(left / 1000).ok()) {
                self.traffic_key_expiry
                    .get_or_create(&label)
                    .set(unix_seconds + f64::from(last));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_figure_is_published_with_its_prefix() {
        let (metrics, registry) = Metrics::new();
        metrics.primary.set(1);
        metrics
            .registration_rejected
            .get_or_create(&ReasonLabel { reason: "identity" })
            .inc();
        metrics.observe_voters(Some((2, 1)));
        let exchanged = Exchanged {
            messages_received: 3,
            ..Exchanged::default()
        };
        for _ in 0..2 {
            metrics.observe_peers(&[("ks-1".to_owned(), exchanged)]);
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("encodes");
        assert!(
            text.contains("getvpn_keyserver_voters{state=\"unreachable\"} 1\n"),
            "{text}"
        );
        let messages =
            "getvpn_keyserver_peer_messages_total{peer=\"ks-1\",direction=\"received\"} 3\n";
        assert!(text.contains(messages), "{text}");
        assert!(text.contains("getvpn_keyserver_primary 1\n"), "{text}");
        assert!(
            text.contains("getvpn_registration_rejected_total{reason=\"identity\"} 1\n"),
            "{text}"
        );
        for first in [
            "getvpn_rekey_total{result=\"silent_members\"} 0\n",
            "getvpn_registration_seconds_count{result=\"refused\"} 0\n",
            "getvpn_registration_rejected_total{reason=\"authentication\"} 0\n",
            "getvpn_registration_rejected_total{reason=\"evicted\"} 0\n",
        ] {
            assert!(text.contains(first), "{first} is missing in {text}");
        }
        assert!(text.contains("getvpn_build_info{version="), "{text}");
    }
}
