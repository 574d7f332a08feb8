//! The member of a pod or of the host. This file makes the calls that `gm-sidecar/member` makes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::enrolment::{GroupReport, MemberReport};
use crds::feed::{
    ExposureReason, FeedState, Flow, FlowDirection, JoinRequest, MigrationStep, Request, Response,
    Update,
};
use crds::pair_keys::PublicKey;
use gm_core::feed::{Action, Flush, MemberFeed, Observation, PodInfo};
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};
use operator_core::cluster::configuration::{Caller, build_for_host, build_for_pod};
use operator_core::cluster::{Index, Reads, ReportSource};
use operator_core::feed::Subscriber;
use operator_core::resources::host;
use operator_core::workload::{Kind, Workload};

use crate::kernel::Kernel;
use crate::kubernetes::{Phase, Pod};
use crate::manifests::{GROUP_ID, PORT, SYSTEM};
use crate::stream::{self, Subscription};
use crate::{Context, World};

pub(crate) struct Member {
    pub(crate) feed: MemberFeed,
    /// The process starts, or its event loop runs again, at this time.
    pub(crate) paused_until: Instant,
    pub(crate) has_policy: bool,
    /// `None` until it has registered with a key server.
    pub(crate) keys_from: Option<Instant>,
    registers_at: Instant,
    /// A sidecar's or the host's saved feed.
    journal: Option<FeedState>,
    stream: Option<Subscription>,
    next_connect: Instant,
    unacknowledged: usize,
    pub(crate) has_joined: bool,
    last_report: Option<u64>,
    /// The leader that holds the request for a new configuration, and what it has read for it.
    watch: Option<(Instant, Reads, bool)>,
    next_tick: Instant,
    ticks: u32,
}

fn between_members() -> TrafficPlan {
    let members = AddressRange::from_network(crds::policy::MEMBERS[0]);
    let entry = KernelPolicyEntry {
        origin: RuleOrigin::Group(GROUP_ID),
        treatment: FlowAction::Protect {
            outbound: true,
            inbound: true,
        },
        selector: Selector::from_address_ranges(members, members),
    };
    TrafficPlan {
        entries: vec![entry],
        ..TrafficPlan::default()
    }
}

impl Pod {
    pub(crate) fn public_key(&self) -> PublicKey {
        let mut key = [2; 33];
        key[1..=self.name.uid.len()].copy_from_slice(self.name.uid.as_bytes());
        PublicKey(key)
    }

