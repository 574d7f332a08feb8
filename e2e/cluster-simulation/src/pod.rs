//! A pod or the host, and the process of its member.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use crds::feed::{
    ExposureReason, FeedState, Flow, FlowDirection, MigrationStep, SubscriptionSettings,
};
use crds::node_member::PodName;
use crds::pair_keys::PublicKey;
use gm_core::feed::{Action, Flush, MemberFeed, Observation, PodInfo, TrafficMeter};
use operator_core::cluster::configuration::{Caller, build_for_host, build_for_pod};
use operator_core::cluster::{Index, Reads};
use operator_core::resources::host;
use operator_core::workload::{Kind, Workload};

use crate::Context;
use crate::kernel::{Filters, Kernel};
use crate::manifests::{GROUP_ID, PORT, SYSTEM};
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
    pub(crate) member: Option<Member>,
    /// What a member restarts from.
    pub(crate) saved_settings: Option<SubscriptionSettings>,
    pub(crate) kernel: Kernel,
    pub(crate) filters: Filters,
    /// When the pod first became an endpoint of its Service.
    pub(crate) serves_since: Option<Instant>,
    /// Whether it was being deleted while its node was not ready. No migration waits for it then.
    pub(crate) is_abandoned: bool,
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
    pub(crate) meter: TrafficMeter,
    pub(crate) has_inherited_counters: bool,
}

impl Pod {
    pub(crate) fn new(name: PodName, namespace: usize, node: usize, cx: &mut Context) -> Self {
        Self {
            name,
            namespace,
            node,
            address: [0; 4].into(),
            phase: Phase::Scheduled,
            phase_since: cx.now,
            kind: Kind::Outsider,
            has_joined_running: false,
            member: None,
            saved_settings: None,
            kernel: Kernel::default(),
            filters: Filters::default(),
            serves_since: None,
            is_abandoned: false,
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
            member.send_counts(&self.kernel, true, now);
        }
    }

    pub(crate) fn denies_outsiders(&self) -> bool {
        (self.saved_settings.as_ref()).is_some_and(|settings| settings.denies_outsiders)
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
        let journal = old.as_ref().and_then(|old| {
            old.feed.group_state(GROUP_ID).cloned().or_else(|| old.journal.clone())
        });
        let info = PodInfo {
            name: self.name.to_string(),
            is_joining: (self.kernel.enforced()).map_or(self.kernel.joins_inbound_only, |rules| {
                rules.step == MigrationStep::InboundOnly
            }),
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
            meter: TrafficMeter::default(),
            has_inherited_counters: self.kernel.rules.is_some(),
        });
    }

    pub(crate) fn configure(&mut self, index: &Index, cx: &Context) -> Reads {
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
    /// Passes the desired state to the kernel, as the member does after every change.
    pub(crate) fn publish(&self, kernel: &mut Kernel) {
        if let Some(desired) =
            self.feed.desired_state().filter(|desired| kernel.rules.as_ref() != Some(desired))
        {
            kernel.apply(desired);
        }
    }

    pub(crate) fn flush(&mut self, kernel: &mut Kernel, is_ready: bool, now: Instant) {
        let mut flush = Flush::default();
        self.publish(kernel);
        while let Some(action) = self.feed.next_action(&mut flush) {
            match action {
                Action::ListConnections(vacated) => self.reset_connections(&vacated, kernel),
                Action::ForgetFlows(reused) => {
                    let forgotten = kernel
                        .connections
                        .iter_mut()
                        .filter(|connection| reused.contains(&connection.pair.destination.ip()));
                    forgotten.for_each(|connection| connection.is_marked_encrypted = false);
                }
                Action::Report => self.update_report(kernel, is_ready, true, now),
                Action::AwaitKernel | Action::AdoptConnections | Action::SendKeepalives => {}
            }
            self.publish(kernel);
        }
    }

    pub(crate) fn reset_connections(&mut self, vacated: &BTreeSet<IpAddr>, kernel: &mut Kernel) {
        self.feed.handle_connections(vacated, Some(&kernel.list_connections()));
        // Only the rules that the kernel already has reset a connection that is woken up.
        if let Some(rules) = &kernel.rules {
            kernel.connections.retain(|connection| !rules.resets.contains(&connection.pair));
        }
        self.publish(kernel);
    }

    pub(crate) fn update_report(
        &mut self,
        kernel: &Kernel,
        is_ready: bool,
        force: bool,
        now: Instant,
    ) {
        let list = |reason, direction, last_packets: &BTreeMap<IpAddr, Instant>| {
            Vec::from_iter(last_packets.iter().map(|(peer, at)| {
                let idle_seconds = now.duration_since(*at).as_secs() as u32;
                (Flow::new(reason, direction, *peer, 6, PORT), idle_seconds)
            }))
        };
        let migrating = list(ExposureReason::Migrating, FlowDirection::Outbound, &kernel.plaintext);
        let outsiders = list(ExposureReason::Outsider, FlowDirection::Inbound, &kernel.outsiders);
        let observation = Observation {
            is_ready,
            flows: migrating.into_iter().chain(outsiders).collect(),
            denies_outsiders: self
                .feed
                .settings()
                .is_some_and(|settings| settings.denies_outsiders),
            ..Observation::default()
        };
        self.feed.update_report(observation, force, now);
    }
}
