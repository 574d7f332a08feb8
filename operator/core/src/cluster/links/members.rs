//! Evaluates the reports of this site's members about one link.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::announcements::AnnouncementStep;
use crds::feed::{ExposureReason, Flow, LinkReport, MigrationProblem, TrafficReport};
use crds::link::Scope;
use crds::v1alpha1::MigrationStep::{InboundOnly, InboundOptional};
use crds::v1alpha1::{BlockedFlows, GetVpnGroup, LinkStatus};

use super::Finding;
use crate::cluster::groups;
use crate::cluster::index::View;
use crate::feed::MembershipTopic;
use crate::link::site_state::SiteState;
use crate::link::{
    self, REASON_KEYS_MISSING, REASON_MEMBERS_UNFIT, REASON_MIGRATING, REASON_PROBES_LOST,
    REASON_WOULD_CUT,
};
use crate::migration::format_problem_and_affected_objects as describe;
use crate::migration::links::{describe_flow, has_only_exceptions};
use crate::objects::list_utils::join;
use crate::resources::group_sharing::GroupKey;
use crate::workload::Identity;

pub(super) const PATH_FAILURES: [&str; 2] = [REASON_PROBES_LOST, REASON_KEYS_MISSING];

/// Time in which every member reports its flows, and its probes' results.
const MIN_STEP_SECONDS: i64 = 10;
/// Number of unanswered probes after which the path counts as blocked.
const MAX_LOST_PROBES: u32 = 8;
/// Time for which the second step waits for plaintext from the other site to end.
const MAX_PLAINTEXT_SECONDS: i64 = 30;
/// Age up to which a pod may still be registering.
const NEW_POD_SECONDS: i64 = 30;

pub(super) struct Member<'a> {
    pub(super) identity: &'a Identity,
    report: Option<&'a TrafficReport>,
    /// Whether it has missed a heartbeat, or has never connected.
    is_silent: bool,
}

impl Member<'_> {
    pub(super) fn name(&self) -> String {
        format!("`{}/{}`", self.identity.namespace, self.identity.name)
    }
}

pub(super) struct Members<'a> {
    pub(super) view: &'a View<'a>,
    group: &'a GetVpnGroup,
    pub(super) link: &'a LinkStatus,
    scope: Scope,
    pub(super) remote: Option<&'a SiteState>,
    all: Vec<Member<'a>>,
    /// Whether members may not have reported to this leader yet.
    is_new_leader: bool,
}

