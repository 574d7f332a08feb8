//! Checks that the application and getvpn are healthy.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kube::ResourceExt as _;
use serde_json::Value;

use crate::application::Twin;
use crate::flow::Flow;
use crate::history::State;
use crate::world::{World, is_endpoint, label, wait_for};

/// Seconds without a failed request after which the traffic counts as healthy.
const QUIET: f64 = 8.0;

/// Waits until all rollouts are complete and only ready pods remain.
pub(crate) fn wait_for_rollouts(world: &World) -> Result<()> {
    wait_for("all pods to be current and ready", || {
        let unready = world.find_pods(|pod| label(pod, "app") != "job" && !is_endpoint(pod));
        let names: Vec<_> = unready
            .iter()
            .map(|it| format!("{}/{}", it.namespace().unwrap_or_default(), it.name_any()))
            .collect();
        ensure!(names.is_empty(), "not ready: {}", names.join(", "));
        for kind in ["deployments", "statefulsets", "daemonsets"] {
            for workload in world.cluster.items(&[kind])? {
                ensure!(
                    is_rolled_out(&workload),
                    "{} is not rolled out",
                    workload["metadata"]["name"]
                );
            }
        }
        let key_servers = world.pods_with_label("getvpn.dev/role", "key-server");
        let getvpn = key_servers
            .into_iter()
            .chain(world.pods_with_label("app.kubernetes.io/component", "operator"));
        let images = getvpn.filter_map(|pod| pod.spec?.containers.pop()?.image);
        let tags: BTreeSet<_> =
            images.filter_map(|it| Some(it.rsplit_once(':')?.1.to_owned())).collect();
        ensure!(tags.len() == 1, "the operator and the key servers run {tags:?}");
        Ok(Some(()))
    })
}

fn is_rolled_out(workload: &Value) -> bool {
    let status = &workload["status"];
    let counts = match &workload["spec"]["replicas"] {
        Value::Null => ["desiredNumberScheduled", "updatedNumberScheduled", "numberReady"]
            .map(|it| &status[it]),
        replicas => [replicas, &status["updatedReplicas"], &status["readyReplicas"]],
    };
    status["observedGeneration"] == workload["metadata"]["generation"]
        && counts.iter().all(|it| *it == counts[0])
}

/// Waits until all flows of both copies work.
pub(crate) fn wait_for_traffic(world: &World) -> Result<()> {
    wait_for("all flows to work", || {
        let history = world.history();
        let since = world.now() - QUIET;
        let recent: Vec<_> =
            history.requests.iter().rev().take(10_000).filter(|it| it.span.end > since).collect();
        if let Some(failed) = recent.iter().find(|it| it.error.is_some()) {
            bail!("{} {}: {:?}", failed.twin.name(), failed.flow, failed.error);
        }
        let works = |twin, flow| recent.iter().any(|it| (it.twin, it.flow) == (twin, flow));
        let all_work =
            Flow::continuous().all(|flow| Twin::BOTH.iter().all(|twin| works(*twin, flow)));
        Ok(all_work.then_some(()))
    })
}

/// Waits until the cluster is as healthy as before the events, which ended at `since`.
pub(crate) fn wait_for_convergence(world: &World, since: f64) -> Result<()> {
    wait_for_rollouts(world)?;
    wait_for_traffic(world)?;
    wait_for("the protected CronJob to succeed", || {
        let history = world.history();
        let mut jobs =
            history.requests.iter().filter(|it| (it.flow, it.twin) == (Flow::JOB, Twin::Protected));
        Ok(jobs.any(|it| it.span.end > since && it.error.is_none()).then_some(()))
    })?;
    wait_for("conditions and alerts to clear", || {
        let history = world.history();
        let mut problems = history
            .states
            .keys()
            .filter(|it| matches!(it, State::Alert(..) | State::Condition(..)));
        match problems.find(|state| history.holds(state)) {
            Some(problem) => bail!("{problem:?}"),
            None => Ok(Some(())),
        }
    })?;
    let diagnose = || {
        let output = world.getvpn(&["diagnose", "--all-namespaces"]).output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        std::fs::write(world.output.join("diagnose.txt"), &text)?;
        ensure!(output.status.success(), "{text}");
        Ok(Some(()))
    };
    e2e::wait::wait_for(
        "`diagnose` to be quiet",
        Duration::from_secs(120),
        Duration::from_secs(5),
        diagnose,
    )
}
