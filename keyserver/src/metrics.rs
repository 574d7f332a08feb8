//! Prometheus metrics of the key server. Label values are either fixed strings or names of groups
//! and key servers.

mod labels;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crds::admin::status::GroupStatus;
use gikev2::rekey::key_tree::MAX_LEAVES;
use gikev2::responder::RejectReason;
use keyserver_core::audit::RejectionCause;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Metric, Registry};
use runtime::message::EventCountCollector;

pub use labels::{
    CertificateLabel, GroupInfoLabel, GroupLabel, PeerLabel, ReachabilityLabel, ReasonLabel,
    RegistrationResult, RekeyResult, ResultLabel,
};

use crate::messages;
use crate::raft::transport::TrafficStats;

/// The Prometheus metrics of one key server. Cloning returns a handle to the same metrics.
///
/// [`Self::new`] contains each metric's help text. Timestamps are in seconds since the Unix epoch.
#[derive(Clone, Debug)]
pub struct Metrics {
    pub primary: Gauge,
    pub quorum: Gauge,
    pub term: Gauge,
    pub commit_lag: Gauge,
    pub voters: Family<ReachabilityLabel, Gauge>,
    pub peers_rejected: Counter,
    pub connections_renewed: Counter,
    pub peer_messages: Family<PeerLabel, Counter>,
    pub peer_bytes: Family<PeerLabel, Counter>,
    pub volume_free: Gauge,
    pub volume_size: Gauge,
    pub group_info: Family<GroupInfoLabel, Gauge>,
    pub members_capacity: Family<GroupLabel, Gauge>,
    pub members: Family<GroupLabel, Gauge>,
    pub gdoi_members: Family<GroupLabel, Gauge>,
    pub sender_ids_free: Family<GroupLabel, Gauge>,
    pub sender_ids_capacity: Family<GroupLabel, Gauge>,
    pub next_rekey: Family<GroupLabel, Gauge<f64, AtomicU64>>,
    pub traffic_key_expiry: Family<GroupLabel, Gauge<f64, AtomicU64>>,
    pub rekeys: Family<ResultLabel, Counter>,
    pub acknowledgement_seconds: Histogram,
    pub registration_seconds: Family<ResultLabel, Histogram>,
    pub registration_rejected: Family<ReasonLabel, Counter>,
    pub certificate_expiry: Family<CertificateLabel, Gauge>,
    pub certificate_renewal: Family<CertificateLabel, Gauge>,
}

/// Helper that creates metrics and adds them to a registry.
struct RegistryBuilder(Registry);

impl RegistryBuilder {
    fn register_default<M: Metric + Clone + Default>(&mut self, name: &str, help: &str) -> M {
        self.register(name, help, M::default())
    }

    fn register<M: Metric + Clone>(&mut self, name: &str, help: &str, metric: M) -> M {
        self.0.register(name, help, metric.clone());
        metric
    }
}

