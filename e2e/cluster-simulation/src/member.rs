//! The member of a pod or of the host. This file makes the calls that `gm-sidecar/member` makes.

use std::net::IpAddr;
use std::time::Duration;

use crds::enrolment::{GroupReport, MemberReport};
use crds::feed::{FeedState, JoinRequest, Request, Response, Update};
use crds::pod::HELLO_PORT;
use gm_core::ip::flow::SocketPair;
use gm_core::ip::protocol::TCP;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use gm_core::spd::{AddressRange, Selector};
use gm_firewall::layout::Mark;
use gm_firewall::trace::{Fate, Origin, packets};
use gm_firewall::{Firewall, Rules};
use operator_core::cluster::ReportSource;
use operator_core::feed::Subscriber;
use operator_core::workload::Kind;

use crate::manifests::{BYPASSED_PORT, GROUP_ID};
use crate::network::INTERFACE;
use crate::pod::{Phase, Pod};
use crate::{World, injected_bug, stream};

/// Returns a policy that encrypts between members, except for [`BYPASSED_PORT`].
fn between_members() -> TrafficPlan {
    let members = AddressRange::from_network(crds::policy::MEMBERS[0]);
    let bypassed = Selector {
        protocol: Some(TCP),
        destination_ports: BYPASSED_PORT..=BYPASSED_PORT,
        ..Selector::from_address_ranges(AddressRange::ANY_V4, AddressRange::ANY_V4)
    };
    let protect = FlowAction::Protect { outbound: true, inbound: true };
    let entries = [
        (RuleOrigin::Local, FlowAction::Plaintext, bypassed.reversed()),
        (RuleOrigin::Local, FlowAction::Plaintext, bypassed),
        (RuleOrigin::Group(GROUP_ID), protect, Selector::from_address_ranges(members, members)),
    ];
    let entries = entries.map(|(origin, treatment, selector)| KernelPolicyEntry {
        origin,
        treatment,
        selector,
    });
    TrafficPlan { entries: entries.into(), ..TrafficPlan::default() }
}

