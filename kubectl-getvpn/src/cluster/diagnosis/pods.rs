//! Pods that wait for something.

use serde_json::Value;

use super::{Finding, about, items, text};

/// A pod that waits says so in its containers' states, and before it has any in its conditions.
pub(super) fn diagnose(pod: &Value, findings: &mut Vec<Finding>) {
    let (name, status) = (text(&pod["metadata"]["name"]), &pod["status"]);
    let mut found = about(format!("Pod/{name}"), findings);
    for state in items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]))
    {
        let (container, waiting) = (text(&state["name"]), &state["state"]["waiting"]);
        let (reason, why) = (text(&waiting["reason"]), text(&waiting["message"]));
        if !matches!(reason, "" | "PodInitializing" | "ContainerCreating") {
            let message = format!("its container {container} waits: {why}");
            let remedy = format!("`kubectl logs {name} -c {container} --previous`");
            found.error(reason, &message, &remedy);
        }
    }
    for one in items(&status["conditions"]) {
        if one["type"] == "PodScheduled" && one["status"] == "False" {
            let remedy = "give it a place: nodes, volumes, taints, affinity";
            found.error(text(&one["reason"]), text(&one["message"]), remedy);
        }
    }
}
