//! Releases sidecars by exec, and restarts the workloads of those that fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use operator_core::resources::group_member::pods::{
    is_finished_or_terminating, runs_sidecar_member,
};

use crate::cluster::connection::Connection;
use crate::cluster::member::release_sidecar;
use crate::command::CommandError;
use crate::command::cluster::protect::nodes::{UnreadyNodes, format_pods_by_node};
use crate::command::cluster::protect::progress::wait_until_or_advise;
use crate::command::cluster::protect::workloads::{
    MAX_CONCURRENT_PODS, list_unfinished_pods, restart_workload, restartable_workload,
};

/// Timeout for one exec. It hangs if the node is dead but still counts as ready.
const EXEC_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns whether every sidecar on a ready node was released, or is gone.
pub(super) async fn release(
    namespaced: &Connection,
    deadline: Instant,
) -> Result<bool, CommandError> {
    let subject = format!("sidecars of {}", namespaced.namespace);
    let mut nodes = UnreadyNodes::default();
    let mut restarted = BTreeSet::new();
    let mut is_released_by_uid = BTreeMap::new();
    let mut stranded = Vec::new();
    let mut bare = Vec::new();
    let check = async || {
        nodes.refresh(namespaced).await?;
        let mut pods = list_unfinished_pods(namespaced).await?;
        pods.retain(runs_sidecar_member);
        let untried = pods
            .iter()
            .filter(|it| !nodes.has_pod(it) && !is_released_by_uid.contains_key(&it.uid()));
        let attempts = stream::iter(untried)
            .map(async |pod| (pod.uid(), release_or_report(namespaced, pod).await));
        let outcomes: Vec<_> = attempts.buffer_unordered(MAX_CONCURRENT_PODS).collect().await;
        is_released_by_uid.extend(outcomes);
        pods.retain(|it| is_released_by_uid.get(&it.uid()) != Some(&true));

        // The node of a failed exec may have been found dead in the meantime.
        nodes.refresh(namespaced).await?;
        stranded = pods.extract_if(.., |it| nodes.has_pod(it)).collect();
        let is_bare =
            |it: &mut Pod| restartable_workload(it).is_none() && !is_finished_or_terminating(it);
        bare = pods.extract_if(.., is_bare).collect();
        let running = pods.iter().filter(|it| !is_finished_or_terminating(it));
        for (kind, name) in running.filter_map(restartable_workload) {
            if restarted.insert((kind.to_owned(), name.to_owned())) {
                restart_workload(namespaced, kind, name).await?;
            }
        }
        Ok(if pods.is_empty() {
            Ok(())
        } else {
            Err(format!("not replaced yet: {}", format_pods_by_node(&pods)))
        })
    };
    let advice =
        "These pods may still be cut off. Delete them; their replacements start without a sidecar";
    let is_confirmed = wait_until_or_advise(&subject, deadline, advice, check).await?;
    if !stranded.is_empty() {
        try_println!(
            "{subject}: skipped, because the node is not ready: {}. Run this command again if the node returns before the operator",
            format_pods_by_node(&stranded)
        );
    }
    if !bare.is_empty() {
        runtime::print_error!(
            "{subject}: not released, and no workload restarts them: {}. Run this command again, or recreate the pods",
            format_pods_by_node(&bare)
        );
    }
    Ok(is_confirmed && bare.is_empty())
}

/// Returns whether the pod's sidecar has removed its rules. Prints the cause if not.
async fn release_or_report(namespaced: &Connection, pod: &Pod) -> bool {
    let name = pod.name_any();
    let cause = match tokio::time::timeout(EXEC_TIMEOUT, release_sidecar(namespaced, &name)).await {
        Ok(Ok(())) => return true,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the exec timed out".to_owned(),
    };
    let namespace = &namespaced.namespace;
    runtime::print_error!("note: cannot release the sidecar of {namespace}/{name}: {cause}");
    false
}