impl Pod {
    /// Returns the rules of the pod's member, before it adds what follows from the feed.
    fn build_rules(&self) -> Rules {
        let mut firewall =
            Firewall::new("pod", &[INTERFACE.to_owned()], "getvpn0", Mark::own(None), 848);
        firewall.is_pod = self.kind != Kind::Host;
        firewall.redirect = firewall.is_pod.then(|| INTERFACE.to_owned());
        firewall.restrict_mark_to_ports = (self.kind == Kind::OnNode).then(|| [848].into());
        firewall.uplinks.subnets = vec![self.address.into()];
        Rules::new(firewall, between_members())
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
            if pod.member.as_ref().is_some_and(|member| member.paused_until <= self.cx.now)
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
            pod.configure(index, false, cx);
        }
        let is_ready = pod.is_member_ready(cx.now);
        pod.kernel.has_been_ready |= is_ready;
        let elected_at = self.operator.leader.as_ref().map(|leader| leader.elected_at);
        if let Some((replica, elected_at)) = self.operator.leading().zip(elected_at)
            && let Some(member) = pod
                .member
                .as_ref()
                .filter(|member| is_connected && member.feed.configuration_stream().is_some())
            && member.watch.as_ref().is_none_or(|(leader, reads, was_ready)| {
                (*leader, *was_ready) != (elected_at, is_ready) || replica.index.has_changed(reads)
            })
        {
            let group =
                GroupReport { group_id: GROUP_ID, registered: is_ready, ..GroupReport::default() };
            let report = MemberReport {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                groups: vec![group],
                enforces_network_policies: true,
                applies_network_policies: pod.filters.policies.is_some(),
                announcements: pod.filters.announcements,
                ..MemberReport::default()
            };
            let filtered = (report.announcements, report.applies_network_policies);
            replica.index.record_report(&pod.name, report, ReportSource::Feed, cx.now);
            let reads = pod.configure(&replica.index, true, cx);
            // The member reports again as soon as it has applied a new configuration.
            let is_reported =
                filtered == (pod.filters.announcements, pod.filters.policies.is_some());
            if let Some(member) = &mut pod.member {
                member.watch = is_reported.then_some((elected_at, reads, is_ready));
            }
        }
        let member = pod.member.as_mut().expect("it runs");
        member.feed.set_settings(pod.saved_settings.clone(), cx.now);
        if let Some(saved) = member.journal.take() {
            member.feed.handle_response(
                GROUP_ID,
                Response::Snapshot(FeedState { is_stale: true, ..saved }),
                cx.now,
            );
        }
        if pod.saved_settings.is_some() {
            member.feed.set_network_policies(pod.filters.policies.clone(), cx.now);
        }
        pod.saved_settings.is_some()
    }

    fn follow_feed(&mut self, index: usize) {
        let unblocked = self.list_unblocked_addresses();
        let cx = &mut self.cx;
        let pod = &mut self.pods[index];
        let node = &mut self.nodes[pod.node];
        let is_ready = pod.is_member_ready(cx.now);
        let public_key = Some(pod.public_key());
        let first_rules = pod.kernel.ruleset().is_none().then(|| pod.build_rules());
        let member = pod.member.as_mut().expect("it runs");
        if member.stream.is_none() && member.next_connect <= cx.now {
            member.next_connect = cx.after(0.1, 2.0);
            let subscriber = Subscriber::Sidecar {
                uid: pod.name.uid.clone(),
                namespace: pod.name.namespace.clone(),
            };
            member.stream = match pod.kind {
                Kind::OnNode => node.agent.subscribe(&pod.name.uid, cx),
                _ => self.operator.subscribe(subscriber, &node.link, cx),
            };
        }
        let received =
            member.stream.as_mut().map_or(Some(Vec::new()), |stream| stream.receive(cx.now));
        if received.is_none() {
            member.feed.handle_response(GROUP_ID, Response::Update(Update::stale()), cx.now);
            member.stream = None;
            member.unacknowledged = 0;
            member.has_joined = false;
        }
        for response in received.iter().flatten().filter_map(stream::decode) {
            let known = member.feed.group_state(GROUP_ID);
            let mut response = response.with_known_keys(known).with_known_peer_lists(known);
            // To an earlier release, the fields are unknown.
            if let Response::Update(update) = &mut response
                && pod.is_of_earlier_release
            {
                update.add.peer_lists.clear();
                update.remove.peer_lists.clear();
            }
            injected_bug::unblock(&mut response, &unblocked);
            member.unacknowledged +=
                usize::from(member.feed.handle_response(GROUP_ID, response, cx.now));
            pod.kernel.follow(&member.feed);
            pod.kernel.observe_roster(&member.feed);
        }
        if member.feed.desired_state().is_none() && member.feed.is_synchronized() {
            member.feed.start(FeedState::default(), pod.kernel.read_inherited(cx.now), cx.now);
        }
        if member.feed.desired_state().is_some()
            && !member.has_policy
            && member.registers_at <= cx.now
            && cx.key_servers.is_open()
        {
            member.feed.prepare_policy(&between_members(), cx.now);
            member.flush(&mut pod.kernel, is_ready, cx.now);
            member.feed.finish_policy(&between_members(), cx.now);
            member.has_policy = true;
            member.keys_from = Some(cx.keys_activate_at.max(cx.now));
            if let Some(rules) = first_rules {
                pod.kernel.install(rules.into(), &member.feed);
            }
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
            let open = pod.kernel.connections.iter().map(|connection| connection.pair);
            let peers = if member.feed.is_migrating() {
                pod.kernel.read_peers(now)
            } else {
                Default::default()
            };
            probes = member.feed.start_probe_round(peers, &open.collect(), now);
            probes.retain(|_| member.feed.should_exchange_probes());
            if is_due || member.feed.is_migrating() {
                member.update_report(&pod.kernel, is_ready, member.feed.is_migrating(), now);
            }
        }
        let from = pod.address;
        // Registered members can decrypt with a new key before it activates.
        for to in hellos {
            if let Some(peer) = self.find_owner(to).filter(|peer| {
                self.pods[*peer].member.as_ref().is_some_and(|member| member.has_policy)
            }) {
                let hello = SocketPair {
                    source: (from, HELLO_PORT).into(),
                    destination: (to, HELLO_PORT).into(),
                };
                self.trace(peer, &packets::udp(hello, b""), Origin::Decrypted);
                self.cx.record("a hello arrives", format_args!("from {from} at {to}"));
            }
        }
        for (to, port) in probes {
            let responds = |peer: &usize| {
                let feed = self.pods[*peer].member.as_ref().map(|member| &member.feed);
                self.can_decrypt(index, *peer)
                    && !self.is_blocked(index, *peer)
                    && feed.is_some_and(|feed| {
                        feed.should_exchange_probes() && feed.step_with(from).is_some()
                    })
            };
            let responder = self.find_owner(to).filter(responds).filter(|peer| {
                let request = SocketPair {
                    source: (from, HELLO_PORT).into(),
                    destination: (to, HELLO_PORT).into(),
                };
                [(*peer, request), (index, request.reversed())].into_iter().all(|(pod, sockets)| {
                    let probe = packets::udp(sockets, b"probe");
                    self.trace(pod, &probe, Origin::Decrypted) == Fate::Delivered
                })
            });
            responder.into_iter().for_each(|peer| self.record_exchange(index, peer));
            let mut port = responder.map(|_| port);
            while let Some(member) = self.pods[index].member.as_mut().filter(|_| port.is_some()) {
                port = member.feed.handle_probe_response(to, port, now);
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
        self.pods.iter().position(|pod| pod.address == address && pod.has_network())
    }

    pub(crate) fn list_running(&self) -> Vec<usize> {
        (0..self.pods.len()).filter(|index| self.pods[*index].phase == Phase::Running).collect()
    }
}
