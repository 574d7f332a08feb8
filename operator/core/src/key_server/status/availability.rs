//! Computes the `KeyServersAvailable` condition, which reports whether a group's key servers can
//! rekey.

use crds::v1alpha1::WithoutQuorum;

use super::status_inputs::{Facts, Host};
use super::{PROVISIONING, was_formed};
use crate::conditions::{Finding, Holds};
use crate::key_server::observed::Problem;

/// Condition type: the group has key servers with the quorum needed to rekey.
pub const KEY_SERVERS_AVAILABLE: &str = "KeyServersAvailable";

fn say(holds: Holds, reason: &'static str, message: impl Into<String>) -> Finding {
    Finding::new(KEY_SERVERS_AVAILABLE, holds, reason, message)
}

pub(super) fn key_servers_available(facts: &Facts<'_>) -> Finding {
    let Some(host) = &facts.host else {
        let message = "no key servers serve this group";
        return say(Holds::False, "InvalidReference", message);
    };
    let Some(cooperation) = host.observed.cooperation(host.group) else {
        return without_primary(facts, host);
    };
    let voters = cooperation.voters().count();
    let reachable = cooperation.reachable_voters(None);
    let figures = format!(
        "{reachable} of {voters} voting key servers are reachable; {} is primary",
        cooperation.primary_name
    );
    let cut_off = host.observed.cut_off(&cooperation);
    if !cut_off.is_empty() {
        let message = format!(
            "{figures}; {} without a quorum: no new keys are generated there, and {}",
            cut_off.join(", "),
            newcomers(facts)
        );
        return say(Holds::True, "KeyServersCutOff", message);
    }
    // A single voter is a deliberate configuration, so it is not reported as a risk.
    if voters > 1 && reachable.saturating_sub(1) <= voters / 2 && reachable < voters {
        let message = format!("{figures}; losing one more key server stops rekeys");
        return say(Holds::True, "QuorumAtRisk", message);
    }
    say(Holds::True, "QuorumHealthy", figures)
}

fn without_primary(facts: &Facts<'_>, host: &Host<'_>) -> Finding {
    let mut pods = host.observed.pods.values();
    let trouble = match pods.find_map(|pod| Some((&pod.name, pod.problem.as_ref()?))) {
        Some((pod, Problem::WaitingForStorage(message))) => {
            let message = format!("{pod}: {message}");
            return say(Holds::False, "WaitingForStorage", message);
        }
        Some((pod, Problem::Unschedulable(message))) => {
            return say(Holds::False, "Unschedulable", format!("{pod}: {message}"));
        }
        Some((pod, Problem::Container(message))) => format!("; {pod}: {message}"),
        None => String::new(),
    };
    let formed = facts.previous.is_some_and(was_formed);
    if formed && !host.asked {
        let message = "the key servers could not be queried";
        return say(Holds::Unknown, "NotAsked", message);
    }
    if formed || host.observed.any_formed() {
        let message = format!(
            "no key server is primary{trouble}; no new keys are generated, members keep using their current keys, and {}",
            newcomers(facts)
        );
        return say(Holds::False, "QuorumLost", message);
    }
    let message = format!("the key servers are starting{trouble}");
    say(Holds::Unknown, PROVISIONING, message)
}

/// Describes how a key server without a quorum treats new registrations.
fn newcomers(facts: &Facts<'_>) -> &'static str {
    match facts.group.spec.registration.without_quorum {
        WithoutQuorum::Register => "new members get the current keys until they expire",
        WithoutQuorum::Refuse => "new members cannot register",
    }
}
