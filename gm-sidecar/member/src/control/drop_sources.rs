//! The section of the status report that lists the sources of recently dropped packets.

use std::time::Instant;

use gm_core::drop_sources::{DropSource, recent_drop_sources};
use gm_core::member::DropSourceReport;

/// Lists the sources of a group's dropped packets, most recent first. `all` must contain the drops
/// from both the data path and the firewall.
pub fn build_group_report(
    group_id: u32,
    all: &[DropSource],
    now: Instant,
) -> Vec<DropSourceReport> {
    let report = |last: &DropSource| DropSourceReport {
        source: last.source.to_string(),
        source_name: None,
        sender_id: last.sender_id.map(|sender_id| sender_id.0),
        reason: last.reason.label().to_owned(),
        packets: last.packets,
        last_seen_seconds: now.saturating_duration_since(last.last_seen).as_secs(),
    };
    recent_drop_sources(group_id, all).iter().map(report).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::report::{GroupReport, Report};
    use crate::control::status_text::render;
    use gm_core::drop_sources::InboundDropReason;
    use gm_core::esp::SenderId;
    use std::time::Duration;

    // GET VPN row 235
    #[test]
    fn shows_senders_of_dropped_packets_with_reason_count_and_age() {
        let seen = Instant::now();
        let late = DropSource {
            group_id: 7,
            source: [10, 1, 0, 3].into(),
            sender_id: Some(SenderId(12)),
            reason: InboundDropReason::TooOld,
            packets: 4,
            last_seen: seen,
        };
        let plaintext = DropSource {
            source: [10, 1, 0, 9].into(),
            sender_id: None,
            reason: InboundDropReason::Plaintext,
            last_seen: seen + Duration::from_secs(2),
            ..late
        };
        let other_group = DropSource { group_id: 8, ..late };
        let now = seen + Duration::from_secs(30);
        let report = Report {
            groups: vec![GroupReport {
                last_offenders: build_group_report(7, &[late, other_group, plaintext], now),
                ..GroupReport::default()
            }],
            ..Report::default()
        };
        let text = render(&report);
        let lines: Vec<Vec<&str>> = text
            .lines()
            .skip_while(|line| !line.contains("DROPPED FROM"))
            .skip(1)
            .map(|line| line.split_whitespace().collect())
            .collect();
        let expected =
            [["10.1.0.9", "-", "clear", "4", "28s"], ["10.1.0.3", "12", "too_old", "4", "30s"]];
        assert_eq!(lines, expected, "{text}");
    }
}
