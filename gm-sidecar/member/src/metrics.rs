//! Prometheus metrics, derived from the member's status report. The control socket serves the same
//! report.
//!
//! The event loop publishes a new report every second, so a scrape never waits for the event loop.
//! Label cardinality is bounded, because values come from fixed sets such as configured groups and
//! drop reasons.

use std::fmt;

use gikev2::rekey::RekeyError;
use gm_core::drop_reason::DropReason;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;
use runtime::message::EventCountCollector;
use tokio::sync::watch;

use crate::control::report::{GroupReport, PacketTotals, Report};
use crate::messages;

/// The member's latest status report. The event loop writes it, and the metrics endpoint reads it.
#[derive(Clone, Debug, Default)]
pub struct LatestReport(watch::Sender<Report>);

impl LatestReport {
    pub fn set(&self, report: Report) {
        self.0.send_replace(report);
    }

    pub fn get(&self) -> Report {
        self.0.borrow().clone()
    }

    pub(crate) async fn wait_until_ready(&self) {
        let _ = self.0.subscribe().wait_for(|it| it.ready).await;
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Report> {
        self.0.subscribe()
    }
}

/// Creates a registry that exports `latest` as metrics.
pub fn build_registry(latest: LatestReport) -> Registry {
    let mut registry = Registry::with_prefix("getvpn_member");
    registry.register(
        "build",
        "Version and commit of this binary",
        Info::new(runtime::version::build_info_labels()),
    );
    registry.register_collector(Box::new(ReportCollector(latest)));
    registry.register_collector(Box::new(EventCountCollector(messages::ALL)));
    registry
}

#[derive(Debug)]
struct ReportCollector(LatestReport);

/// One sample: labels and value.
type Sample = (Vec<(&'static str, String)>, f64);

impl Collector for ReportCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let report = self.0.get();
        let mut scrape = ScrapeEncoder(encoder);
        scrape.encode_gauge(
            "ready",
            "Whether keys, receive path and firewall rules are in place",
            build_unlabelled_sample(bool_to_f64(report.ready)),
        )?;
        scrape.encode_gauge(
            "fail_closed",
            "Whether all traffic that is not explicitly allowed is dropped because a group was never joined",
            build_unlabelled_sample(bool_to_f64(report.guard.closed)),
        )?;
        scrape.encode_gauge(
            "exposed",
            "Whether protected traffic may go unencrypted, because a group was never joined",
            build_unlabelled_sample(bool_to_f64(report.guard.exposed)),
        )?;
        scrape.encode_gauge(
            "feed_stale_seconds",
            "Time since the member lost the operator's feed, or 0 while it is current",
            build_unlabelled_sample(count_to_f64(report.feed_stale_seconds.unwrap_or(0))),
        )?;
        encode_packet_metrics(&mut scrape, &report)?;
        encode_group_metrics(&mut scrape, &[&report.groups[..], &report.links].concat())
    }
}

fn encode_packet_metrics(scrape: &mut ScrapeEncoder<'_>, report: &Report) -> fmt::Result {
    let per_queue = |counts: fn(&PacketTotals) -> [u64; 2]| {
        let mut samples = Vec::new();
        for (queue, packets) in report.queues.iter().enumerate() {
            for (direction, count) in ["outbound", "inbound"].into_iter().zip(counts(packets)) {
                let direction = ("direction", direction.to_owned());
                let labels = vec![direction, ("queue", queue.to_string())];
                samples.push((labels, count_to_f64(count)));
            }
        }
        samples
    };
    scrape.encode_counter(
        "packets",
        "Packets encrypted and sent, or received and decrypted",
        per_queue(|packets| [packets.sent, packets.received]),
    )?;
    scrape.encode_counter(
        "octets",
        "Bytes of the inner packets encrypted and sent, or received and decrypted",
        per_queue(|packets| [packets.sent_octets, packets.received_octets]),
    )?;
    // Export every drop reason, even if its count is zero. Otherwise the series would start at the
    // first drop, and `rate()` would miss that drop.
    let reasons = DropReason::ALL.iter().map(|reason| reason.label());
    let drops = reasons.chain(gm_firewall::NETWORK_POLICY_REASONS).map(|reason| {
        let count = report.drops.get(reason).copied().unwrap_or(0);
        (vec![("reason", reason.to_owned())], count_to_f64(count))
    });
    scrape.encode_counter("drops", "Packets dropped by the data path", drops.collect())?;
    scrape.encode_gauge(
        "replay_windows",
        "Replay windows, one for each sender, key and DSCP",
        build_unlabelled_sample(count_to_f64(report.replay_windows.kept)),
    )?;
    scrape.encode_counter(
        "replay_windows_evicted",
        "Replay windows evicted because the table was full",
        build_unlabelled_sample(count_to_f64(report.replay_windows.evicted)),
    )?;
    let by_rule = report.guard.drops.iter();
    let by_rule = by_rule.map(|(rule, count)| (vec![("rule", rule.clone())], count_to_f64(*count)));
    scrape.encode_counter(
        "guard_drops",
        "Packets dropped by the member's firewall rules",
        by_rule.collect(),
    )?;
    scrape.encode_counter(
        "guard_unmatched",
        "Unencrypted packets that match a permit rule's destination but no permit rule's source",
        build_unlabelled_sample(count_to_f64(report.guard.unmatched.values().sum())),
    )
}

fn encode_group_metrics(scrape: &mut ScrapeEncoder<'_>, groups: &[GroupReport]) -> fmt::Result {
    let label = |group: &GroupReport| ("group", group.group_id.to_string());
    let per_group = |value: fn(&GroupReport) -> Option<f64>| {
        let sample = |group| Some((vec![label(group)], value(group)?));
        groups.iter().filter_map(sample).collect()
    };
    scrape.encode_gauge(
        "registered",
        "Whether a key server has admitted the member",
        per_group(|group| Some(bool_to_f64(group.registered))),
    )?;
    scrape.encode_gauge(
        "traffic_key_remaining_seconds",
        "Time until the last traffic key expires",
        per_group(|group| {
            let remaining = group.traffic_keys.iter().map(|key| key.remaining_seconds);
            remaining.reduce(f64::max)
        }),
    )?;
    scrape.encode_gauge(
        "rekey_sa_remaining_seconds",
        "Time until the Rekey SA expires",
        per_group(|group| group.rekey_sa_remaining_seconds),
    )?;
    scrape.encode_gauge(
        "policy_revision",
        "Revision of the group's policy",
        per_group(|group| group.policy_revision.map(count_to_f64)),
    )?;
    scrape.encode_counter(
        "registrations",
        "Registrations that succeeded",
        per_group(|group| Some(count_to_f64(group.registrations))),
    )?;
    scrape.encode_counter(
        "registration_failures",
        "Attempts to register that failed",
        per_group(|group| Some(count_to_f64(group.failed_attempts))),
    )?;
    let mut rekeys = Vec::new();
    for group in groups {
        let labels = |result: &str| vec![label(group), ("result", result.to_owned())];
        rekeys.push((labels("accepted"), count_to_f64(group.rekeys_accepted)));
        rekeys.push((labels("repeated"), count_to_f64(group.rekeys_repeated)));
        for cause in RekeyError::LABELS {
            let count = group.rekeys_refused.get(*cause).copied().unwrap_or(0);
            rekeys.push((labels(cause), count_to_f64(count)));
        }
    }
    let help = "Rekey messages received, by result";
    scrape.encode_counter("rekeys", help, rekeys)
}

/// Encoder for the metrics of one scrape.
struct ScrapeEncoder<'a>(DescriptorEncoder<'a>);

