//! Detects that this VM was cloned or restored from a memory snapshot. The keys and counters in
//! memory may then already have been used to send packets.
//!
//! Some kernels report this immediately, with a uevent from the VM generation ID (vmgenid) device.
//! On other kernels the only evidence is a jump when the wall clock is corrected, which is
//! indistinguishable from an ordinary suspension.

use std::time::Duration;

use gm_core::member::GroupMember;
use runtime::clock;
use runtime::suspension::Clocks;
use runtime::vm_generation::VmGeneration;
use tokio::time::{Interval, MissedTickBehavior};

/// Interval between checks for a clock jump.
const LOOK: Duration = Duration::from_secs(1);

/// Minimum divergence of the clocks between two checks that counts as a suspension.
const APART: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sign {
    /// The VM was cloned or restored from a snapshot.
    Copied,
    /// The machine was suspended for this duration and may be a clone.
    StoodStill(Duration),
}

impl Sign {
    /// Logs the event and passes it to `member`.
    pub fn tell(self, member: &mut GroupMember) {
        match self {
            Self::Copied => {
                tracing::warn!(
                    "this machine was restored from a snapshot or cloned; its old keys are not used for sending"
                );
                member.handle_clone(clock::now());
            }
            Self::StoodStill(time) => {
                tracing::warn!(
                    seconds = time.as_secs(),
                    "this machine was suspended, or its clock was set"
                );
                member.handle_standstill(clock::now());
            }
        }
    }
}

pub struct Signs {
    generation: VmGeneration,
    clocks: Clocks,
    looks: Interval,
}

impl Signs {
    /// Starts watching the VM generation ID and the clocks. Requires a tokio runtime.
    pub fn open() -> Self {
        let mut looks = tokio::time::interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            generation: VmGeneration::watch(),
            clocks: Clocks::read(),
            looks,
        }
    }

    /// Waits for the next clone or suspension event. Cancel-safe.
    pub async fn next(&mut self) -> Sign {
        loop {
            tokio::select! {
                () = self.generation.changed() => return Sign::Copied,
                _ = self.looks.tick() => {
                    let clocks = Clocks::read();
                    let stood = clocks.stood_since(&self.clocks);
                    self.clocks = clocks;
                    if stood >= APART {
                        return Sign::StoodStill(stood);
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_KOBJECT_UEVENT};

    use super::*;
    use crate::test_netns::in_own_network;

    /// Broadcasts a uevent in this network namespace. The kernel allows the namespace's
    /// administrator to do so.
    fn send(lines: &[&str]) {
        let text: Vec<u8> = lines
            .iter()
            .flat_map(|line| [line.as_bytes(), &[0]].concat())
            .collect();
        let length = u32::try_from(16 + text.len()).expect("a short event");
        // Netlink header: length, a type outside the reserved control range, `NLM_F_REQUEST`,
        // sequence 1, port 0.
        let mut message = length.to_ne_bytes().to_vec();
        message.extend(16_u16.to_ne_bytes());
        message.extend(1_u16.to_ne_bytes());
        message.extend(1_u32.to_ne_bytes());
        message.extend(0_u32.to_ne_bytes());
        message.extend(text);
        let socket = Socket::new(NETLINK_KOBJECT_UEVENT).expect("a socket");
        let kernel = SocketAddr::new(0, 0);
        socket.send_to(&message, &kernel, 0).expect("sent");
    }

    #[test]
    #[ignore = "needs root"]
    fn the_kernels_word_that_the_machine_is_a_copy_is_heard_and_nothing_else_is_taken_for_it() {
        in_own_network(|| {
            let runtime = crate::test_netns::runtime();
            runtime.block_on(async {
                let mut signs = Signs::open();
                let name = "change@/devices/platform/vmgenid";
                send(&[name, "ACTION=change", "OLD=NEW_VMGENID=1"]);
                send(&[name, "ACTION=change", "NEW_VMGENID=1"]);
                assert_eq!(signs.next().await, Sign::Copied);
                assert_eq!(signs.generation.changed().now_or_never(), None);
            });
        });
    }

    #[test]
    fn clocks_that_come_apart_are_a_sign() {
        let runtime = crate::test_netns::runtime();
        runtime.block_on(async {
            let mut signs = Signs::open();
            signs.clocks.wall -= Duration::from_secs(15);
            let sign = signs.next().await;
            let Sign::StoodStill(time) = sign else {
                panic!("{sign:?}");
            };
            assert!(time >= Duration::from_secs(14), "{time:?}");
        });
    }
}
