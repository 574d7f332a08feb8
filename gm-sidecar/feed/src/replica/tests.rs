use MigrationStep::{Bidirectional, InboundOnly, InboundOptional};

use super::*;

const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 1));

fn apply_snapshot(replica: &mut GroupReplica, members: &[IpAddr], step: Option<MigrationStep>) {
    let items = FeedState {
        members: members.iter().copied().collect(),
        steps: step.map(|it| (OWN, it)).into_iter().collect(),
        ..FeedState::default()
    };
    replica.handle_response(Response::Snapshot(items), Instant::now());
}

#[test]
fn a_pod_keeps_its_step_while_the_roster_does_not_list_it() {
    let mut replica = replica_in("shop", InboundOnly);
    apply_snapshot(&mut replica, &[], None);
    assert_eq!(GroupReplica::migrating_members(&[&replica]), [(OWN, InboundOnly)].into());
    for step in [Some(InboundOptional), None, Some(InboundOnly)] {
        apply_snapshot(&mut replica, &[OWN], step);
        apply_snapshot(&mut replica, &[], None);
        assert_eq!(GroupReplica::migrating_members(&[&replica]).remove(&OWN), step);
    }
}

#[test]
fn a_joining_pod_takes_no_step_from_a_stale_state() {
    let mut replica = replica_in("shop", InboundOnly);
    let earlier = FeedState { members: [OWN].into(), is_stale: true, ..FeedState::default() };
    replica.handle_response(Response::Snapshot(earlier), Instant::now());
    assert_eq!(replica.migration_step(OWN), Some(InboundOnly));
    apply_snapshot(&mut replica, &[OWN], None);
    assert_eq!(replica.migration_step(OWN), Some(Bidirectional));
}

const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 2));

/// Returns replicas that went through `states`, one by snapshots and one by updates.
fn follow(states: &[&FeedState], now: Instant) -> [(GroupReplica, ReplicaChanges); 2] {
    [true, false].map(|uses_snapshots| {
        let mut replica = GroupReplica::default();
        let mut changes = None;
        for &state in states {
            let response = match replica.group_state().filter(|_| !uses_snapshots) {
                Some(old) => Response::Update(crds::feed::Update::diff(old, state)),
                None => Response::Snapshot(state.clone()),
            };
            changes = replica.handle_response(response, now);
        }
        (replica, changes.expect("changes"))
    })
}

fn listing(list: fn(&mut FeedState) -> &mut BTreeSet<IpAddr>) -> FeedState {
    let mut state = FeedState::default();
    list(&mut state).insert(PEER);
    state
}

#[test]
fn an_address_stays_blocked_until_it_is_released_or_has_a_new_owner() {
    let member = &listing(|it| &mut it.members);
    let none = &FeedState::default();
    let former = &listing(|it| &mut it.former_members);
    let pod = &listing(|it| &mut it.reassigned);
    let node = &listing(|it| &mut it.nodes);
    let at = |step| FeedState { steps: [(PEER, step)].into(), ..member.clone() };
    for (states, expected) in [
        (&[member, none][..], Some(Peer::Former)),
        (&[&at(InboundOptional), none], Some(Peer::Former)),
        (&[member, &at(InboundOnly), pod], Some(Peer::Released)),
        (&[former], Some(Peer::Former)),
        (&[former, none], None),
        (&[former, pod], None),
        (&[former, member], Some(Peer::Member(Bidirectional))),
        (&[&at(InboundOnly), former, pod], None),
        (&[member, former, none], Some(Peer::Former)),
        (&[member, former, pod], None),
        (&[member, pod], None),
        (&[member, none, node], None),
        (&[member, pod, none], None),
    ] {
        for (replica, _) in follow(states, Instant::now()) {
            assert_eq!(replica.peer(PEER), expected, "{states:?}");
        }
    }
}

#[test]
fn the_block_ends_after_the_timeout() {
    let member = listing(|it| &mut it.members);
    let now = Instant::now();
    for (mut replica, _) in follow(&[&member, &FeedState::default()], now) {
        replica.remove_expired_members(now + FORMER_MEMBER_TIMEOUT / 2);
        assert_eq!(replica.peer(PEER), Some(Peer::Former));
        let due = replica.next_member_expiry().expect("a deadline");
        assert_eq!(replica.remove_expired_members(due), [PEER]);
        assert_eq!((replica.peer(PEER), replica.next_member_expiry()), (None, None));
    }
}

