use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyserver_core::audit::AuditEvent;
use keyserver_core::error::CodecError;
use keyserver_core::server::AdminRequest;
use keyserver_core::state::State;
use keyserver_core::state::command::Command;
use proptest::prelude::*;

use crate::world::{GROUP, Member, World, policy};

/// Asserts that the applied commands never reused an SPI, a Message ID or keying material, nor a
/// Sender-ID within an epoch.
pub(crate) fn assert_nothing_is_used_twice(world: &World) {
    let mut spis = BTreeSet::new();
    let mut rekey_spis = BTreeSet::new();
    let mut materials = BTreeSet::new();
    let mut messages = BTreeMap::new();
    for rekey in world.rekeys() {
        for key in &rekey.traffic_keys {
            assert!(spis.insert(key.spi), "SPI {} was reused", key.spi);
            assert!(
                materials.insert(key.keying_material.as_bytes().to_vec()),
                "TEK keying material was reused"
            );
        }
        if let Some(sa) = &rekey.rekey_sa {
            assert!(rekey_spis.insert(sa.spi), "a Rekey SA SPI was reused");
            assert!(
                materials.insert(sa.keying_material.as_bytes().to_vec()),
                "KEK keying material was reused"
            );
        }
        if let Some(message) = &rekey.message {
            let datagrams = message.datagrams.clone();
            assert!(
                messages.insert((message.spi, message.message_id), datagrams).is_none(),
                "a Message ID was reused"
            );
        }
    }
    let mut granted = BTreeSet::new();
    let mut epoch = 0;
    for event in &world.audit {
        match event {
            AuditEvent::Registered { sender_ids, .. } => {
                for id in sender_ids {
                    assert!(granted.insert((epoch, *id)), "Sender-ID {id} was reused");
                }
            }
            AuditEvent::Rekeyed {
                reason: keyserver_core::state::command::RekeyReason::Epoch,
                ..
            } => epoch += 1,
            _ => {}
        }
    }
}

fn world_with_history() -> World {
    let mut world = World::new(2, 70);
    world.put_policy(&policy()).expect("accepted");
    world.join(5);
    world.advance(Duration::from_secs(30));
    let request =
        AdminRequest::Evict { group: GROUP.to_owned(), member: "m-2.member.getvpn".to_owned() };
    world.admin(request).expect("evicted");
    world.advance(Duration::from_secs(30));
    world
}

#[test]
fn log_replay_is_deterministic_and_idempotent() {
    let world = world_with_history();
    let commands: Vec<Command> =
        world.log.iter().map(|bytes| Command::decode(bytes).expect("a command")).collect();
    let mut state = State::new();
    let outcomes: Vec<_> = commands.iter().map(|command| state.apply(command)).collect();
    assert_eq!(outcomes, world.outcomes);
    assert_eq!(&state, world.nodes[0].server.state());
    assert_eq!(&state, world.nodes[1].server.state());
    let once = state.clone();
    for (command, outcome) in commands.iter().zip(&outcomes) {
        assert_eq!(&state.apply(command), outcome);
    }
    assert_eq!(state, once);
}

#[test]
fn a_snapshot_at_any_point_and_the_rest_of_the_log_give_the_same_state() {
    let world = world_with_history();
    let commands: Vec<Command> =
        world.log.iter().map(|bytes| Command::decode(bytes).expect("a command")).collect();
    let mut whole = State::new();
    for (applied, command) in commands.iter().enumerate() {
        whole.apply(command);
        let mut restored = State::decode(&whole.encode().expect("a snapshot")).expect("readable");
        assert_eq!(restored, whole);
        let mut rest = whole.clone();
        for later in &commands[applied + 1..] {
            assert_eq!(restored.apply(later), rest.apply(later));
        }
        assert_eq!(restored, rest);
    }
}

