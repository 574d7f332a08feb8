use std::net::Ipv4Addr;
use std::time::Duration;

use crds::feed::MigrationStep::{Bidirectional, InboundOnly, InboundOptional};
use crds::feed::{
    Endpoint, ExposureReason, FORMER_MEMBER_TIMEOUT, Flow, FlowDirection, Frontend, PortMapping,
    SubscribedGroup, TopologyHints, Update,
};
use crds::member_config::{FlowEntry, Ports};
use crds::pair_keys::{Owner, PeerKey, PublicKey};
use crds::plaintext::{OutgoingPlaintext, PlaintextLimit};
use crds::services::{EndpointState, ServiceProtocol};

use super::*;
use crate::LEARNED_MEMBER_TIMEOUT;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};
use gm_core::spd::{AddressRange, Selector};

const GROUP: u32 = 7;
const OWN: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 1));
const PEER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 2));
const SERVICE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 96, 0, 7));

type Change = fn(&mut FeedState);

fn between_members() -> TrafficPlan {
    let members = AddressRange::from_network(crds::policy::MEMBERS[0]);
    TrafficPlan {
        entries: vec![KernelPolicyEntry {
            selector: Selector::from_address_ranges(members, members),
            treatment: FlowAction::Protect { outbound: true, inbound: true },
            origin: RuleOrigin::Group(GROUP),
        }],
        ..TrafficPlan::default()
    }
}

fn connection_to(address: IpAddr) -> SocketPair {
    SocketPair { source: (OWN, 40_000).into(), destination: (address, 80).into() }
}

/// A member whose roster has `PEER`, with an open connection to that address.
struct Member {
    feed: MemberFeed,
    state: FeedState,
    now: Instant,
    /// `None` if the kernel cannot list them.
    open: Option<Vec<OpenConnection>>,
}

impl Member {
    fn start(inherited: Option<Inherited>, change: Change) -> Self {
        let mut member = Self {
            feed: MemberFeed::default(),
            state: FeedState { members: [OWN, PEER].into(), ..FeedState::default() },
            now: Instant::now(),
            open: Some(vec![OpenConnection {
                on_wire: connection_to(PEER),
                is_with_new_owner: false,
            }]),
        };
        change(&mut member.state);
        let settings = SubscriptionSettings {
            groups: vec![SubscribedGroup { group_id: GROUP, name: "shop/wan".to_owned() }],
            addresses: vec![OWN],
            is_migrating: true,
            ..SubscriptionSettings::default()
        };
        member.feed.set_settings(Some(settings), member.now);
        member.feed.handle_response(GROUP, Response::Snapshot(member.state.clone()), member.now);
        member.feed.start(FeedState::default(), inherited, member.now);
        assert!(member.feed.prepare_policy(&between_members(), member.now));
        member.feed.finish_policy(&between_members(), member.now);
        member.flush();
        member
    }

    fn change(&mut self, change: Change) {
        let old = self.state.clone();
        change(&mut self.state);
        let update = Response::Update(Update::diff(&old, &self.state));
        assert!(self.feed.handle_response(GROUP, update, self.now));
    }

    fn flush(&mut self) -> Vec<Action> {
        let mut flush = Flush::default();
        let mut actions = Vec::new();
        while let Some(action) = self.feed.next_action(&mut flush) {
            if let Action::ListConnections(vacated) = &action {
                self.feed.handle_connections(vacated, self.open.as_deref());
            }
            if let Action::FindConnections(frontends) = &action {
                let mut open = self.open.iter().flatten();
                let is_found = open.any(|open| frontends.contains(&open.on_wire.destination.ip()));
                self.feed.handle_found_connections(frontends, is_found);
            }
            actions.push(action);
        }
        actions
    }

    fn desired(&self) -> &DesiredState {
        self.feed.desired_state().expect("started")
    }

    fn is_reset(&self) -> bool {
        self.desired().resets.contains(&connection_to(PEER))
    }

    fn sends_plaintext(&self) -> bool {
        let peer = self.desired().peers.get(&PEER);
        self.desired().step == InboundOnly
            || matches!(peer, None | Some(Peer::Released | Peer::Member(InboundOnly)))
    }
}

