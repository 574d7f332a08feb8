//! Finds problems in a [`NamespaceSnapshot`] and suggests remedies. Performs no I/O.

mod conditions;
mod drops;
mod finding;
mod key_servers;
mod members;
mod membership;
mod multicast;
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

use operator_core::key_server::status::REASON_KEY_SERVER_MISMATCH;
use serde_json::Value;

pub(crate) use drops::has_drops;
pub(crate) use finding::FindingRecorder;
pub use finding::{Finding, Severity};
pub use operator::{OperatorObjects, REASON_NOT_WATCHED};
pub use resource::Resource;
pub use snapshot::{NamespaceSnapshot, PendingVolume};

/// Returns all findings about a namespace, the most urgent first.
pub fn diagnose(snapshot: &NamespaceSnapshot) -> Vec<Finding> {
    let mut findings = Vec::from_iter(snapshot.operator_finding.clone());
    for resource in &snapshot.resources {
        conditions::check(resource, &mut findings);
    }
    for row in &snapshot.key_servers {
        key_servers::check(row, &mut findings);
    }
    for pod in &snapshot.pods {
        pods::check(pod, &snapshot.pending_volumes, &mut findings);
    }
    let reports = members::check(snapshot, &mut findings);
    for group in snapshot.resources.iter().filter_map(Resource::as_group) {
        multicast::check(group, &reports, &mut findings);
    }
    membership::check(snapshot, &mut findings);
    workloads::check(snapshot, &mut findings);
    nodes::check(snapshot, &mut findings);
    sort_by_urgency(findings)
}

/// Diagnoses one group, including its GroupMembers and key servers.
///
/// `row` is the JSON that [`super::resources::fetch_group_rows`] returns for a named group.
pub fn diagnose_group(row: &Value, key_servers: Vec<Value>) -> Vec<Finding> {
    let (group, mut findings) = (Resource::parse(row.clone()), Vec::new());
    conditions::check_group_members(group.name(), row, &mut findings);
    findings.extend(diagnose(&NamespaceSnapshot {
        resources: vec![group],
        key_servers,
        ..NamespaceSnapshot::default()
    }));
    sort_by_urgency(findings)
}

fn sort_by_urgency(mut findings: Vec<Finding>) -> Vec<Finding> {
    // List a key mismatch between key servers first, because it can be the cause of any other
    // finding.
    findings.sort_by_cached_key(|finding| {
        (finding.reason != REASON_KEY_SERVER_MISMATCH, finding.clone())
    });
    findings.dedup();
    findings
}
