//! Builds the sidecar's kubelet probes.

use crds::pod;
use crds::v1alpha1::GroupMember;
use serde_json::{Value, json};

use crate::resources::group_member::warnings::allows_kubelet_probes;

/// Maximum time that one startup probe attempt waits for the sidecar to get keys. The value must
/// allow for a normal start on a busy node, because each failed attempt emits a warning Event.
pub(super) const STARTUP_WAIT_SECONDS: u32 = 60;
const PROBE_TIMEOUT_SECONDS: u32 = 10;

/// Builds the sidecar's startup probe, which delays the other containers until the sidecar has
/// keys.
///
/// An `httpGet` probe would fail, so this one uses `exec`. The sidecar drops the kubelet's requests
/// until it has enrolled with the operator. Istio would also route them through its proxy, which
/// has not started yet.
pub(super) fn build_startup_probe() -> Value {
    json!({
        "exec": build_exec_action("startup"),
        "periodSeconds": 1,
        "timeoutSeconds": STARTUP_WAIT_SECONDS + PROBE_TIMEOUT_SECONDS,
        // Tolerate many failed probes. The sidecar may be waiting for the operator or the key
        // servers, so restarting it would not help.
        "failureThreshold": 900,
    })
}

pub(super) fn build_readiness_probe(members: &[&GroupMember]) -> Value {
    build_readiness_or_liveness_probe(members, "ready", 5, 2)
}

pub(super) fn build_liveness_probe(members: &[&GroupMember]) -> Value {
    build_readiness_or_liveness_probe(members, "live", 30, 3)
}

/// Builds a readiness or liveness probe. Uses `httpGet` if kubelet probes are exempt from
/// encryption. Otherwise falls back to `exec`, which costs the container runtime about 50 ms of CPU
/// time per probe.
fn build_readiness_or_liveness_probe(
    members: &[&GroupMember],
    check: &str,
    period_seconds: u32,
    failure_threshold: u32,
) -> Value {
    let mut probe = json!({
        "periodSeconds": period_seconds,
        "timeoutSeconds": PROBE_TIMEOUT_SECONDS,
        "failureThreshold": failure_threshold,
    });
    if members.iter().any(|member| allows_kubelet_probes(member)) {
        probe["httpGet"] =
            json!({ "path": format!("/{check}z"), "port": pod::METRICS_PORT, "scheme": "HTTP" });
    } else {
        probe["exec"] = build_exec_action(check);
    }
    probe
}

fn build_exec_action(check: &str) -> Value {
    json!({ "command": [pod::PROGRAM, pod::PROBE, check] })
}
