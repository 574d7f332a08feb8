//! Builds the member's status report.

use runtime::clock;

use super::Runner;
use crate::control::access_list::build_access_list_report;
use crate::control::drop_sources;
use crate::control::report::{
    DeviceReport, FirewallReport, Report, build_packet_report, build_replay_window_report,
    copy_sa_counters_to_reports,
};
use crate::kernel::Status;
use crate::nftables::firewall::{
    is_bypass_counter, is_drop_counter, is_fail_open_counter, is_unmatched_source_counter,
};

impl Runner {
    fn build_firewall_report(&self, kernel: &Status) -> FirewallReport {
        let counted = |include: fn(&str) -> bool| {
            let all = kernel.statistics.firewall.clone().into_iter();
            all.filter(|(counter, _)| include(counter)).collect()
        };
        let example = |(source, destination): &(_, _)| format!("{source} to {destination}");
        FirewallReport {
            installed: kernel.has_firewall,
            closed: self.member.is_failing_closed(),
            exposed: self.member.is_failing_open(),
            exposures: counted(is_fail_open_counter),
            drops: counted(is_drop_counter),
            bypassed: counted(is_bypass_counter),
            unmatched: counted(is_unmatched_source_counter),
            unmatched_examples: kernel.statistics.unmatched.iter().map(example).collect(),
            blocked: (kernel.statistics.blocked.iter().copied())
                .filter(|_| self.member.is_failing_closed())
                .collect(),
        }
    }

    pub(super) fn build_status_report(&self) -> Report {
        let counters = self.data_path.counters();
        let statistics = self.data_path.sa_statistics();
        let mut offenders = self.data_path.replayed_packet_senders();
        let stale_since = self.feed.stale_since();
        let kernel = self.kernel.status();
        offenders.extend_from_slice(kernel.statistics.plaintext_sources.recent_senders());
        let ready = self.health.check_readiness();
        let now = clock::now();
        let mut groups = self.member.status(now);
        for group in &mut groups {
            copy_sa_counters_to_reports(&mut group.traffic_keys, &statistics);
            group.last_offenders =
                drop_sources::build_group_report(group.group_id, &offenders, now);
        }
        Report {
            name: self.config.name.clone(),
            version: runtime::version::number().to_owned(),
            uptime_seconds: now.saturating_duration_since(self.started).as_secs(),
            ready: ready.is_ok(),
            not_ready: ready.err(),
            cut_off: kernel.cut_off.as_ref().map(|it| it.cause.clone()),
            feed_stale_seconds: stale_since.map(|it| now.saturating_duration_since(it).as_secs()),
            warnings: self.warnings.clone(),
            guard: self.build_firewall_report(&kernel),
            device: DeviceReport {
                name: self.data_path.tun_name().to_owned(),
                mtu: self.data_path.tun_mtu(),
            },
            packets: build_packet_report(&counters.totals),
            queues: counters.queues.iter().map(build_packet_report).collect(),
            without_multicast: kernel.without_multicast.clone(),
            drops: counters
                .drops
                .iter()
                .map(|(reason, count)| (reason.label().to_owned(), *count))
                .chain(kernel.statistics.policy_drops.clone())
                .filter(|(_, count)| *count > 0)
                .collect(),
            replay_windows: build_replay_window_report(self.data_path.replay_window_usage()),
            access_list: build_access_list_report(&self.build_traffic_plan()),
            groups,
        }
    }
}
