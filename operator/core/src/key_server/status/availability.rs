//! Computes the `KeyServersAvailable` condition, which reports whether a group's key servers can
//! rekey.

use crds::v1alpha1::WithoutQuorum;

use super::status_inputs::{GroupStatusInputs, KeyServerSetInfo};
use super::{REASON_PROVISIONING, was_bootstrapped};
use crate::key_server::observed_state::PodProblem;
use crate::objects::conditions::{ConditionStatus, ConditionUpdate};

/// Condition type: the group has key servers with the quorum needed to rekey.
pub const CONDITION_KEY_SERVERS_AVAILABLE: &str = "KeyServersAvailable";
pub const REASON_QUORUM_AT_RISK: &str = "QuorumAtRisk";
pub const REASON_QUORUM_LOST: &str = "QuorumLost";

fn new_key_servers_available_condition(
    status: ConditionStatus,
    reason: &'static str,
    message: impl Into<String>,
) -> ConditionUpdate {
    ConditionUpdate::new(CONDITION_KEY_SERVERS_AVAILABLE, status, reason, message)
}

pub(super) fn build_availability_condition(inputs: &GroupStatusInputs<'_>) -> ConditionUpdate {
    let Some(host) = &inputs.host else {
        let message = "no key servers serve this group";
        return new_key_servers_available_condition(
            ConditionStatus::False,
            "InvalidReference",
            message,
        );
    };
    let Some(cluster) = host.observed.raft_cluster(host.group) else {
        return build_no_primary_condition(inputs, host);
    };
    let voters = cluster.voters().count();
    let reachable = cluster.count_reachable_voters(None);
    let summary = format!(
        "{reachable} of {voters} voting key servers are reachable; {} is primary",
        cluster.primary_name
    );
    let partitioned = host.observed.partitioned_servers(&cluster);
    if !partitioned.is_empty() {
        let message = format!(
            "{summary}; {} without a quorum: no new keys are generated there, and {}",
            partitioned.join(", "),
            describe_registration_without_quorum(inputs)
        );
        return new_key_servers_available_condition(
            ConditionStatus::True,
            "KeyServersCutOff",
            message,
        );
    }
    // Report `QuorumAtRisk` if a voter is down and one more failure would break the Raft quorum.
    // Skip single-voter clusters, which deliberately have no redundancy.
    if voters > 1 && reachable.saturating_sub(1) <= voters / 2 && reachable < voters {
        let message = format!("{summary}; losing one more key server stops rekeys");
        return new_key_servers_available_condition(
            ConditionStatus::True,
            REASON_QUORUM_AT_RISK,
            message,
        );
    }
    new_key_servers_available_condition(ConditionStatus::True, "QuorumHealthy", summary)
}

fn build_no_primary_condition(
    inputs: &GroupStatusInputs<'_>,
    host: &KeyServerSetInfo<'_>,
) -> ConditionUpdate {
    let mut pods = host.observed.pods.values();
    let detail = match pods.find_map(|pod| Some((&pod.name, pod.problem.as_ref()?))) {
        Some((pod, PodProblem::WaitingForStorage(message))) => {
            let message = format!("{pod}: {message}");
            return new_key_servers_available_condition(
                ConditionStatus::False,
                "WaitingForStorage",
                message,
            );
        }
        Some((pod, PodProblem::Unschedulable(message))) => {
            return new_key_servers_available_condition(
                ConditionStatus::False,
                "Unschedulable",
                format!("{pod}: {message}"),
            );
        }
        Some((pod, PodProblem::Container(message))) => format!("; {pod}: {message}"),
        None => String::new(),
    };
    let bootstrapped = inputs.previous.is_some_and(was_bootstrapped);
    if bootstrapped && !host.queried {
        let message = "the key servers could not be queried";
        return new_key_servers_available_condition(ConditionStatus::Unknown, "NotAsked", message);
    }
    if bootstrapped || host.observed.has_bootstrapped_server() {
        let message = format!(
            "no key server is primary{detail}; no new keys are generated, members keep using their current keys, and {}",
            describe_registration_without_quorum(inputs)
        );
        return new_key_servers_available_condition(
            ConditionStatus::False,
            REASON_QUORUM_LOST,
            message,
        );
    }
    let message = format!("the key servers are starting{detail}");
    new_key_servers_available_condition(ConditionStatus::Unknown, REASON_PROVISIONING, message)
}

/// Returns a message that says whether new members can register while the Raft quorum is lost.
fn describe_registration_without_quorum(inputs: &GroupStatusInputs<'_>) -> &'static str {
    match inputs.group.spec.registration.without_quorum {
        WithoutQuorum::Register => "new members get the current keys until they expire",
        WithoutQuorum::Refuse => "new members cannot register",
    }
}