const LEAVE: Change = |state| _ = (state.members.remove(&PEER), state.steps.remove(&PEER));
const BLOCK: Change = |state| _ = state.former_members.insert(PEER);
const REASSIGN: Change = |state| _ = state.reassigned.insert(PEER);
const STEP_BACK: Change = |state| _ = state.steps.insert(OWN, InboundOnly);
const PEER_STEPS_BACK: Change =
    |state| _ = (state.members.insert(PEER), state.steps.insert(PEER, InboundOnly));

#[test]
fn a_connection_to_a_departed_member_is_reset_before_its_address_gets_plaintext() {
    let histories: [&[Change]; 6] = [
        &[LEAVE, REASSIGN],
        &[|state| {
            LEAVE(state);
            REASSIGN(state);
        }],
        &[LEAVE, STEP_BACK],
        &[|state| {
            LEAVE(state);
            STEP_BACK(state);
        }],
        &[LEAVE, PEER_STEPS_BACK],
        &[PEER_STEPS_BACK, LEAVE, BLOCK, |state| {
            state.former_members.clear();
            REASSIGN(state);
        }],
    ];
    for (case, history) in histories.into_iter().enumerate() {
        let mut member = Member::start(None, |_| ());
        let (last, earlier) = history.split_last().expect("a change");
        for change in earlier {
            member.change(*change);
            member.flush();
        }
        member.feed.handle_timeout(member.now + LEARNED_MEMBER_TIMEOUT);
        assert!(!member.is_reset(), "case {case}");
        member.change(*last);
        assert!(!member.sends_plaintext(), "case {case}");
        member.flush();
        assert!(member.is_reset() && member.sends_plaintext(), "case {case}");
    }
}

#[test]
fn the_timeout_of_a_block_resets_connections_too() {
    let mut member = Member::start(None, |_| ());
    member.change(LEAVE);
    member.feed.handle_timeout(member.now + FORMER_MEMBER_TIMEOUT);
    assert!(!member.sends_plaintext());
    member.flush();
    assert!(member.is_reset() && member.sends_plaintext());

    member.feed.handle_connections(&BTreeSet::new(), Some(&[]));
    assert_eq!(member.feed.poll_listing(), None);
}

#[test]
fn a_migration_step_or_a_policy_releases_a_connection_without_a_reset() {
    let releases: [fn(&mut Member); 4] = [
        |member| member.change(STEP_BACK),
        |member| member.change(PEER_STEPS_BACK),
        |member| [PEER_STEPS_BACK, LEAVE].into_iter().for_each(|change| member.change(change)),
        |member| member.feed.finish_policy(&TrafficPlan::default(), member.now),
    ];
    for release in releases {
        let mut member = Member::start(None, |_| ());
        release(&mut member);
        member.flush();
        assert!(member.sends_plaintext() && !member.is_reset());
    }
}

#[test]
fn a_connection_of_the_new_owner_stays() {
    let mut member = Member::start(None, |_| ());
    member.open =
        Some(vec![OpenConnection { on_wire: connection_to(PEER), is_with_new_owner: true }]);
    member.change(LEAVE);
    member.change(REASSIGN);
    member.flush();
    assert!(member.sends_plaintext() && !member.is_reset());
}

#[test]
fn an_address_stays_blocked_while_connections_cannot_be_listed() {
    let mut member = Member::start(None, |_| ());
    let open = member.open.take();
    member.change(LEAVE);
    member.change(REASSIGN);
    member.flush();
    assert!(!member.sends_plaintext() && !member.is_reset());
    member.open = open;
    member.flush();
    assert!(member.sends_plaintext() && member.is_reset());
}

#[test]
fn a_new_process_blocks_or_resets_what_left_before_it_started() {
    let inherited = || Some(Inherited { protected: [OWN, PEER].into(), ..Inherited::default() });
    let member = Member::start(inherited(), LEAVE);
    assert!(!member.sends_plaintext() && !member.is_reset());
    let member = Member::start(inherited(), |state| {
        LEAVE(state);
        REASSIGN(state);
    });
    assert!(member.sends_plaintext() && member.is_reset());
}

