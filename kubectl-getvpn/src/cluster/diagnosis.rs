//! Adds to the operator's lists of problems what the operator cannot see. Performs no I/O.

mod drops;
mod key_servers;
mod members;
mod membership;
mod multicast;
mod namespace;
mod nodes;
mod operator;
mod pods;
mod resource;
mod snapshot;
#[cfg(test)]
mod test_support;
#[cfg(test)]
mod tests;
mod workloads;

use crds::v1alpha1::Problem;
use operator_core::health::{
    self, REASON_OPERATOR_TOO_OLD, REASON_PROTECTION_LOST, REASON_STATUS_STALE,
};

use super::table::{format_age, format_duration};

pub(crate) use drops::has_drops;
pub use operator::{OperatorObjects, REASON_NOT_WATCHED};
pub use resource::Resource;
pub use snapshot::{CreateFailure, NamespaceSnapshot, PendingVolume};

/// Returns all problems of a namespace, the most urgent first.
pub fn diagnose(snapshot: &NamespaceSnapshot) -> Vec<Problem> {
    let mut findings = Vec::new();
    for resource in &snapshot.resources {
        findings.extend(resource.list_problems(snapshot.now));
    }
    if let Some(finding) = &snapshot.operator_finding {
        findings.retain(|finding| finding.reason != REASON_STATUS_STALE);
        findings.push(finding.clone());
    }
    for row in &snapshot.key_servers {
        key_servers::check(row, &mut findings);
    }
    for pod in &snapshot.pods {
        pods::check(pod, &snapshot.pending_volumes, &mut findings);
    }
    for agent in &snapshot.agents {
        pods::check(agent, &[], &mut findings);
    }
    let reports = members::check(snapshot, &mut findings);
    for group in snapshot.resources.iter().filter_map(Resource::as_group) {
        multicast::check(group, &reports, &mut findings);
    }
    membership::check(snapshot, &mut findings);
    namespace::check(snapshot, &mut findings);
    workloads::check(snapshot, &mut findings);
    nodes::check(snapshot, &mut findings);
    health::sort(&mut findings);
    findings
}

/// Returns whether an output with this entry must not say that nothing is wrong.
pub fn prevents_all_clear(problem: &Problem) -> bool {
    problem.needs_attention()
        || [REASON_OPERATOR_TOO_OLD, namespace::REASON_NOT_ENCRYPTED].contains(&&*problem.reason)
}

/// Removes the entries of a sorted list that say no more than an earlier one.
pub fn remove_repetitions<T>(entries: &mut Vec<T>, problem: impl Fn(&T) -> &Problem) {
    let mut is_first = true;
    let mut lost = Vec::new();
    entries.retain(|entry| {
        let Problem { reason, object, .. } = problem(entry);
        match reason.as_str() {
            REASON_OPERATOR_TOO_OLD => std::mem::take(&mut is_first),
            REASON_PROTECTION_LOST => {
                lost.push(object.clone());
                true
            }
            namespace::REASON_NOT_ENCRYPTED => !lost.contains(object),
            _ => true,
        }
    });
}

/// Returns the message of `problem`, followed by its start and its deadline.
pub fn describe(problem: &Problem) -> String {
    let since = problem.since_time.iter().map(|time| format!("began {} ago", format_age(time)));
    let deadline = problem.deadline_time.iter().map(|time| {
        match u64::try_from(time.0.as_second() - unix_now()) {
            Ok(left) => format!("traffic stops in {}, at {}", format_duration(left * 1000), time.0),
            Err(_) => format!("traffic has stopped at {}", time.0),
        }
    });
    let times: Vec<_> = since.chain(deadline).collect();
    let message = crds::text::to_single_line(&problem.message);
    if times.is_empty() { message } else { format!("{message} ({})", times.join("; ")) }
}

pub fn unix_now() -> i64 {
    runtime::clock::since_epoch().as_secs().cast_signed()
}
