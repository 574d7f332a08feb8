//! A converged group whose members accept arbitrary input, for fuzzing.

use keyserver_core::state::State;
use keyserver_core::state::command::Command;

use super::World;
use crate::network::{Host, InFlightPacket, Payload};
use crate::policy::random_policy;
use crate::scenario::Scenario;
use crate::site::Transmission;
use crate::{server, site};

/// One key server, a G-IKEv2 member (0) and a GDOI member (1), after their first rekey. Time does
/// not advance.
pub struct RunningGroup {
    world: World,
    /// The replicated state before each log entry, and after the last one.
    states: Vec<State>,
}

impl RunningGroup {
    pub fn start() -> Self {
        let scenario = Scenario {
            gdoi: true,
            rsa: true,
            raw_esp: true,
            no_staged_keys: true,
            ..Scenario::default()
        };
        let mut world = World::with_scenario(0, None, 1, 2, scenario);
        world.capture = Some(Vec::new());
        let policy = random_policy(&mut world.rng, scenario);
        world.set_up(policy).expect("the group starts");
        let mut states = vec![State::new()];
        for (index, entry) in world.consensus.log.iter().enumerate() {
            let mut state = states[index].clone();
            state.apply(&Command::decode(entry).expect("a command"));
            states.push(state);
        }
        Self { world, states }
    }

    pub fn log(&self) -> &[Vec<u8>] {
        &self.world.consensus.log
    }

    pub fn state_before(&self, index: usize) -> State {
        self.states[index.min(self.states.len() - 1)].clone()
    }

    /// Returns the datagrams that a member has sent to the key server.
    pub fn datagrams_from_member(&self, member: usize) -> Vec<Vec<u8>> {
        self.captured(|it| (it.from, it.to) == (Host::Site(member), Host::Server(0)))
    }

    /// Returns the IKE and ESP datagrams that were sent to members.
    pub fn datagrams_to_members(&self) -> Vec<Vec<u8>> {
        self.captured(|it| matches!(it.to, Host::Site(_)))
    }

    fn captured(&self, filter: impl Fn(&&InFlightPacket) -> bool) -> Vec<Vec<u8>> {
        let packets = self.world.capture.iter().flatten().filter(filter);
        packets
            .map(|it| match &it.payload {
                Payload::Ike(it) => it.payload.clone(),
                Payload::Esp { bytes, .. } => bytes.clone(),
            })
            .collect()
    }

    /// Passes a datagram to both members. Panics if it changes their keys or policy.
    pub fn receive_ike(&mut self, datagram: &[u8]) {
        let World { sites, now, entropy, .. } = &mut self.world;
        for (number, site) in sites.iter_mut().enumerate() {
            site.member.handle_datagram(
                *now,
                0,
                site::address(number),
                server::address(0),
                datagram,
                entropy,
            );
            while site.member.poll_event().is_some() || site.member.poll_transmit().is_some() {}
            assert!(!site.member.take_changed_flag());
        }
    }

    pub fn receive_esp(&mut self, packet: &[u8]) {
        let _ = self.world.sites[1].receive(self.world.now, 0, 0, packet.to_vec());
    }

    /// Encrypts a frame from the TUN device, and passes the result to the other member.
    pub fn send_frame(&mut self, frame: &[u8]) {
        if let Transmission::Sealed(packets) =
            self.world.sites[0].seal(self.world.now, frame.to_vec())
        {
            packets.iter().for_each(|(_, packet)| self.receive_esp(packet));
        }
    }
}