#[test]
fn a_connection_that_the_node_translates_holds_the_migration_and_is_then_reset() {
    let mut member = Member::start(None, PEER_STEPS_BACK);
    member.change(|state| {
        let frontend = Frontend::new(ServiceProtocol::Tcp, Some([10, 96, 0, 8].into()), 80);
        let port = PortMapping { frontends: [frontend].into(), ..PortMapping::default() };
        state.ports.insert("unused".to_owned(), port);
    });
    assert!(!member.flush().contains(&Action::AdoptConnections));

    member.open =
        Some(vec![OpenConnection { on_wire: connection_to(SERVICE), is_with_new_owner: false }]);
    member.change(|state| {
        let port = PortMapping {
            frontends: [Frontend::new(ServiceProtocol::Tcp, Some(SERVICE), 80)].into(),
            endpoints: [SocketAddr::new(PEER, 80).into()].into(),
        };
        state.ports.insert("web".to_owned(), port);
    });
    let connection = connection_to(SERVICE);
    assert!(member.flush().contains(&Action::AdoptConnections));
    assert_eq!(member.feed.plan_adoption(&[connection].into()).to_services, [connection]);
    member.feed.handle_unmoved(vec![connection]);
    member.feed.update_report(Observation::default(), true, member.now);
    assert_eq!(member.feed.report().expect("a report").0.problems.len(), 1);
    assert!(member.desired().resets.is_empty());

    member.change(|state| _ = state.steps.insert(PEER, InboundOptional));
    assert_eq!(*member.desired().resets, [connection].into());
}

#[test]
fn an_abandoned_flush_is_repeated() {
    let mut member = Member::start(None, |_| ());
    assert_eq!(member.flush(), [Action::AwaitKernel]);
    member.change(STEP_BACK);
    let mut abandoned = Flush::default();
    while member.feed.next_action(&mut abandoned) != Some(Action::AdoptConnections) {}
    assert!(member.flush().contains(&Action::AdoptConnections));
}

#[test]
fn a_member_that_is_not_ready_holds_the_migration() {
    let mut member = Member::start(None, STEP_BACK);
    let mut probe_rounds = |is_ready| {
        for _ in 0..3 {
            member.feed.start_probe_round(BTreeSet::new(), &BTreeSet::new(), member.now);
            member.feed.update_report(
                Observation { is_ready, ..Observation::default() },
                true,
                member.now,
            );
        }
        member.feed.report().expect("a report").0.probe_rounds
    };
    assert_eq!(probe_rounds(false), 0);
    assert!(probe_rounds(true) >= 3);
}

#[test]
fn no_probe_is_sent_until_the_policy_is_active() {
    let mut member = Member::start(None, |state| _ = state.steps.insert(PEER, InboundOptional));
    assert_eq!(member.desired().step, Bidirectional);
    member.feed.finish_policy(&TrafficPlan::default(), member.now);
    assert!(member.feed.prepare_policy(&between_members(), member.now));
    assert!(!member.feed.should_exchange_probes());
    member.feed.finish_policy(&between_members(), member.now);
    assert!(member.feed.should_exchange_probes());
}

/// Adds 3,000 pods with pair keys on 30 nodes, and 1,000 Services with three of them each.
fn add_large_cluster(state: &mut FeedState) {
    for number in 0..3000_u32 {
        let address = IpAddr::from(Ipv4Addr::from_bits(0xc612_0000 + number));
        state.members.insert(address);
        state.keys.insert(address.into(), PeerKey::new(Owner(number.into()), PublicKey([2; 33])));
        let service = Ipv4Addr::from_bits(0x0a60_1000 + number / 3);
        let port = state.ports.entry(format!("{:016x}", number / 3)).or_default();
        port.frontends.insert(Frontend::new(ServiceProtocol::Tcp, Some(service.into()), 80));
        let node = format!("ip-10-0-0-{}.eu-west-1.compute.internal", number % 30);
        port.endpoints
            .insert(Endpoint { node: Some(node.into()), ..Endpoint::new((address, 80).into()) });
    }
}

#[test]
fn a_large_cluster_fits_its_memory_budget_also_after_a_second_snapshot() {
    let mut kept = None;
    let used = allocation_counter::measure(|| {
        let mut member = Member::start(None, add_large_cluster);
        let snapshot = Response::Snapshot(std::mem::take(&mut member.state));
        member.feed.handle_response(GROUP, snapshot, member.now);
        member.flush();
        kept = Some(member);
    });
    assert!(used.bytes_current < 1_250_000, "{} bytes", used.bytes_current);
    let feed = kept.expect("a member").feed;
    assert_eq!(feed.keys.table().networks().count(), 3000);
    assert_eq!(feed.desired.frontends.iter().count(), 1000);
}

