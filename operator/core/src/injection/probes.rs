//! Builds the sidecar's kubelet probes.

use crds::pod;
use crds::v1alpha1::GroupMember;
use serde_json::{Value, json};

use crate::member::allows_kubelet_probes;

/// Time that one run of the startup probe waits for the member. Each failed run causes a warning
/// Event, so this must cover a healthy start on a busy node.
pub(super) const STARTUP_WAIT_SECONDS: u32 = 60;
const TIMEOUT_SECONDS: u32 = 10;

/// Builds the probe that delays the other containers until the member has keys.
///
/// It uses `exec`, because the firewall drops the kubelet's requests until the member has enrolled,
/// and because Istio sends HTTP probes through its proxy, which starts later.
pub(super) fn startup() -> Value {
    json!({
        "exec": exec_action("startup"),
        "periodSeconds": 1,
        "timeoutSeconds": STARTUP_WAIT_SECONDS + TIMEOUT_SECONDS,
        // The pod may have to wait for the operator or the key servers, and a restart does not help.
        "failureThreshold": 900,
    })
}

pub(super) fn readiness(members: &[&GroupMember]) -> Value {
    periodic(members, "ready", 5, 2)
}

pub(super) fn liveness(members: &[&GroupMember]) -> Value {
    periodic(members, "live", 30, 3)
}

/// Uses `httpGet` if kubelet probes are exempt from encryption. Each `exec` probe costs the
/// container runtime about 50 ms of CPU time.
fn periodic(
    members: &[&GroupMember],
    check: &str,
    period_seconds: u32,
    failure_threshold: u32,
) -> Value {
    let mut probe = json!({
        "periodSeconds": period_seconds,
        "timeoutSeconds": TIMEOUT_SECONDS,
        "failureThreshold": failure_threshold,
    });
    if members.iter().any(|member| allows_kubelet_probes(member)) {
        probe["httpGet"] =
            json!({ "path": format!("/{check}z"), "port": pod::METRICS_PORT, "scheme": "HTTP" });
    } else {
        probe["exec"] = exec_action(check);
    }
    probe
}

fn exec_action(check: &str) -> Value {
    json!({ "command": [pod::PROGRAM, pod::PROBE, check] })
}
