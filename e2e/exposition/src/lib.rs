//! Lists every Prometheus metric that the getvpn binaries export.
//!
//! Used to generate the metrics reference and to check that alerts and the dashboard refer only to
//! existing metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context, Result};
use gm_sidecar_member::control::report::{GroupReport, PacketTotals, Report, TrafficKeyReport};
use gm_sidecar_member::metrics::LatestReport;
use keyserver::metrics::{CertificateLabel, GroupInfoLabel, GroupLabel};
use keyserver::raft::transport::TrafficStats;
use operator::metrics::{EnrolmentLabel, ResourceKindLabel};
use prometheus_client::registry::Registry;
use runtime::metrics_format::MetricsFormat;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metric {
    /// The metric type: `gauge`, `counter`, `histogram` or `info`.
    pub kind: String,
    pub help: String,
    /// The metric's label names.
    pub labels: BTreeSet<String>,
    /// Series names that can be used in queries. A histogram has several.
    pub series: BTreeSet<String>,
}

/// Metrics by name. Counter names include the `_total` suffix; histogram names have no suffix.
pub type Metrics = BTreeMap<String, Metric>;

/// Returns the name of each binary and its metrics in the classic Prometheus text format.
pub fn render_classic_format() -> Result<Vec<(&'static str, String)>> {
    let all = [
        ("keyserver", key_server_registry()),
        ("gm-sidecar", Arc::new(member_registry())),
        ("operator", operator_registry()),
    ];
    all.into_iter()
        .map(|(name, registry)| Ok((name, MetricsFormat::Classic.encode(&registry)?)))
        .collect()
}

/// Returns the metrics that a key server exports.
pub fn key_server() -> Result<Metrics> {
    collect_metrics(&key_server_registry())
}