    pub(crate) fn has_keys(&self, now: Instant) -> bool {
        self.member
            .as_ref()
            .is_some_and(|member| member.keys_from.is_some_and(|from| from <= now))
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
            old.feed
                .group_state(GROUP_ID)
                .cloned()
                .or_else(|| old.journal.clone())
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
        });
    }

    fn configure(&mut self, index: &Index, cx: &Context) -> Reads {
        let view = index.view(cx.clock());
        let result = match self.kind {
            Kind::Host => cx
                .api
                .group_member(SYSTEM)
                .and_then(host::current_name)
                .and_then(|name| build_for_host(&view, &name).ok()),
            _ => cx
                .api
                .pod(&self.name.namespace, &self.name.name)
                .and_then(|object| {
                    let mut object = object.clone();
                    object.status.get_or_insert_default().pod_ip = Some(self.address.to_string());
                    let mut caller = Caller {
                        pod: Arc::new(Workload::from_pod(object)),
                        is_via_agent: self.kind == Kind::OnNode,
                        next_hops: Vec::new(),
                        enforces_network_policies: true,
                        follows_feed: true,
                        supports_pair_keys: true,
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
            self.saved_settings = configuration.response.feed;
        }
        view.into_reads()
    }
}

impl Member {
    /// Passes the desired state to the kernel, as the member does after every change.
    fn publish(&self, kernel: &mut Kernel) {
        if let Some(desired) = self
            .feed
            .desired_state()
            .filter(|desired| kernel.rules.as_ref() != Some(desired))
        {
            kernel.apply(desired);
        }
    }

    fn flush(&mut self, kernel: &mut Kernel, is_ready: bool, now: Instant) {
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

    fn reset_connections(&mut self, vacated: &BTreeSet<IpAddr>, kernel: &mut Kernel) {
        self.feed
            .handle_connections(vacated, Some(&kernel.list_connections()));
        // Only the rules that the kernel already has reset a connection that is woken up.
        if let Some(rules) = &kernel.rules {
            kernel
                .connections
                .retain(|connection| !rules.resets.contains(&connection.pair));
        }
        self.publish(kernel);
    }

    fn update_report(&mut self, kernel: &Kernel, is_ready: bool, force: bool, now: Instant) {
        let flows = kernel.plaintext.iter().map(|(peer, sent_at)| {
            let flow = Flow::new(
                ExposureReason::Migrating,
                FlowDirection::Outbound,
                *peer,
                6,
                PORT,
            );
            (flow, now.duration_since(*sent_at).as_secs() as u32)
        });
        let observation = Observation {
            is_ready,
            flows: flows.collect(),
            ..Observation::default()
        };
        self.feed.update_report(observation, force, now);
    }
}

impl World {
    pub(crate) fn run_members(&mut self) {
        for index in 0..self.pods.len() {
            let pod = &mut self.pods[index];
            if !pod.has_network() || pod.kind == Kind::Outsider {
                continue;
            }
            if pod.member.is_none() {
                pod.start_member(self.cx.now, &mut self.cx);
            }
            if pod
                .member
                .as_ref()
                .is_some_and(|member| member.paused_until <= self.cx.now)
                && self.enrol(index)
            {
                self.follow_feed(index);
                self.run_timers(index);
            }
        }
    }

    /// Returns whether the member has a configuration.
    fn enrol(&mut self, index: usize) -> bool {
        let cx = &mut self.cx;
        let pod = &mut self.pods[index];
        let is_connected = self.nodes[pod.node].is_connected(cx.now);
        if pod.saved_settings.is_none()
            && is_connected
            && cx.is_api_up()
            && cx.chance(0.5)
            && let Some(index) = self.operator.any_index(cx)
        {
            pod.configure(index, cx);
        }
        let is_ready = pod.is_member_ready(cx.now);
        pod.kernel.has_been_ready |= is_ready;
        let elected_at = self
            .operator
            .leader
            .as_ref()
            .map(|leader| leader.elected_at);
        if let Some((replica, elected_at)) = self.operator.leading().zip(elected_at)
            && let Some(member) = pod
                .member
                .as_ref()
                .filter(|member| is_connected && member.feed.configuration_stream().is_some())
            && member
                .watch
                .as_ref()
                .is_none_or(|(leader, reads, was_ready)| {
                    (*leader, *was_ready) != (elected_at, is_ready)
                        || replica.index.has_changed(reads)
                })
        {
            let group = GroupReport {
                group_id: GROUP_ID,
                registered: is_ready,
                ..GroupReport::default()
            };
            let report = MemberReport {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                groups: vec![group],
                ..MemberReport::default()
            };
            replica
                .index
                .record_report(&pod.name, report, ReportSource::Feed, cx.now);
            let reads = pod.configure(&replica.index, cx);
            pod.member
                .iter_mut()
                .for_each(|member| member.watch = Some((elected_at, reads.clone(), is_ready)));
        }
        let member = pod.member.as_mut().expect("it runs");
        member.feed.set_settings(pod.saved_settings.clone(), cx.now);
        if let Some(saved) = member.journal.take() {
            member.feed.handle_response(
                GROUP_ID,
                Response::Snapshot(FeedState {
                    is_stale: true,
                    ..saved
                }),
                cx.now,
            );
        }
        pod.saved_settings.is_some()
    }

    fn follow_feed(&mut self, index: usize) {
        let cx = &mut self.cx;
        let pod = &mut self.pods[index];
        let node = &mut self.nodes[pod.node];
        let is_ready = pod.is_member_ready(cx.now);
        let public_key = Some(pod.public_key());
        let member = pod.member.as_mut().expect("it runs");
        if member.stream.is_none() && member.next_connect <= cx.now {
            member.next_connect = cx.after(0.1, 2.0);
            let subscriber = Subscriber::Sidecar {
                uid: pod.name.uid.clone(),
                namespace: pod.name.namespace.clone(),
            };
            member.stream = match pod.kind {
                Kind::OnNode => node.agent.subscribe(cx),
                _ => self.operator.subscribe(subscriber, &node.link, cx),
            };
        }
        let received = member
            .stream
            .as_mut()
            .map_or(Some(Vec::new()), |stream| stream.receive(cx.now));
        if received.is_none() {
            member
                .feed
                .handle_response(GROUP_ID, Response::Update(Update::stale()), cx.now);
            member.stream = None;
            member.unacknowledged = 0;
            member.has_joined = false;
        }
        for response in received.iter().flatten().filter_map(stream::decode) {
            let response = response.with_known_keys(member.feed.group_state(GROUP_ID));
            member.unacknowledged +=
                usize::from(member.feed.handle_response(GROUP_ID, response, cx.now));
            member.publish(&mut pod.kernel);
            pod.kernel.observe_roster(&member.feed);
        }
        if member.feed.desired_state().is_none() && member.feed.is_synchronized() {
            member
                .feed
                .start(FeedState::default(), pod.kernel.read_inherited(), cx.now);
        }
        if member.feed.desired_state().is_some()
            && !member.has_policy
            && member.registers_at <= cx.now
        {
            member.feed.prepare_policy(&between_members(), cx.now);
            member.flush(&mut pod.kernel, is_ready, cx.now);
            member.feed.finish_policy(&between_members(), cx.now);
            member.has_policy = true;
            member.keys_from = Some(cx.keys_activate_at.max(cx.now));
            pod.kernel.is_enforcing = true;
            pod.kernel.observe_roster(&member.feed);
            cx.trace(format_args!("{} has registered", pod.name.name));
        }
        member.flush(&mut pod.kernel, is_ready, cx.now);

        let Some(stream) = &member.stream else { return };
        let acknowledged = std::mem::take(&mut member.unacknowledged);
        let joins = acknowledged > 0 && !member.has_joined && member.feed.desired_state().is_some();
        if let Some((report, number)) = member.feed.report()
            && member.has_joined
            && member.last_report.replace(number) != Some(number)
        {
            stream.send(Request::Report(report.clone()));
        }
        (0..acknowledged).for_each(|_| stream.send(Request::Ack));
        if joins {
            member.has_joined = true;
            member.last_report = None;
            stream.send(Request::Join(JoinRequest {
                pod: pod.name.uid.clone(),
                addresses: vec![pod.address],
                confirmed: member.feed.is_known_to_all_members(GROUP_ID),
                public_key,
            }));
        }
    }

    fn run_timers(&mut self, index: usize) {
        let now = self.cx.now;
        let pod = &mut self.pods[index];
        let is_ready = pod.is_member_ready(now);
        let member = pod.member.as_mut().expect("it runs");
        let mut hellos = Vec::new();
        let mut probes = Vec::new();
        if member.feed.next_timeout().is_some_and(|at| at <= now) {
            hellos = member.feed.handle_timeout(now);
            member.flush(&mut pod.kernel, is_ready, now);
        }
        if member.next_tick <= now && member.feed.needs_monitor() {
            member.next_tick = now + Duration::from_secs(1);
            member.ticks += 1;
            let is_due = member.ticks.is_multiple_of(5);
            if is_due && let Some(vacated) = member.feed.poll_listing() {
                member.reset_connections(&vacated, &mut pod.kernel);
            }
            let open = pod
                .kernel
                .connections
                .iter()
                .map(|connection| connection.pair);
            probes = member
                .feed
                .start_probe_round(pod.kernel.peers.clone(), &open.collect());
            probes.retain(|_| member.feed.should_exchange_probes());
            if is_due || member.feed.is_migrating() {
                member.update_report(&pod.kernel, is_ready, member.feed.is_migrating(), now);
            }
        }
        let from = pod.address;
        for to in hellos {
            if let Some(peer) = self
                .find_owner(to)
                .filter(|peer| self.pods[index].has_keys(now) && self.pods[*peer].has_keys(now))
            {
                self.pods[peer].kernel.receive_encrypted(from, now);
                self.cx
                    .record("a hello arrives", format_args!("from {from} at {to}"));
            }
        }
        for (to, port) in probes {
            let responds = |peer: &usize| {
                let feed = self.pods[*peer].member.as_ref().map(|member| &member.feed);
                self.can_decrypt(index, *peer)
                    && feed.is_some_and(|feed| {
                        feed.should_exchange_probes() && feed.step_with(from).is_some()
                    })
            };
            let mut port = self.find_owner(to).filter(responds).map(|_| port);
            while let Some(member) = self.pods[index].member.as_mut().filter(|_| port.is_some()) {
                port = member.feed.handle_probe_response(to, port);
            }
        }
    }

    /// Returns whether two members have the keys to exchange packets.
    pub(crate) fn can_decrypt(&self, one: usize, other: usize) -> bool {
        [(one, other), (other, one)].into_iter().all(|(own, peer)| {
            self.pods[own].has_keys(self.cx.now)
                && (!self.cx.has_pair_keys || self.has_key_of(own, peer))
        })
    }

    pub(crate) fn has_key_of(&self, own: usize, peer: usize) -> bool {
        let peer = &self.pods[peer];
        let key = self.pods[own]
            .member
            .as_ref()
            .and_then(|member| member.feed.keys.table().key(GROUP_ID, peer.address));
        key == Some(peer.public_key())
    }

    pub(crate) fn find_owner(&self, address: IpAddr) -> Option<usize> {
        self.pods
            .iter()
            .position(|pod| pod.address == address && pod.has_network())
    }

    pub(crate) fn list_running(&self) -> Vec<usize> {
        (0..self.pods.len())
            .filter(|index| self.pods[*index].phase == Phase::Running)
            .collect()
    }
}
