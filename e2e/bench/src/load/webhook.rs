//! Measures how long the injection webhook takes to review a pod.

use anyhow::Result;
use e2e::cluster::{Cluster, NODES, Namespace, group_manifest, member_pod};

const PODS: usize = 100;

/// Creates pods in dry runs, and reports what the operator's histogram has gained.
pub fn run() -> Result<String> {
    let cluster = Cluster::connect()?;
    let namespace = Namespace::new(&cluster, "load-webhook")?;
    namespace.apply(&group_manifest("wan", 1))?;
    namespace.wait_for_group_ready("wan", std::time::Duration::from_secs(280))?;
    let read_histogram = || -> Result<[f64; 3]> {
        let sum = |series| {
            cluster.sum_operator_metrics(&format!("getvpn_operator_injection_seconds_{series}"))
        };
        Ok([sum("count")?, sum("sum")?, sum("bucket{le=\"0.0256\"")?])
    };
    let before = read_histogram()?;
    let pod = member_pod("chosen", "wan", NODES[0], &["sleep", "1"], "");
    for _ in 0..PODS {
        cluster.kubectl_with_input(
            &["-n", &namespace.name, "create", "--dry-run=server", "-f", "-"],
            &pod,
        )?;
    }
    let after = read_histogram()?;
    let [count, seconds, fast] = [0, 1, 2].map(|index| after[index] - before[index]);
    let mean = 1000.0 * seconds / count;
    Ok(format!("{count} reviews: mean {mean:.1} ms, {fast} within 25.6 ms\n"))
}