fn key_server_registry() -> Arc<Registry> {
    let (metrics, registry) = keyserver::metrics::Metrics::new();
    let group = GroupLabel { group: String::from("voice") };
    metrics.update_voter_metrics(Some((2, 1)));
    metrics.update_peer_metrics(&[(String::from("voice-ks-1"), TrafficStats::default())]);
    let info = GroupInfoLabel { group: String::from("voice"), group_id: 7 };
    metrics.group_info.get_or_create(&info).set(1);
    for gauge in [
        &metrics.members,
        &metrics.gdoi_members,
        &metrics.members_capacity,
        &metrics.sender_ids_free,
        &metrics.sender_ids_capacity,
    ] {
        gauge.get_or_create(&group).set(1);
    }
    for gauge in [&metrics.traffic_key_expiry, &metrics.next_rekey] {
        gauge.get_or_create(&group).set(1.0);
    }
    let purpose = CertificateLabel { r#use: "ike" };
    for gauge in [&metrics.certificate_expiry, &metrics.certificate_renewal] {
        gauge.get_or_create(&purpose).set(1);
    }
    registry
}

/// Returns the metrics that a group member exports.
pub fn member() -> Result<Metrics> {
    collect_metrics(&member_registry())
}

fn member_registry() -> Registry {
    let mut report = Report::default();
    report.queues.push(PacketTotals::default());
    report.guard.drops.insert(String::from("clear_inbound"), 1);
    report.groups.push(GroupReport {
        policy_revision: Some(1),
        rekey_sa_remaining_seconds: Some(1.0),
        traffic_keys: vec![TrafficKeyReport::default()],
        ..GroupReport::default()
    });
    let latest = LatestReport::default();
    latest.set(report);
    gm_sidecar_member::metrics::build_registry(latest)
}

/// Returns the metrics that the operator exports.
pub fn operator() -> Result<Metrics> {
    collect_metrics(&operator_registry())
}

fn operator_registry() -> Arc<Registry> {
    let (metrics, registry) = operator::metrics::Metrics::new(|_| {});
    let kind = ResourceKindLabel { kind: "GetVpnGroup" };
    metrics.reconcile_seconds.get_or_create(&kind).observe(1.0);
    metrics.applies.get_or_create(&kind).inc();
    let enrolment = EnrolmentLabel { request: "enrol", outcome: "Accepted" };
    metrics
        .traffic
        .get_or_create(&operator::metrics::TrafficLabels::new("shop", "api", "encrypted"))
        .inc();
    metrics.enrolments.get_or_create(&enrolment).inc();
    let member = r#"{"metadata": {"namespace": "shop"}, "spec": {"groupRef": {"name": "wan"}}}"#;
    let member = serde_json::from_str(member).expect("a GroupMember");
    let members = [Arc::new(member)];
    metrics.audit.update(&members, 0);
    metrics.update_problem_gauge(&[], &members, 0);
    let group = serde_json::json!({
        "metadata": { "name": "wan" },
        "spec": { "groupID": 1 },
        "status": { "links": [{
            "site": { "name": "west", "networks": [] },
            "link": { "name": "east", "networks": [], "addresses": [], "caBundle": "" },
            "reason": "", "message": "", "sinceTime": "2026-01-01T00:00:00Z",
            "progress": {
                "step": "Bidirectional", "declared": "True", "applied": "True", "ready": "True",
                "revision": 1, "seenRevision": 1,
            },
        }] },
    });
    let group = serde_json::from_value(group).expect("a GetVpnGroup");
    metrics.update_link_gauge(&[Arc::new(group)]);
    registry
}

fn collect_metrics(registry: &Registry) -> Result<Metrics> {
    parse(&MetricsFormat::OpenMetrics.encode(registry)?)
}

/// Parses the OpenMetrics text format.
fn parse(text: &str) -> Result<Metrics> {
    let mut metrics = Metrics::new();
    let mut current = String::new();
    let mut families: BTreeMap<String, Metric> = BTreeMap::new();
    for line in text.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            let (name, help) = help.split_once(' ').context("HELP line has no description")?;
            current = name.to_owned();
            let family = families.entry(current.clone()).or_default();
            family.help = help.trim_end_matches('.').to_owned();
        } else if let Some(kind) = line.strip_prefix("# TYPE ") {
            let (name, kind) = kind.split_once(' ').context("TYPE line has no metric type")?;
            let family = families.get_mut(name).context("TYPE without HELP")?;
            family.kind = kind.to_owned();
        } else if !line.starts_with('#') {
            let family = families
                .get_mut(&current)
                .context("sample precedes the HELP line of its metric family")?;
            let (name, labels) = parse_sample(line);
            family.series.insert(name);
            family.labels.extend(labels.into_iter().filter(|label| label != "le"));
        }
    }
    for (name, family) in families {
        let name = match family.kind.as_str() {
            "counter" => format!("{name}_total"),
            "info" => format!("{name}_info"),
            _ => name,
        };
        metrics.insert(name, family);
    }
    Ok(metrics)
}

/// Parses a sample line into its series name and label names.
fn parse_sample(line: &str) -> (String, Vec<String>) {
    let Some((name, rest)) = line.split_once('{') else {
        let name = line.split(' ').next().unwrap_or_default();
        return (name.to_owned(), Vec::new());
    };
    let labels = rest.rsplit_once('}').map_or("", |(labels, _)| labels);
    let labels = labels
        .split(',')
        .filter_map(|label| label.split_once('='))
        .map(|(label, _)| label.to_owned())
        .collect();
    (name.to_owned(), labels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_labels_and_series_of_each_metric_type() {
        let found = parse(
            "# HELP a_b Counted.\n# TYPE a_b counter\na_b_total{x=\"1\",y=\"2\"} 3\n\
             # HELP h Timed.\n# TYPE h histogram\nh_sum{x=\"1\"} 1\nh_count{x=\"1\"} 1\nh_bucket{le=\"1\",x=\"1\"} 1\n# EOF\n",
        )
        .expect("valid");
        let names: Vec<&str> = found.keys().map(String::as_str).collect();
        assert_eq!(names, ["a_b_total", "h"]);
        let histogram = &found["h"];
        assert_eq!(histogram.labels, BTreeSet::from([String::from("x")]));
        assert!(histogram.series.contains("h_bucket"));
        assert_eq!(found["a_b_total"].help, "Counted");
    }
}