impl<'a> Members<'a> {
    pub(super) fn new(
        view: &'a View<'a>,
        topic: Option<&'a MembershipTopic>,
        group: &'a GetVpnGroup,
        link: &'a LinkStatus,
        remote: Option<&'a SiteState>,
    ) -> Self {
        let key = GroupKey::from_group(group);
        let scope = link::scope(link);
        let pods = groups::list_pods(view, key)
            .into_iter()
            .filter(|pod| pod.is_active() && !view.is_released(&pod.namespace));
        let hosts = groups::list_linked_hosts(view, key, &scope).map(|host| &host.identity);
        let observe = |identity: &'a Identity| {
            let state = topic.and_then(|topic| topic.pod_state(&identity.uid, view.now.instant));
            Member {
                identity,
                report: state.and_then(|state| Some(state.report?.0)),
                is_silent: state.is_none_or(|state| state.is_silent()),
            }
        };
        let all = pods.chain(hosts).map(observe).collect();
        let is_new_leader = topic.is_none_or(|topic| topic.is_new(view.now.instant));
        Self { view, group, link, scope, remote, all, is_new_leader }
    }

    fn name_all(&self, text: &str, matches: impl Fn(&Member<'_>) -> bool) -> Option<String> {
        let found = self.all.iter().filter(|member| matches(member));
        describe(text, found.map(Member::name))
    }

    fn link_report(&self, member: &Member<'_>) -> Option<LinkReport> {
        member.report?.links.as_ref()?.get(&self.link.link.name).copied()
    }

    fn age(&self, member: &Member<'_>) -> i64 {
        let created = member.identity.created.as_ref();
        created.map_or(i64::MAX, |created| self.view.now.seconds() - created.0.as_second())
    }

    fn seconds_in_step(&self) -> i64 {
        self.view.now.seconds() - self.link.since_time.0.as_second()
    }

    /// Returns for how long the first step watches the traffic.
    pub(super) fn rehearsal_seconds(&self) -> i64 {
        MIN_STEP_SECONDS.max(self.hold_seconds())
    }

    fn hold_seconds(&self) -> i64 {
        self.group.spec.migration.clone().unwrap_or_default().hold_seconds.into()
    }

    /// Names the members that cannot take part, or that keep the link from starting.
    pub(super) fn describe_unfit(&self) -> Option<Finding> {
        let is_old =
            |member: &Member<'_>| member.report.is_some_and(|report| report.links.is_none());
        let text = "these members are too old for links; upgrade the node agents, and restart the pods that have a sidecar";
        if let Some(message) = self.name_all(text, is_old) {
            return Some((REASON_MEMBERS_UNFIT, message));
        }
        let is_unknown = |member: &Member<'_>| {
            self.link.progress.step.is_none()
                && member.report.is_none()
                && self.age(member) > NEW_POD_SECONDS
        };
        Some((REASON_MIGRATING, self.name_all("waiting for the reports of", is_unknown)?))
    }

    /// Names the members that lack the current step. Only a removal skips those that are down,
    /// because they would return with plaintext.
    pub(super) fn describe_unconfirmed(&self, is_declared: bool) -> Option<String> {
        let step = self.link.progress.step?;
        self.name_all("waiting for members to take the step", |member| {
            // A pod gets the step before it starts.
            let is_newer = self.age(member) < self.seconds_in_step();
            let is_down = member.is_silent
                && !self.view.is_on_ready_node(member.identity)
                && self.seconds_in_step() > MIN_STEP_SECONDS;
            match self.link_report(member) {
                Some(report) if report.step == step => false,
                None if is_newer && member.report.is_none() => false,
                _ => is_declared || !is_down,
            }
        })
    }

    /// Returns what the next step would break, or what is wrong with an established link.
    pub(super) fn find_blocker(&self, has_key_servers: bool) -> Option<Finding> {
        let waiting = |message: String| Some((REASON_MIGRATING, message));
        if !has_key_servers {
            return waiting("waiting for the link's key servers".to_owned());
        }
        let step = self.link.progress.step?;
        let is_starting = step == InboundOnly && self.seconds_in_step() < NEW_POD_SECONDS;
        let lacks_keys = |member: &Member<'_>| {
            self.link_report(member).is_some_and(|report| !report.has_keys)
                && (is_starting || self.age(member) > NEW_POD_SECONDS)
        };
        if let Some(message) = self.name_all("members do not have the link's keys", lacks_keys) {
            return Some((
                if is_starting { REASON_MIGRATING } else { REASON_KEYS_MISSING },
                message,
            ));
        }
        let text = "encrypted packets do not pass";
        let lost = if step > InboundOptional {
            self.describe_dead_paths(text)
        } else {
            self.describe_problems(text, |problem| {
                matches!(problem, MigrationProblem::Unanswered(MAX_LOST_PROBES..))
            })
        };
        if let Some(pairs) = lost {
            if self
                .remote
                .is_some_and(|remote| link::is_recovering(&remote.progress, &remote.reason))
            {
                let message =
                    format!("{pairs}. `{}` waits for the link's keys", self.link.link.name);
                return Some((REASON_PROBES_LOST, message));
            }
            let message = format!(
                "{pairs}. Allow UDP port 4500 between the pod networks, and keep the nodes from masquerading traffic to {}. Node agents do that unless the network plugin uses eBPF; otherwise set `nonMasqueradeCIDRs`, or your plugin's equivalent",
                join(&self.scope.remote, ", ")
            );
            return Some((REASON_PROBES_LOST, message));
        }
        if step > InboundOptional {
            return self.keep_earlier_finding();
        }
        let seconds = match step {
            InboundOnly => self.rehearsal_seconds(),
            _ => MIN_STEP_SECONDS.min(self.hold_seconds()),
        };
        if self.seconds_in_step() < seconds {
            return waiting(format!("watching the traffic for {seconds} s"));
        }
        let is_unanswered = |problem| matches!(problem, MigrationProblem::Unanswered(_));
        if let Some(message) = self.describe_problems("waiting for probes", is_unanswered) {
            return waiting(message);
        }
        // What still arrives as plaintext after this time passes a node port, and is cut already.
        let is_unencrypted = |problem| problem == MigrationProblem::Unencrypted;
        if self.seconds_in_step() < MAX_PLAINTEXT_SECONDS
            && let Some(message) =
                self.describe_problems("packets are still unencrypted", is_unencrypted)
        {
            return waiting(message);
        }
        if !self.asks_before_cutting() {
            return None;
        }
        let flows = describe("encryption would cut these flows", self.list_cut_flows(seconds));
        let message = format!(
            "{}. Protect their other ends, exempt them with `bypass`, or set `blockedFlows: Cut` (`link add --cut-flows`)",
            flows?
        );
        Some((REASON_WOULD_CUT, message))
    }

    pub(super) fn asks_before_cutting(&self) -> bool {
        self.link.progress.step == Some(InboundOnly)
            && self.link.link.blocked_flows == BlockedFlows::Wait
            && !link::has_cut_consent(self.group, self.link)
    }

    /// A new leader has no reports at first, which must not look like a repair.
    fn keep_earlier_finding(&self) -> Option<Finding> {
        let earlier = self.link.path_failure.as_deref();
        let reason = PATH_FAILURES.into_iter().find(|reason| Some(*reason) == earlier)?;
        let is_incomplete = self.all.iter().any(|member| member.report.is_none());
        (self.is_new_leader && is_incomplete)
            .then(|| (reason, "waiting for the members to report again".to_owned()))
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = (&Member<'a>, &'a TrafficReport)> {
        let responding = self.all.iter().filter(|member| !member.is_silent);
        responding.filter_map(|member| Some((member, member.report?)))
    }

    /// Describes the matching problems with remote members.
    fn describe_problems(
        &self,
        text: &str,
        matches: fn(MigrationProblem) -> bool,
    ) -> Option<String> {
        let remote = self.remote?;
        let mut pairs = BTreeSet::new();
        for (member, report) in self.reports() {
            let problems = report
                .problems
                .iter()
                .filter(|(peer, problem)| remote.members.contains_key(peer) && matches(*problem));
            pairs.extend(problems.map(|(peer, _)| format!("{} with {peer}", member.name())));
        }
        describe(text, pairs)
    }

    /// Describes the remote members that do not respond over an established link.
    fn describe_dead_paths(&self, text: &str) -> Option<String> {
        let remote = self.remote?;
        let mut pairs = BTreeSet::new();
        for (member, report) in self.reports() {
            let unanswered = report.paths.iter().flat_map(|paths| &paths.unanswered);
            let lost = unanswered.filter(|(peer, _)| remote.members.contains_key(peer));
            pairs.extend(lost.map(|(peer, _)| format!("{} with {peer}", member.name())));
        }
        describe(text, pairs)
    }

    fn list_cut_flows(&self, window_seconds: i64) -> BTreeSet<String> {
        let is_outsider = |peer: IpAddr| {
            self.scope.is_remote(peer) && !self.remote.is_some_and(|remote| remote.is_member(peer))
        };
        let mut found = BTreeSet::new();
        for (member, report) in self.reports() {
            let name = member.name();
            let flows = list_recent(report, ExposureReason::Migrating, window_seconds);
            let flows: Vec<_> = flows.filter(|flow| is_outsider(flow.peer)).collect();
            found.extend(
                flows.iter().map(|flow| format!("{} (not a member)", describe_flow(&name, flow))),
            );
            let denied = report.denied_flows.iter().filter(|flow| self.scope.is_remote(flow.peer));
            found.extend(
                denied.map(|flow| format!("{} (NetworkPolicy)", describe_flow(&name, flow))),
            );
            for (peer, problem) in &report.problems {
                match problem {
                    MigrationProblem::NotAdopted { service, .. } if self.scope.is_remote(*peer) => {
                        found.insert(format!("{name} to {service} (translated by the node)"));
                    }
                    // An idle connection has no recent flow.
                    MigrationProblem::Unanswered(2..)
                        if is_outsider(*peer)
                            && flows.iter().all(|flow| flow.peer != *peer)
                            && !has_only_exceptions(report, *peer) =>
                    {
                        found.insert(format!("{name} with {peer} (not a member)"));
                    }
                    _ => {}
                }
            }
        }
        found
    }

    /// Returns the earliest and the latest step of flow announcements, unless a member's is unknown.
    pub(super) fn announcement_range(
        &self,
    ) -> Option<(Option<AnnouncementStep>, Option<AnnouncementStep>)> {
        let published = crate::migration::announcements::build_settings(self.group);
        let mut steps = BTreeSet::from([published.map(|settings| settings.step)]);
        for member in &self.all {
            match self.view.report(&member.identity.uid) {
                Some(report) => drop(steps.insert(report.announcements)),
                None if self.age(member) > NEW_POD_SECONDS => return None,
                None => {}
            }
        }
        steps.first().copied().zip(steps.last().copied())
    }
}

/// Returns the flows with `reason` that had a packet in the last `seconds`.
pub(super) fn list_recent(
    report: &TrafficReport,
    reason: ExposureReason,
    seconds: i64,
) -> impl Iterator<Item = &Flow> {
    let flows = report.flows.iter();
    let recent =
        flows.filter(move |(flow, idle)| flow.reason == reason && i64::from(*idle) < seconds);
    recent.map(|(flow, _)| flow)
}