#[test]
fn the_block_lasts_while_the_feed_is_stale() {
    let now = Instant::now();
    let empty = FeedState::default();
    let later = now + 2 * FORMER_MEMBER_TIMEOUT;
    for (mut replica, _) in follow(&[&listing(|it| &mut it.members), &empty], now) {
        replica.handle_response(Response::Update(crds::feed::Update::stale()), now);
        replica.remove_expired_members(later);
        assert_eq!(replica.peer(PEER), Some(Peer::Former));
        assert_eq!(replica.next_member_expiry(), None);

        replica.handle_response(Response::Snapshot(empty.clone()), later);
        replica.remove_expired_members(later);
        assert_eq!(replica.peer(PEER), None);
    }
}

#[test]
fn the_migration_of_one_group_does_not_lower_the_step_in_another() {
    let mut migrating = GroupReplica::default();
    let mut complete = GroupReplica::default();
    apply_snapshot(&mut migrating, &[OWN], Some(InboundOnly));
    assert_eq!(GroupReplica::migrating_members(&[&migrating, &complete]).len(), 1);
    apply_snapshot(&mut complete, &[OWN], None);
    assert_eq!(GroupReplica::migrating_members(&[&migrating, &complete]).len(), 0);
}

fn replica_in(namespace: &str, step: MigrationStep) -> GroupReplica {
    let settings = SubscriptionSettings {
        namespace: namespace.to_owned(),
        addresses: vec![OWN],
        ..SubscriptionSettings::default()
    };
    GroupReplica::new(&settings, step)
}

/// Returns what `PEER` is to a pod in `namespace` after `states`, and checks the derived maps.
fn peer_for(namespace: &str, states: &[&FeedState]) -> Option<Peer> {
    let mut replica = replica_in(namespace, Bidirectional);
    let mut peers = SharedMap::default();
    for &state in states {
        let response = match replica.group_state() {
            Some(old) => Response::Update(crds::feed::Update::diff(old, state)),
            None => Response::Snapshot(state.clone()),
        };
        let changes = replica.handle_response(response, Instant::now());
        GroupReplica::update_peers(&[&replica], &changes.expect("changes"), &mut peers);
    }
    let peer = replica.peer(PEER);
    assert_eq!(peers.get(&PEER).copied(), peer);
    let step = GroupReplica::migrating_members(&[&replica]).remove(&PEER);
    let is_migrating = |it: &Peer| matches!(it, Peer::Member(step) if *step < Bidirectional);
    assert_eq!(step.map(Peer::Member), peer.filter(is_migrating));
    peer
}

#[test]
fn a_held_back_step_applies_only_in_its_namespace() {
    let member = &listing(|it| &mut it.members);
    let held = &FeedState {
        held_back: [("shop".to_owned(), [(PEER, InboundOnly)].into())].into(),
        ..member.clone()
    };
    for (namespace, states, step) in [
        ("shop", &[held][..], InboundOnly),
        ("shop", &[member, held], InboundOnly),
        ("shop", &[held, member], Bidirectional),
        ("bank", &[member, held], Bidirectional),
    ] {
        assert_eq!(peer_for(namespace, states), Some(Peer::Member(step)));
    }
}

#[test]
fn other_namespaces_send_no_plaintext_to_a_pod_that_must_encrypt() {
    let none = &FeedState::default();
    let former = &listing(|it| &mut it.former_members);
    let outsider =
        &FeedState { must_encrypt: [(PEER, "shop".to_owned())].into(), ..FeedState::default() };
    let member = &FeedState {
        members: [PEER].into(),
        steps: [(PEER, InboundOnly)].into(),
        held_back: [("bank".to_owned(), [(PEER, InboundOnly)].into())].into(),
        ..outsider.clone()
    };
    for (namespace, states, expected) in [
        ("bank", &[member][..], Some(Peer::Member(Bidirectional))),
        ("bank", &[outsider], Some(Peer::Member(Bidirectional))),
        ("bank", &[member, outsider], Some(Peer::Member(Bidirectional))),
        ("bank", &[member, outsider, former], Some(Peer::Former)),
        ("bank", &[outsider, none], Some(Peer::Released)),
        ("shop", &[member], Some(Peer::Member(InboundOnly))),
        ("shop", &[none, outsider], None),
    ] {
        assert_eq!(peer_for(namespace, states), expected, "{states:?}");
    }
}
