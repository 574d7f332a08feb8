//! A pod or the host, and the process of its member.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crds::feed::{FeedState, MigrationStep, SubscriptionSettings};
use crds::node_member::PodName;
use crds::pair_keys::PublicKey;
use crds::plaintext::OutgoingPlaintext;
use gm_feed::{Action, Flush, MemberFeed, Observation, PodInfo, TrafficMeter};
use gm_firewall::roster_sets::observe_plaintext;
use operator_core::cluster::configuration::{Caller, build_for_host, build_for_pod};
use operator_core::cluster::{Index, Reads};
use operator_core::resources::host;
use operator_core::workload::{Kind, Workload};

use crate::Context;
use crate::injected_bug::MemberBug;
use crate::kernel::{Filters, Kernel};
use crate::manifests::{GROUP_ID, SYSTEM};
use crate::stream::Subscription;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Scheduled,
    HasNetwork,
    Running,
    Stopped,
}

/// A pod as it really is, whatever its object says.
pub(crate) struct Pod {
    pub(crate) name: PodName,
    /// Index into `World::namespaces`.
    pub(crate) namespace: usize,
    pub(crate) node: usize,
    pub(crate) address: IpAddr,
    pub(crate) phase: Phase,
    pub(crate) phase_since: Instant,
    pub(crate) kind: Kind,
    /// Whether it got its member while it ran.
    pub(crate) has_joined_running: bool,
    /// Whether its member knows no peer lists, as those of version 0.4.
    pub(crate) is_of_earlier_release: bool,
    pub(crate) member: Option<Member>,
    /// What a member restarts from.
    pub(crate) saved_settings: Option<SubscriptionSettings>,
    pub(crate) kernel: Kernel,
    pub(crate) filters: Filters,
    /// When the pod first became an endpoint of its Service.
    pub(crate) serves_since: Option<Instant>,
    /// Whether it was being deleted while its node was not ready. No migration waits for it then.
    pub(crate) is_abandoned: bool,
    /// Whether it did not encrypt then, or `unprotect` has removed it from the group since.
    pub(crate) is_abandoned_unencrypted: bool,
    /// Whether it has been silent for so long that other migrations have stopped waiting for it.
    pub(crate) was_skipped: bool,
    /// When its member was restarted, until it has caught up with the feed.
    pub(crate) down_since: Option<Instant>,
    /// When its feed was last fresh.
    pub(crate) fresh_at: Instant,
    /// Whether another pod has got its address.
    pub(crate) has_lost_address: bool,
    pub(crate) has_object: bool,
    pub(crate) next_sync: Instant,
    pub(crate) stops_at: Option<Instant>,
    /// The inputs of the last status that the kubelet wrote.
    pub(crate) reported: Option<(Phase, bool, bool)>,
}

pub(crate) struct Member {
    pub(crate) feed: MemberFeed,
    /// The process starts, or its event loop runs again, at this time.
    pub(crate) paused_until: Instant,
    pub(crate) has_policy: bool,
    /// `None` until it has registered with a key server.
    pub(crate) keys_from: Option<Instant>,
    pub(crate) registers_at: Instant,
    /// A sidecar's or the host's saved feed.
    pub(crate) journal: Option<FeedState>,
    pub(crate) stream: Option<Subscription>,
    pub(crate) next_connect: Instant,
    pub(crate) unacknowledged: usize,
    pub(crate) has_joined: bool,
    pub(crate) last_report: Option<u64>,
    /// The leader that holds the request for a new configuration, and what it has read for it.
    pub(crate) watch: Option<(Instant, Reads, bool)>,
    pub(crate) next_tick: Instant,
    pub(crate) ticks: u32,
    pub(crate) heard: BTreeSet<IpAddr>,
    pub(crate) meter: TrafficMeter,
    pub(crate) has_inherited_counters: bool,
    pub(crate) bug: MemberBug,
}

