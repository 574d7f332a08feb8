//! Detects that this VM was cloned or restored from a memory snapshot. In that case, the restored
//! keys and IV counters might already have been used.
//!
//! Some kernels report a restore immediately, with a uevent from the VM generation ID (vmgenid)
//! device. On other kernels, the only sign is a jump of the wall clock. Resuming from suspend
//! causes the same jump.

use std::time::Duration;

use gm_core::member::GroupMember;
use runtime::clock;
use runtime::suspend_detection::ClockSnapshot;
use runtime::vm_generation::VmGenerationWatcher;
use tokio::time::{Interval, MissedTickBehavior};

/// Interval between checks for a clock jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum clock jump that is treated as a system suspend.
const SUSPENSION_THRESHOLD: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloneOrSuspendEvent {
    /// The VM was cloned or restored from a snapshot.
    Cloned,
    /// The machine was suspended for this duration and may be a clone.
    Suspended(Duration),
}

impl CloneOrSuspendEvent {
    /// Logs this clone or suspend event and makes `member` re-register.
    pub fn notify_member(self, member: &mut GroupMember) {
        match self {
            Self::Cloned => {
                tracing::warn!(
                    "this machine was restored from a snapshot or cloned; discarding the old keys and registering again"
                );
                member.handle_vm_clone(clock::now());
            }
            Self::Suspended(time) => {
                tracing::warn!(
                    seconds = time.as_secs(),
                    "this machine was suspended, or its clock was set"
                );
                member.handle_suspension(clock::now());
            }
        }
    }
}

pub struct CloneDetector {
    generation: VmGenerationWatcher,
    clocks: ClockSnapshot,
    check_interval: Interval,
}

impl CloneDetector {
    /// Starts watching the VM generation ID and the clocks. Requires a tokio runtime.
    pub fn open() -> Self {
        let mut check_interval = tokio::time::interval(CLOCK_CHECK_INTERVAL);
        check_interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            generation: VmGenerationWatcher::watch(),
            clocks: ClockSnapshot::capture(),
            check_interval,
        }
    }

    /// Waits for the next clone or suspension event. Cancel-safe.
    pub async fn next(&mut self) -> CloneOrSuspendEvent {
        loop {
            tokio::select! {
                () = self.generation.changed() => return CloneOrSuspendEvent::Cloned,
                _ = self.check_interval.tick() => {
                    let clocks = ClockSnapshot::capture();
                    let suspended_for = clocks.estimate_suspend_duration(&self.clocks);
                    self.clocks = clocks;
                    if suspended_for >= SUSPENSION_THRESHOLD {
                        return CloneOrSuspendEvent::Suspended(suspended_for);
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
    use crate::test_support::test_netns::in_new_netns;

    /// Broadcasts a uevent in this network namespace. The kernel allows the namespace's
    /// administrator to do so.
    fn send_uevent(lines: &[&str]) {
        let payload: Vec<u8> =
            lines.iter().flat_map(|line| [line.as_bytes(), &[0]].concat()).collect();
        let length = u32::try_from(16 + payload.len()).expect("a short event");
        // Netlink header: length, a type outside the reserved control range, `NLM_F_REQUEST`,
        // sequence 1, port 0.
        let mut message = length.to_ne_bytes().to_vec();
        message.extend(16_u16.to_ne_bytes());
        message.extend(1_u16.to_ne_bytes());
        message.extend(1_u32.to_ne_bytes());
        message.extend(0_u32.to_ne_bytes());
        message.extend(payload);
        let socket = Socket::new(NETLINK_KOBJECT_UEVENT).expect("a socket");
        let kernel = SocketAddr::new(0, 0);
        socket.send_to(&message, &kernel, 0).expect("sent");
    }

    #[test]
    #[ignore = "needs root"]
    fn detects_vmgenid_uevent_and_ignores_others() {
        in_new_netns(|| {
            let runtime = crate::test_support::test_netns::runtime();
            runtime.block_on(async {
                let mut detector = CloneDetector::open();
                let name = "change@/devices/platform/vmgenid";
                send_uevent(&[name, "ACTION=change", "OLD=NEW_VMGENID=1"]);
                send_uevent(&[name, "ACTION=change", "NEW_VMGENID=1"]);
                assert_eq!(detector.next().await, CloneOrSuspendEvent::Cloned);
                assert_eq!(detector.generation.changed().now_or_never(), None);
            });
        });
    }

    #[tokio::test(start_paused = true)]
    async fn detects_clock_jump_as_suspension() {
        let mut detector = CloneDetector::open();
        detector.clocks.wall -= Duration::from_secs(15);
        let event = detector.next().await;
        let CloneOrSuspendEvent::Suspended(time) = event else {
            panic!("{event:?}");
        };
        assert!(time >= Duration::from_secs(14), "{time:?}");
    }
}