#[test]
fn rejects_corrupt_snapshot_or_other_format_version() {
    let snapshot = world_with_history().nodes[0].server.encode_snapshot().expect("a snapshot");
    assert!(matches!(State::decode(&[]), Err(CodecError::Empty)));
    let version = snapshot[0];
    for other in [version - 1, version + 1] {
        let mut modified = snapshot.clone();
        modified[0] = other;
        match State::decode(&modified) {
            Err(CodecError::Version { expected, found }) => {
                assert_eq!((expected, found), (version, other));
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(State::decode(&snapshot[..snapshot.len() - 1]).is_err());
    let mut longer = snapshot;
    longer.push(0);
    assert!(matches!(State::decode(&longer), Err(CodecError::Trailing(1))));
}

/// One step of a randomly generated test scenario.
#[derive(Clone, Debug)]
enum ScenarioStep {
    Join { member: u8, node: usize },
    Rekey { replace: bool, key_encryption_key: bool },
    Evict { member: u8 },
    Admit { member: u8 },
    Elect { node: usize },
    Restart { node: usize },
    Wait { milliseconds: u64 },
    LoseCommits { milliseconds: u64 },
    SplitBrain,
    Offline { member: u8, online: bool },
}

fn arbitrary_step() -> impl Strategy<Value = ScenarioStep> {
    prop_oneof![
        4 => (1..8_u8, 0..3_usize).prop_map(|(member, node)| ScenarioStep::Join { member, node }),
        2 => any::<(bool, bool)>().prop_map(|(replace, key_encryption_key)| ScenarioStep::Rekey { replace, key_encryption_key }),
        2 => (1..8_u8).prop_map(|member| ScenarioStep::Evict { member }),
        1 => (1..8_u8).prop_map(|member| ScenarioStep::Admit { member }),
        2 => (0..3_usize).prop_map(|node| ScenarioStep::Elect { node }),
        1 => (0..3_usize).prop_map(|node| ScenarioStep::Restart { node }),
        3 => (1..20_000_u64).prop_map(|milliseconds| ScenarioStep::Wait { milliseconds }),
        1 => (1..6_000_u64).prop_map(|milliseconds| ScenarioStep::LoseCommits { milliseconds }),
        1 => Just(ScenarioStep::SplitBrain),
        1 => (1..8_u8, any::<bool>()).prop_map(|(member, online)| ScenarioStep::Offline { member, online }),
    ]
}

fn run_step(world: &mut World, step: &ScenarioStep) {
    let leader = world.leader.expect("a primary");
    let submit = |world: &mut World, request| world.submit_admin(leader, request);
    let group = GROUP.to_owned();
    let name = |member: u8| format!("m-{member}.member.getvpn");
    match *step {
        ScenarioStep::Join { member, node } => {
            if world.members.values().any(|known| known.name == name(member)) {
                world.reregister(member, node);
            } else {
                world.add_member(Member::new(member), node);
            }
        }
        ScenarioStep::Rekey { replace, key_encryption_key } => {
            submit(world, AdminRequest::Rekey { group, replace, key_encryption_key });
        }
        ScenarioStep::Evict { member } => {
            submit(world, AdminRequest::Evict { group, member: name(member) })
        }
        ScenarioStep::Admit { member } => {
            submit(world, AdminRequest::Admit { group, member: name(member) })
        }
        ScenarioStep::Elect { node } => world.elect(Some(node)),
        ScenarioStep::Restart { node } => {
            world.kill(node);
            world.restart(node);
        }
        ScenarioStep::Wait { milliseconds } => world.advance(Duration::from_millis(milliseconds)),
        ScenarioStep::LoseCommits { milliseconds } => {
            world.commit_budget = 0;
            world.advance(Duration::from_millis(milliseconds));
            world.commit_budget = usize::MAX;
        }
        ScenarioStep::SplitBrain => {
            let other = (leader + 1) % world.nodes.len();
            world.force_primary(other);
        }
        ScenarioStep::Offline { member, online } => {
            if world.members.values().any(|known| known.name == name(member)) {
                world.member(member).online = online;
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn random_scenarios_converge_without_key_or_id_reuse(
        steps in proptest::collection::vec(arbitrary_step(), 1..40),
        seed in any::<u64>(),
    ) {
        let mut world = World::new(3, seed);
        world.put_policy(&policy()).expect("accepted");
        for step in &steps {
            run_step(&mut world, step);
        }
        world.elect(Some(0));
        world.advance(Duration::from_secs(30));
        assert_nothing_is_used_twice(&world);
        for node in &world.nodes {
            prop_assert_eq!(node.server.state(), world.nodes[0].server.state());
        }
    }
}