impl Pod {
    pub(crate) fn new(name: PodName, namespace: usize, node: usize, cx: &mut Context) -> Self {
        let is_of_earlier_release = name.uid.bytes().last().is_some_and(|digit| digit % 4 == 0);
        Self {
            name,
            namespace,
            node,
            address: [0; 4].into(),
            phase: Phase::Scheduled,
            phase_since: cx.now,
            kind: Kind::Outsider,
            has_joined_running: false,
            is_of_earlier_release,
            member: None,
            saved_settings: None,
            kernel: Kernel::default(),
            filters: Filters::default(),
            serves_since: None,
            is_abandoned: false,
            is_abandoned_unencrypted: false,
            was_skipped: false,
            has_lost_address: false,
            down_since: None,
            fresh_at: cx.now,
            has_object: true,
            next_sync: cx.after(0.0, 2.0),
            stops_at: None,
            reported: None,
        }
    }

    pub(crate) fn has_network(&self) -> bool {
        matches!(self.phase, Phase::HasNetwork | Phase::Running)
    }

    pub(crate) fn set_phase(&mut self, phase: Phase, cx: &Context) {
        self.phase = phase;
        self.phase_since = cx.now;
        if phase == Phase::Stopped {
            self.member = None;
        }
        cx.trace(format_args!(
            "{} is {phase:?}: {:?} at {} on node {}",
            self.name.name, self.kind, self.address, self.node
        ));
    }

    /// Ends the member's process as SIGTERM does.
    pub(crate) fn stop_member(&mut self, now: Instant) {
        if let Some(mut member) = self.member.take().filter(|member| member.paused_until <= now) {
            member.send_counts(self.kernel.read_counters(now), true, now);
        }
    }

    pub(crate) fn denies_outsiders(&self) -> bool {
        self.saved_settings.as_ref().is_some_and(|settings| settings.denies_outsiders)
    }

    /// Returns the limit that the pod's kernel has, or had last.
    pub(crate) fn outgoing_plaintext(&self) -> OutgoingPlaintext {
        self.kernel.ruleset().map(|ruleset| ruleset.rules.outgoing_plaintext()).unwrap_or_default()
    }

    pub(crate) fn public_key(&self) -> PublicKey {
        let mut key = [2; 33];
        key[1..=self.name.uid.len()].copy_from_slice(self.name.uid.as_bytes());
        PublicKey(key)
    }

    pub(crate) fn has_keys(&self, now: Instant) -> bool {
        self.member.as_ref().is_some_and(|member| member.keys_from.is_some_and(|from| from <= now))
    }

    pub(crate) fn is_member_ready(&self, now: Instant) -> bool {
        self.has_keys(now)
            && self
                .member
                .as_ref()
                .is_some_and(|member| member.feed.first_awaited_group().is_none())
    }

    /// Replaces the member's process, or starts the first.
    pub(crate) fn start_member(&mut self, at: Instant, cx: &mut Context) {
        let old = self.member.take();
        let journal = old
            .as_ref()
            .and_then(|old| old.feed.to_snapshot(GROUP_ID).or_else(|| old.journal.clone()));
        let info = PodInfo {
            name: self.name.to_string(),
            is_joining: match self.kernel.step() {
                Some(step) => step == MigrationStep::InboundOnly,
                None => self.kernel.joins_inbound_only,
            },
            has_started: self.kernel.has_been_ready,
        };
        self.member = Some(Member {
            feed: MemberFeed::new(info),
            paused_until: at,
            has_policy: false,
            keys_from: None,
            registers_at: cx.after(0.0, 1.5) + at.saturating_duration_since(cx.now),
            journal: journal.filter(|_| self.kind != Kind::OnNode),
            stream: None,
            next_connect: at,
            unacknowledged: 0,
            has_joined: false,
            last_report: None,
            watch: None,
            next_tick: at,
            ticks: 0,
            heard: BTreeSet::new(),
            meter: TrafficMeter::default(),
            has_inherited_counters: self.kernel.ruleset().is_some(),
            bug: MemberBug::new(cx.bug),
        });
    }

