use crds::enrolment::RejectionBody;
use crds::feed::{ConfigurationWatch, ListedPeer, PeerListId};
use crds::pair_keys::Owner;

use super::*;

#[test]
fn updates_without_the_operator_are_stale_and_not_acknowledged_to_it() {
    let now = Instant::now();
    let mut relay = Relay::default();
    relay.subscribe(1, None);
    relay.handle_response(Response::Snapshot(FeedState::default()));
    relay.take_outputs();
    relay.handle_disconnect(now);
    relay.handle_disconnect(now);
    relay.handle_request(1, Request::Ack);
    let stale = encode(&Response::Update(Update::stale()));
    assert_eq!(relay.take_outputs(), [RelayOutput::Member(1, stale)]);
    assert!(relay.state().is_some_and(|it| it.is_stale));
    relay.handle_response(Response::Snapshot(FeedState::default()));
    assert!(relay.state().is_some_and(|it| !it.is_stale));
}

#[test]
fn a_configuration_goes_only_to_the_member_that_requested_it() {
    let mut relay = Relay::default();
    for (id, uid) in [(1, "a"), (2, "b")] {
        let mut watch = Box::<ConfigurationWatch>::default();
        watch.pod.uid = uid.to_owned();
        relay.subscribe(id, None);
        relay.handle_request(id, Request::Watch(watch.clone()));
        assert_eq!(relay.take_outputs(), [RelayOutput::Operator(Request::Watch(watch))]);
    }
    let response = Response::Configured {
        pod: "b".to_owned(),
        result: Err(RejectionBody { reason: "NotSelected".to_owned(), message: String::new() }),
    };
    relay.handle_response(response.clone());
    relay.handle_response(response.clone());
    assert_eq!(relay.take_outputs(), [RelayOutput::Member(2, encode(&response))]);
}

#[test]
fn a_member_gets_only_its_own_lists_and_their_acks_admit_no_pod() {
    let list = PeerListId::from_bytes([1; 16]);
    let mut readers = Update::default();
    readers.add.peer_list_readers = Some([("a".to_owned(), [list].into())].into());
    let mut whole = Update::default();
    whole.remove.peer_lists.insert(list, [].into());
    whole.add.peer_lists.insert(list, [ListedPeer::new([10, 0, 0, 1].into(), Owner(1))].into());
    let snapshot = Response::Snapshot(FeedState::default());
    let whole = Response::Update(whole);
    // The lists outlast the snapshot of a new leader.
    let messages = [snapshot.clone(), Response::Update(readers), whole.clone(), snapshot.clone()];
    let mut relay = connected(&messages.map(Some), Instant::now());
    relay.take_outputs();

    relay.subscribe(1, Some("a".to_owned()));
    relay.subscribe(2, Some("b".to_owned()));
    let expected = [(1, &snapshot), (1, &whole), (2, &snapshot)];
    assert_eq!(
        relay.take_outputs(),
        expected.map(|(id, line)| RelayOutput::Member(id, encode(line)))
    );

    relay.handle_request(1, Request::Join(JoinRequest::default()));
    relay.handle_response(Response::Update(Update::default()));
    relay.take_outputs();
    for expected in [vec![], vec![], vec![RelayOutput::Operator(Request::Ack)]] {
        relay.handle_request(1, Request::Ack);
        assert_eq!(relay.take_outputs(), expected);
    }
}

fn connected(messages: &[Option<Response>], now: Instant) -> Relay {
    let mut relay = Relay::default();
    relay.handle_connect();
    for message in messages {
        relay.handle_message(message.clone(), now, |_, _| {});
    }
    relay
}

fn pass_a_service(state: &FeedState) -> Update {
    let mut new = state.clone();
    new.passed.insert([10, 96, 0, 1].into());
    Update::diff(state, &new)
}

#[test]
fn only_an_operator_with_fast_heartbeats_is_replaced_while_it_is_connected() {
    let now = Instant::now();
    let snapshot = Some(Response::Snapshot(FeedState::default()));
    let mut relay = connected(&[snapshot.clone(), None], now);
    assert_eq!(relay.own_services_from(), Some(now + OWN_SERVICES_DELAY));

    relay.handle_disconnect(now + OWN_SERVICES_DELAY);
    assert_eq!(relay.own_services_from(), Some(now + OWN_SERVICES_DELAY));
    relay.handle_connect();
    relay.handle_message(snapshot, now, |_, _| {});
    assert_eq!(relay.own_services_from(), None);
    relay.refresh_services(pass_a_service, now + OWN_SERVICES_DELAY, |_, _| {});
    assert_eq!(relay.state(), Some(&FeedState::default()));
}

#[test]
fn a_silent_operator_leaves_the_roster_current_and_gets_its_state_back() {
    let now = Instant::now();
    let mut relay = connected(&[Some(Response::Snapshot(FeedState::default())), None], now);
    let mut saved = 0;
    relay.refresh_services(pass_a_service, now, |_, _| saved += 1);
    assert_eq!(saved, 0, "too early");

    relay.refresh_services(pass_a_service, now + OWN_SERVICES_DELAY, |_, _| saved += 1);
    assert!(relay.state().is_some_and(|state| !state.is_stale && !state.passed.is_empty()));
    relay.handle_message(None, now + OWN_SERVICES_DELAY, |_, _| saved += 1);
    assert_eq!((relay.state(), saved), (Some(&FeedState::default()), 2));
    assert_eq!(relay.take_outputs(), [RelayOutput::Operator(Request::Ack)]);
}
