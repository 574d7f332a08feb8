//! Takes the members over from the previous node agent.
//!
//! An old member gets no rekeys during a handover, so a member that works is replaced only after it
//! has shown that the key servers admit it. The previous agent stays in charge until one new member
//! has keys. This agent is not ready until all replacements work, which stops a rollout at its
//! first node.

use std::collections::VecDeque;
use std::os::unix::net::UnixStream;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crds::member_report::{GroupReport, KeyPhase, Report};
use gikev2::rekey::COLD_START_ACTIVATION_DELAY;
use gm_sidecar_member::agent_api::{self, Request, Sandbox};
use gm_sidecar_member::control::client;
use gm_sidecar_member::messages;
use runtime::log_event;

use crate::error::NodeError;
use crate::members::Members;
use crate::state;

/// Number of members that start at once. More would compete for the CPU, which could stall one
/// halfway through a firewall update.
const BATCH_SIZE: usize = 4;
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a new member to get keys. It is shorter than the time for which the old member keeps
/// forwarding packets.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Delays between trials of the first new member. After each, the old member registers again.
const MIN_BACKOFF: Duration = Duration::from_secs(2);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
const RESET_SECONDS: f64 = COLD_START_ACTIVATION_DELAY.as_secs_f64();
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Takeover<'a> {
    pub(crate) members: &'a Members,
    /// Receives the reason whenever the takeover cannot continue.
    pub(crate) report: &'a dyn Fn(NodeError),
}

impl Takeover<'_> {
    /// Blocks until a member of this agent has replaced a working one, or none works. If the new
    /// member fails, the old one continues, or the previous agent restarts it.
    pub(crate) fn replace_first_member(&self) {
        let mut backoff = MIN_BACKOFF;
        while has_previous_agent()
            && !self.members.is_spawning_disabled()
            && let Some(sandbox) = state::sandboxes().find(has_working_member)
        {
            if let Err(error) = check_registration(&sandbox) {
                self.report_blocked(&sandbox, error);
                sleep(RETRY_INTERVAL);
                continue;
            }
            let member = self.members.add(sandbox.clone());
            match member.and_then(|it| it.wait_for_registration(Instant::now() + START_TIMEOUT)) {
                Ok(()) => return,
                Err(error) => self.report_blocked(&sandbox, error),
            }
            self.members.stop(&sandbox.id);
            let retry_at = Instant::now() + backoff;
            while Instant::now() < retry_at && has_previous_agent() {
                sleep(RETRY_INTERVAL);
            }
            backoff = (backoff * 4).min(MAX_BACKOFF);
        }
    }

    /// Starts a member for every pod. Blocks until each that replaced a working one has keys.
    pub(crate) fn replace_all_members(&self) {
        self.members.remove_orphaned_members();
        let mut waiting: VecDeque<Sandbox> = state::sandboxes().collect();
        let mut starting = Vec::new();
        while waiting.len() + starting.len() > 0 && !self.members.is_spawning_disabled() {
            waiting.retain(|sandbox| {
                let is_served = UnixStream::connect(state::control_socket(&sandbox.id)).is_ok();
                // The previous agent no longer restarts its members.
                if !is_served {
                    self.start(sandbox);
                }
                is_served
            });
            while starting.len() < BATCH_SIZE
                && let Some(sandbox) = waiting.pop_front()
            {
                if self.members.get(&sandbox.id).is_some() {
                    starting.push(sandbox);
                } else if !has_working_member(&sandbox) {
                    self.start(&sandbox);
                } else if let Err(error) = check_registration(&sandbox) {
                    self.report_blocked(&sandbox, error);
                    waiting.push_back(sandbox);
                    sleep(RETRY_INTERVAL);
                    break;
                } else {
                    self.start(&sandbox);
                    starting.push(sandbox);
                }
            }
            let deadline = Instant::now() + START_TIMEOUT;
            starting.retain(|sandbox| {
                let member = self.members.get(&sandbox.id);
                let error = member.and_then(|it| it.wait_for_keys(deadline).err());
                error.map(|it| self.report_blocked(sandbox, it)).is_some()
            });
            if !starting.is_empty() {
                sleep(RETRY_INTERVAL);
            }
        }
    }

    fn start(&self, sandbox: &Sandbox) {
        // The pod may have been deleted or released in the meantime.
        if state::has_sandbox(&sandbox.id)
            && let Err(error) = self.members.add(sandbox.clone())
        {
            log_event!(&messages::NODE_MEMBER_START_FAILED, pod = %sandbox.pod, fault = %error);
        }
    }

    fn report_blocked(&self, sandbox: &Sandbox, error: NodeError) {
        (self.report)(NodeError::TakeoverBlocked {
            pod: sandbox.pod.clone(),
            source: Box::new(error),
        });
    }
}