    pub(crate) fn configure(&mut self, index: &Index, is_on_feed: bool, cx: &Context) -> Reads {
        let view = index.view(cx.clock());
        let result = match self.kind {
            Kind::Host => cx
                .api
                .group_member(SYSTEM)
                .and_then(host::current_name)
                .and_then(|name| build_for_host(&view, &name).ok()),
            _ => cx.api.pod(&self.name.namespace, &self.name.name).and_then(|object| {
                let mut object = object.clone();
                object.status.get_or_insert_default().pod_ip = Some(self.address.to_string());
                let mut caller = Caller {
                    pod: Arc::new(Workload::from_pod(object)),
                    is_via_agent: self.kind == Kind::OnNode,
                    next_hops: Vec::new(),
                    enforces_network_policies: true,
                    follows_feed: true,
                    supports_pair_keys: true,
                    supports_links: true,
                    supports_peer_lists: is_on_feed && !self.is_of_earlier_release,
                };
                caller.reload(&view);
                build_for_pod(
                    &view,
                    &caller,
                    &Vec::from_iter(self.saved_settings.as_ref().map(|_| GROUP_ID)),
                )
                .ok()
            }),
        };
        if let Some(configuration) = result {
            self.filters = Filters::from_response(&configuration.response);
            self.saved_settings = configuration.response.feed;
        }
        view.into_reads()
    }
}

impl Member {
    pub(crate) fn flush(&mut self, kernel: &mut Kernel, is_ready: bool, now: Instant) {
        let mut flush = Flush::default();
        kernel.follow(&self.feed);
        while let Some(action) = self.feed.next_action(&mut flush) {
            match action {
                Action::ListConnections(vacated) => self.reset_connections(&vacated, kernel),
                Action::ForgetFlows(reused) => {
                    kernel.tracer.forget_flows(|entry| entry.is_encrypted_with(&reused))
                }
                Action::FindConnections(frontends) => {
                    let mut open = kernel.connections.iter();
                    let is_found = open.any(|open| frontends.contains(&open.pair.destination.ip()));
                    self.feed.handle_found_connections(&frontends, is_found);
                }
                Action::Report => self.update_report(kernel, is_ready, true, now),
                Action::AwaitKernel | Action::AdoptConnections | Action::SendKeepalives => {}
            }
            kernel.follow(&self.feed);
        }
        self.bug.observe(kernel);
    }

    pub(crate) fn reset_connections(&mut self, vacated: &BTreeSet<IpAddr>, kernel: &mut Kernel) {
        let mut open = kernel.list_connections();
        open.retain(|connection| !self.bug.overlooks(connection, &self.feed));
        self.feed.handle_connections(vacated, Some(&open));
        // Only the rules that the kernel already has reset a connection that is woken up.
        if let Some(resets) = kernel.ruleset().map(|ruleset| Arc::clone(&ruleset.elements.resets)) {
            resets.iter().for_each(|pair| kernel.close(*pair));
        }
        kernel.follow(&self.feed);
    }

    pub(crate) fn update_report(
        &mut self,
        kernel: &Kernel,
        is_ready: bool,
        force: bool,
        now: Instant,
    ) {
        let counters = kernel.read_counters(now);
        let mut observation = match kernel.ruleset() {
            Some(ruleset) => observe_plaintext(&ruleset.rules, &counters),
            None => Observation::default(),
        };
        observation.is_ready = is_ready || self.bug.hides_unreadiness();
        let heard = std::mem::take(&mut self.heard);
        self.feed.observe_paths(&counters, |peer| heard.contains(&peer), is_ready, now);
        self.feed.update_report(observation, force, now);
        self.send_counts(counters, false, now);
    }
}