impl ScrapeEncoder<'_> {
    fn encode_gauge(&mut self, name: &str, help: &str, samples: Vec<Sample>) -> fmt::Result {
        self.encode(name, help, samples, ConstGauge::new)
    }

    fn encode_counter(&mut self, name: &str, help: &str, samples: Vec<Sample>) -> fmt::Result {
        self.encode(name, help, samples, ConstCounter::new)
    }

    fn encode<M: EncodeMetric>(
        &mut self,
        name: &str,
        help: &str,
        samples: Vec<Sample>,
        new_metric: fn(f64) -> M,
    ) -> fmt::Result {
        let kind = new_metric(0.0).metric_type();
        let mut metric = self.0.encode_descriptor(name, help, None, kind)?;
        for (labels, value) in samples {
            if labels.is_empty() {
                return new_metric(value).encode(metric);
            }
            new_metric(value).encode(metric.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// Returns the single sample of a metric without labels.
fn build_unlabelled_sample(value: f64) -> Vec<Sample> {
    vec![(Vec::new(), value)]
}

fn bool_to_f64(value: bool) -> f64 {
    if value { 1.0 } else { 0.0 }
}

/// Converts a count to a Prometheus sample. Like all Prometheus values, it loses precision above
/// 2^53.
fn count_to_f64(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::report::ReplayWindowReport;

    #[test]
    fn a_scrape_shows_the_latest_report() {
        let latest = LatestReport::default();
        let registry = build_registry(latest.clone());
        let mut report = Report { ready: true, ..Report::default() };
        report.guard.exposed = true;
        report.drops.insert("unknown_spi".to_owned(), 3);
        report.replay_windows = ReplayWindowReport { kept: 5, evicted: 1 };
        report.groups.push(GroupReport {
            group_id: 7,
            registered: true,
            rekeys_accepted: 2,
            ..GroupReport::default()
        });
        latest.set(report);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).expect("text");
        for line in [
            "getvpn_member_ready 1.0",
            "getvpn_member_fail_closed 0.0",
            "getvpn_member_exposed 1.0",
            concat!(
                "getvpn_member_build_info{version=\"",
                env!("CARGO_PKG_VERSION"),
                "-dev\",commit=\"\"} 1"
            ),
            "getvpn_member_drops_total{reason=\"unknown_spi\"} 3.0",
            "getvpn_member_replay_windows 5.0",
            "getvpn_member_drops_total{reason=\"replayed\"} 0.0",
            "getvpn_member_replay_windows_evicted_total 1.0",
            "getvpn_member_registered{group=\"7\"} 1.0",
            "getvpn_member_rekeys_total{group=\"7\",result=\"accepted\"} 2.0",
            "getvpn_member_rekeys_total{group=\"7\",result=\"signature\"} 0.0",
        ] {
            assert!(text.contains(line), "{line} is missing in:\n{text}");
        }
    }
}