#[test]
fn a_saved_snapshot_is_the_state_that_the_updates_describe() {
    let mut member = Member::start(None, add_large_cluster);
    let changes: [Change; 3] = [
        |state| _ = state.ports.pop_first(),
        |state| state.ports.values_mut().for_each(|port| _ = port.endpoints.pop_last()),
        |state| {
            let hints = TopologyHints { nodes: Vec::new(), zones: vec!["a".to_owned()] };
            let endpoint = Endpoint {
                state: EndpointState::Terminating,
                hints: Some(hints.into()),
                is_remote: true,
                ..Endpoint::new((PEER, 80).into())
            };
            state.ports.entry("new".to_owned()).or_default().endpoints.insert(endpoint);
        },
    ];
    for change in changes {
        member.change(change);
        assert!(member.feed.to_snapshot(GROUP).as_ref() == Some(&member.state));
    }
}

#[test]
fn a_rehearsal_reports_the_flows_that_would_still_be_plaintext() {
    use ExposureReason::{Exception, Migrating, Outsider};

    const OUTSIDER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 1, 0, 9));
    const PUBLIC: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
    let unchanged: Change = |_| ();
    let rows: [(_, _, _, _, Change, _); 9] = [
        (Outsider, OUTSIDER, 80, 0, unchanged, true),
        (Outsider, OUTSIDER, 80, 300, unchanged, false),
        (Outsider, OUTSIDER, 5432, 0, unchanged, false),
        (Exception, OUTSIDER, 53, 0, unchanged, false),
        (Outsider, PUBLIC, 80, 0, unchanged, false),
        (Outsider, PUBLIC, 80, 0, |state| state.internal = [PUBLIC].into(), true),
        // The peer has joined and migrated since.
        (Outsider, PEER, 80, 20, unchanged, false),
        (Migrating, PEER, 80, 20, unchanged, false),
        (Migrating, PEER, 80, 20, |state| state.steps = [(PEER, InboundOptional)].into(), true),
    ];
    for (row, (reason, peer, port, idle, change, is_blocked)) in rows.into_iter().enumerate() {
        let mut member = Member::start(None, |_| ());
        member.change(change);
        let mut settings = member.feed.settings().cloned().expect("settings");
        let limit = settings.plaintext_limit.insert(PlaintextLimit::default());
        limit.desired = OutgoingPlaintext::AllowPublic;
        limit.public_networks = vec![PUBLIC.into()];
        let destination_ports = vec![Ports(5432..=5432)];
        limit.exceptions = vec![FlowEntry { destination_ports, ..FlowEntry::new() }];
        member.feed.set_settings(Some(settings), member.now);
        let flow = Flow::new(reason, FlowDirection::Outbound, peer, 6, port);
        let seen = Observation { flows: vec![(flow, idle)], ..Observation::default() };
        let blocked = member.feed.report_plaintext(&seen).blocked;
        assert_eq!(blocked, Vec::from_iter(is_blocked.then_some(flow)), "row {row}");
    }
}

#[test]
fn an_established_link_is_probed_without_traffic_while_the_operator_names_targets() {
    const REMOTE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 2, 0, 1));
    let mut member = Member::start(None, |state| {
        let network = |text: &str| vec![text.parse().expect("a network")];
        let scope = crds::link::Scope::new(network("10.1.0.0/16"), network("10.2.0.0/16"));
        state.links.insert("east".to_owned(), crds::feed::LinkState::new(9, scope, Bidirectional));
    });
    member.feed.can_send_control_datagrams = true;
    let is_probed = |member: &mut Member| {
        let mut probes = Vec::new();
        for _ in 0..10 {
            member.now += Duration::from_secs(1);
            member.feed.observe_paths(&[], |_| false, true, member.now);
            probes.extend(member.feed.start_probe_round(
                BTreeSet::new(),
                &BTreeSet::new(),
                member.now,
            ));
        }
        probes.iter().any(|(peer, _)| *peer == REMOTE)
    };
    assert!(!is_probed(&mut member));
    member
        .change(|state| state.links.values_mut().for_each(|link| link.probe_targets.push(REMOTE)));
    assert!(is_probed(&mut member));
    member.change(|state| state.links.values_mut().for_each(|link| link.probe_targets.clear()));
    assert!(!is_probed(&mut member));
}
