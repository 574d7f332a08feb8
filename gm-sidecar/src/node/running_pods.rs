//! Pods that join and leave while they run. The operator says which.

use std::path::Path;
use std::time::{Duration, Instant};

use crds::node_member::{CHANGES, CHANGES_WAIT_SECONDS, Changes, Joining, Running};
use crds::pod as place;

use super::Sandbox;
use super::members::Members;
use super::netns::{self, Network};
use crate::pod::operator::Operator;

/// Least time from one request to the next.
const LEAST_PERIOD: Duration = Duration::from_millis(200);
/// The same after a failure.
const PAUSE: Duration = Duration::from_secs(2);

/// Follows the operator for as long as members may start. While it is away, all stays as it is.
pub(super) fn follow(members: &Members) -> std::io::Result<()> {
    let executor = crate::executor()?;
    let operator = Operator::for_agent(Path::new(place::ENROLMENT_DIRECTORY));
    let wait = Duration::from_secs(CHANGES_WAIT_SECONDS);
    let mut said = Vec::new();
    while !members.is_closed() {
        let began = Instant::now();
        members.remove_orphans();
        let pods = Members::recorded().map(|it| it.pod).collect();
        let answer = executor.block_on(operator.post(CHANGES, &Running { pods }, wait));
        let faults = match answer {
            Ok(Some(changes)) if !members.is_closed() => apply(members, changes),
            Ok(_) => Vec::new(),
            Err(error) => vec![error.to_string()],
        };
        for fault in faults.iter().filter(|fault| !said.contains(*fault)) {
            tracing::warn!(fault, "running pods cannot join or leave; retrying");
        }
        let period = if faults.is_empty() {
            LEAST_PERIOD
        } else {
            PAUSE
        };
        std::thread::sleep(period.saturating_sub(began.elapsed()));
        said = faults;
    }
    Ok(())
}

/// What could not be done.
fn apply(members: &Members, mut changes: Changes) -> Vec<String> {
    let mut faults = Vec::new();
    for pod in changes.leave {
        match members.dismiss(&pod) {
            Ok(()) => tracing::info!(%pod, "a running pod left; its traffic is unencrypted"),
            Err(fault) => faults.push(format!("{pod}: {fault}")),
        }
    }
    // Most have come by the network plugin since the question.
    let running: Vec<_> = Members::recorded().map(|it| it.pod).collect();
    changes.join.retain(|it| !running.contains(&it.pod));
    if changes.join.is_empty() {
        return faults;
    }
    let networks = netns::all();
    for joining in changes.join {
        let pod = joining.pod.clone();
        match sandbox(joining, &networks).and_then(|it| members.add(it)) {
            Ok(_) => tracing::info!(%pod, "a running pod joins"),
            Err(fault) => faults.push(format!("{pod}: {fault}")),
        }
    }
    faults
}

fn sandbox(joining: Joining, networks: &[Network]) -> Result<Sandbox, String> {
    let network = netns::of_pod(networks, &joining.pod.uid, &joining.addresses)?;
    Ok(Sandbox {
        id: network.id.clone(),
        network: network.path.clone(),
        pod: joining.pod,
        addresses: joining.addresses,
        member: joining.member,
        was_running: true,
    })
}
