//! Builds the member's status report.

use std::cmp::Reverse;

use crds::member_report::{BlockedFlow, GroupReport};
use gm_core::recent_drops::DroppedPackets;
use gm_feed::MemberFeed;
use gm_firewall::rules::firewall::{
    UNMATCHED_SOURCE_COUNTER, is_bypass_counter, is_fail_open_counter,
};
use gm_firewall::{NETWORK_POLICY_REASONS, Reason};
use runtime::clock;

use super::Runner;
use crate::control::access_list::build_access_list_report;
use crate::control::drop_sources;
use crate::control::report::{
    DeviceReport, FirewallReport, Report, build_packet_report, build_replay_window_report,
    copy_sa_counters_to_reports,
};
use crate::kernel::Status;

/// Number of dropped flows in a report.
const MAX_RECENT_DROPS: usize = 64;

fn is_guard_counter(counter: &str) -> bool {
    Reason::from_label(counter).is_some() && !NETWORK_POLICY_REASONS.contains(&counter)
}

fn to_blocked_flow(flow: &DroppedPackets) -> Option<BlockedFlow> {
    let closed = [Reason::ClosedOutbound, Reason::ClosedInbound].map(Reason::label);
    let peer = flow.peer.filter(|_| closed.contains(&flow.reason))?;
    Some(BlockedFlow::new(flow.direction, peer, flow.protocol, flow.port))
}

impl Runner {
    fn build_firewall_report(&self, kernel: &Status) -> FirewallReport {
        let counted = |include: fn(&str) -> bool| {
            let all = kernel.statistics.counts.clone().into_iter();
            all.filter(|(counter, _)| include(counter)).collect()
        };
        let example = |(source, destination): &(_, _)| format!("{source} to {destination}");
        let drops = kernel.statistics.drops.as_slice().iter();
        let mut blocked: Vec<_> = drops.filter_map(to_blocked_flow).collect();
        blocked.retain(|_| self.member.is_failing_closed());
        blocked.sort_unstable();
        FirewallReport {
            installed: kernel.has_firewall,
            closed: self.member.is_failing_closed(),
            exposed: self.member.is_failing_open(),
            exposures: counted(is_fail_open_counter),
            drops: counted(is_guard_counter),
            bypassed: counted(is_bypass_counter),
            unmatched: counted(|name| name == UNMATCHED_SOURCE_COUNTER),
            unmatched_examples: kernel.statistics.unmatched.iter().map(example).collect(),
            blocked,
        }
    }

    pub(super) fn build_status_report(&self) -> Report {
        let counters = self.data_path.counters();
        let statistics = self.data_path.sa_statistics();
        let mut offenders = self.data_path.replayed_packet_senders();
        let stale_since = self.feed.read(MemberFeed::stale_since);
        let kernel = self.kernel.status();
        offenders.extend(kernel.statistics.plaintext_senders());
        let mut drops = self.data_path.drop_counters().recent();
        drops.extend(kernel.statistics.drops.as_slice());
        drops.sort_by_key(|flow| Reverse(flow.last_seen));
        drops.truncate(MAX_RECENT_DROPS);
        let mut policy_drops = kernel.statistics.counts.clone();
        policy_drops.retain(|counter, _| NETWORK_POLICY_REASONS.contains(&counter.as_str()));
        let ready = self.health.check_readiness();
        let now = clock::now();
        let mut groups = self.member.status(now);
        for group in &mut groups {
            copy_sa_counters_to_reports(&mut group.traffic_keys, &statistics);
            group.last_offenders =
                drop_sources::build_group_report(group.group_id, &offenders, now);
        }
        let is_link = |group: &GroupReport| {
            self.config.group(group.group_id).is_some_and(|config| config.scope.is_some())
        };
        let (links, groups) = groups.into_iter().partition(is_link);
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
                .chain(policy_drops)
                .filter(|(_, count)| *count > 0)
                .collect(),
            recent_drops: drops.iter().map(|flow| flow.to_report(now)).collect(),
            replay_windows: build_replay_window_report(self.data_path.replay_window_usage()),
            access_list: build_access_list_report(&self.build_traffic_plan()),
            groups,
            links,
        }
    }
}