/// Converts a count to the `i64` that gauges and trace fields use, saturating at `i64::MAX`.
pub(crate) fn saturating_cast_to_i64(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

impl Metrics {
    /// Creates the metrics and a registry that exports them with the prefix `getvpn_`.
    pub fn new() -> (Self, Arc<Registry>) {
        let latency_histogram: fn() -> Histogram =
            || Histogram::new(exponential_buckets(0.001, 2.0, 16));
        let mut builder = RegistryBuilder(Registry::with_prefix("getvpn"));
        let metrics = Self {
primary: builder.register_default("keyserver_primary", "1 while this key server is primary"),
quorum: builder.register_default("keyserver_quorum", "1 while this key server is part of a quorum; 0 when no new keys can be created"),
term: builder.register_default("keyserver_raft_term", "Current Raft term"),
commit_lag: builder.register_default("keyserver_raft_commit_lag_entries", "Raft log entries that this key server has not applied yet"),
voters: builder.register_default("keyserver_voters", "Voting key servers by reachability from the primary; reported only by the primary"),
peers_rejected: builder.register_default("keyserver_peers_refused", "Connections and messages that did not come from a key server of this group"),
connections_renewed: builder.register_default("keyserver_connections_renewed", "Connections to other key servers that were replaced before they expired"),
peer_messages: builder.register_default("keyserver_peer_messages", "Messages sent to and received from each of the other key servers"),
peer_bytes: builder.register_default("keyserver_peer_octets", "Bytes of the messages sent to and received from each of the other key servers"),
volume_free: builder.register_default("keyserver_volume_free_octets", "Free bytes on the volume with the data directory; the key server exits when the volume is full"),
volume_size: builder.register_default("keyserver_volume_size_octets", "Size of the volume with the data directory"),
group_info: builder.register_default("keyserver_group_info", "1 for each group, labelled with its group ID"),
members_capacity: builder.register_default("keyserver_members_capacity", "Maximum number of members in a group"),
members: builder.register_default("keyserver_members", "Members registered with a group"),
gdoi_members: builder.register_default("keyserver_gdoi_members", "Registered members that use GDOI; reported only for groups that allow GDOI"),
sender_ids_free: builder.register_default("sender_ids_free", "Sender-IDs a group can grant before a new epoch"),
sender_ids_capacity: builder.register_default("sender_ids_capacity", "Sender-IDs a group can grant in one epoch"),
next_rekey: builder.register_default("next_rekey_timestamp_seconds", "When the next planned rekey of a group is due"),
traffic_key_expiry: builder.register_default("traffic_key_expiry_timestamp_seconds", "Earliest time at which members run out of traffic keys for any of the traffic that the group protects"),
rekeys: builder.register_default("rekey", "Rekeys by result; each is counted by the key server that created it"),
acknowledgement_seconds: builder.register("rekey_acknowledgement_seconds", "Time from the commit of a rekey to a member's acknowledgement", latency_histogram()),
registration_seconds: builder.register("registration_seconds", "Time from the first datagram of a registration to its completion", Family::new_with_constructor(latency_histogram)),
registration_rejected: builder.register_default("registration_rejected", "Registrations and messages that were rejected"),
certificate_expiry: builder.register_default("certificate_expiry_timestamp_seconds", "When a certificate in use expires"),
certificate_renewal: builder.register_default("certificate_renewal_timestamp_seconds", "When a certificate in use is due for renewal"),
};
        metrics.init_labelled_series();
        let RegistryBuilder(mut registry) = builder;
        registry.register(
            "build",
            "Build information",
            Info::new(runtime::version::build_info_labels()),
        );
        registry
            .sub_registry_with_prefix("keyserver")
            .register_collector(Box::new(EventCountCollector(messages::ALL)));
        (metrics, Arc::new(registry))
    }

    /// Initializes every labelled series to zero. Otherwise Prometheus would miss the first
    /// increment of each series.
    fn init_labelled_series(&self) {
        for result in RekeyResult::LABELS {
            drop(self.rekeys.get_or_create(&ResultLabel { result }));
        }
        for result in RegistrationResult::LABELS {
            let label = ResultLabel { result };
            drop(self.registration_seconds.get_or_create(&label));
        }
        let reasons = RejectReason::LABELS.iter().chain(RejectionCause::LABELS);
        for reason in reasons.chain(gdoi::responder::RejectReason::LABELS) {
            let label = ReasonLabel { reason };
            drop(self.registration_rejected.get_or_create(&label));
        }
    }

    pub fn count_rekey(&self, result: RekeyResult) {
        let result = result.label();
        self.rekeys.get_or_create(&ResultLabel { result }).inc();
    }

    /// Records the numbers of reachable and unreachable Raft voters, as seen by the leader. `None`
    /// means that the numbers are unknown and clears the metric.
    pub fn update_voter_metrics(&self, voters: Option<(usize, usize)>) {
        self.voters.clear();
        let Some((reachable, unreachable)) = voters else {
            return;
        };
        for (state, count) in [("reachable", reachable), ("unreachable", unreachable)] {
            let label = ReachabilityLabel { state };
            self.voters.get_or_create(&label).set(saturating_cast_to_i64(count));
        }
    }

    /// Updates the per-peer message and byte counters. The counters are never cleared, because a
    /// concurrent Prometheus scrape would see a counter reset.
    pub fn update_peer_metrics(&self, peers: &[(String, TrafficStats)]) {
        for (peer, stats) in peers {
            for (family, direction, count) in [
                (&self.peer_messages, "sent", stats.messages_sent),
                (&self.peer_messages, "received", stats.messages_received),
                (&self.peer_bytes, "sent", stats.bytes_sent),
                (&self.peer_bytes, "received", stats.bytes_received),
            ] {
                let label = PeerLabel { peer: peer.clone(), direction };
                let counter = family.get_or_create(&label);
                counter.inc_by(count.saturating_sub(counter.get()));
            }
        }
    }

    /// Updates the per-group metrics from the status of each group.
    ///
    /// `unix_seconds` is the current wall-clock time.
    pub fn update_group_metrics(&self, groups: &[GroupStatus], unix_seconds: f64) {
        self.group_info.clear();
        self.members_capacity.clear();
        self.members.clear();
        self.gdoi_members.clear();
        self.sender_ids_free.clear();
        self.sender_ids_capacity.clear();
        self.next_rekey.clear();
        self.traffic_key_expiry.clear();
        for group in groups {
            let label = GroupLabel { group: group.name.clone() };
            let info = GroupInfoLabel { group: group.name.clone(), group_id: group.group_id };
            self.group_info.get_or_create(&info).set(1);
            let capacity = group.sender_ids_capacity;
            let free = capacity.saturating_sub(group.sender_ids_used);
            let set = |family: &Family<GroupLabel, Gauge>, count: i64| {
                family.get_or_create(&label).set(count)
            };
            set(&self.members_capacity, MAX_LEAVES.into());
            set(&self.members, group.members.into());
            if let Some(gdoi) = &group.gdoi {
                set(&self.gdoi_members, gdoi.members.into());
            }
            set(&self.sender_ids_free, saturating_cast_to_i64(free));
            set(&self.sender_ids_capacity, saturating_cast_to_i64(capacity));
            for (family, remaining_ms) in [
                (&self.next_rekey, group.next_rekey_ms),
                (&self.traffic_key_expiry, group.keys_left_ms),
            ] {
                if let Some(remaining) =
                    remaining_ms.and_then(|remaining| u32::try_from(remaining / 1000).ok())
                {
                    let timestamp = unix_seconds + f64::from(remaining);
                    family.get_or_create(&label).set(timestamp);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_exported_with_prefix() {
        let (metrics, registry) = Metrics::new();
        metrics.primary.set(1);
        metrics.registration_rejected.get_or_create(&ReasonLabel { reason: "identity" }).inc();
        metrics.update_voter_metrics(Some((2, 1)));
        let stats = TrafficStats { messages_received: 3, ..TrafficStats::default() };
        for _ in 0..2 {
            metrics.update_peer_metrics(&[("ks-1".to_owned(), stats)]);
        }
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("encodes");
        assert!(text.contains("getvpn_keyserver_voters{state=\"unreachable\"} 1\n"), "{text}");
        let messages =
            "getvpn_keyserver_peer_messages_total{peer=\"ks-1\",direction=\"received\"} 3\n";
        assert!(text.contains(messages), "{text}");
        assert!(text.contains("getvpn_keyserver_primary 1\n"), "{text}");
        assert!(
            text.contains("getvpn_registration_rejected_total{reason=\"identity\"} 1\n"),
            "{text}"
        );
        for series in [
            "getvpn_rekey_total{result=\"silent_members\"} 0\n",
            "getvpn_registration_seconds_count{result=\"refused\"} 0\n",
            "getvpn_registration_rejected_total{reason=\"authentication\"} 0\n",
            "getvpn_registration_rejected_total{reason=\"evicted\"} 0\n",
        ] {
            assert!(text.contains(series), "{series} is missing in {text}");
        }
        assert!(text.contains("getvpn_build_info{version="), "{text}");
    }
}