/// Also asks that agent to keep its members, even if it has been terminated.
fn has_previous_agent() -> bool {
    let stream = UnixStream::connect(agent_api::socket_path());
    stream.is_ok_and(|it| agent_api::write_message(&it, &Request::PrepareHandOver).is_ok())
}

fn has_working_member(sandbox: &Sandbox) -> bool {
    client::fetch_status(&state::control_socket(&sandbox.id)).is_ok_and(|it| it.ready)
}

/// Makes the pod's current member register again. It keeps its keys if that fails.
fn check_registration(sandbox: &Sandbox) -> Result<(), NodeError> {
    let socket = state::control_socket(&sandbox.id);
    let failed = |reason: String| NodeError::CannotRegister { reason };
    let status = || match client::fetch_status(&socket) {
        Ok(it) if it.groups.iter().any(is_switching_all_keys) => Err(NodeError::SwitchingKeys),
        result => result.map_err(|it| failed(it.to_string())),
    };
    let before = status()?;
    client::reregister(&socket, false).map_err(|it| failed(it.to_string()))?;
    let deadline = Instant::now() + REGISTRATION_TIMEOUT;
    loop {
        let Report { groups, .. } = status()?;
        let mut pairs = groups.into_iter().zip(&before.groups);
        match pairs.find(|(now, before)| now.registrations == before.registrations) {
            None => return Ok(()),
            Some((group, _)) if Instant::now() > deadline => {
                let no_response = || "no key server responds".to_owned();
                return Err(failed(group.last_error.unwrap_or_else(no_response)));
            }
            Some(_) => sleep(POLL_INTERVAL),
        }
    }
}

/// Returns whether the group may be in a key reset. A new member would not get the keys in use.
///
/// An ordinary rekey can look the same. Short-lived keys always do, so they do not count.
fn is_switching_all_keys(group: &GroupReport) -> bool {
    let keys = |phase| {
        group
            .traffic_keys
            .iter()
            .filter(move |it| it.phase == phase)
    };
    let switches_soon = |association| {
        keys(KeyPhase::Staged).any(|it| {
            it.association == association
                && it.activates_in_seconds <= RESET_SECONDS
                && it.stops_in_seconds - it.activates_in_seconds > 2.0 * RESET_SECONDS
        })
    };
    let mut active = keys(KeyPhase::Active).peekable();
    active.peek().is_some() && active.all(|it| switches_soon(it.association))
}

#[cfg(test)]
mod tests {
    use crds::member_report::TrafficKeyReport;

    use super::*;

    #[test]
    fn only_an_imminent_switch_of_all_keys_delays_a_takeover() {
        for (keys, expected) in [
            (&[(1, 0, 19), (1, 19, 3600)][..], true),
            (&[(1, 0, 21), (1, 21, 3600)], false),
            (&[(1, 0, 19), (1, 19, 3600), (2, 0, 900)], false),
            (&[(1, 0, 19), (1, 19, 39)], false),
            (&[], false),
        ] {
            let keys = keys
                .iter()
                .map(|&(association, start, stop)| TrafficKeyReport {
                    association,
                    phase: if start == 0 {
                        KeyPhase::Active
                    } else {
                        KeyPhase::Staged
                    },
                    activates_in_seconds: start.into(),
                    stops_in_seconds: stop.into(),
                    ..TrafficKeyReport::default()
                });
            let group = GroupReport {
                traffic_keys: keys.collect(),
                ..GroupReport::default()
            };
            assert_eq!(is_switching_all_keys(&group), expected, "{group:?}");
        }
    }
}
