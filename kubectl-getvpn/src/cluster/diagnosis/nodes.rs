//! Reports the nodes that are not ready and have members or key servers.

use crds::v1alpha1::Problem;
use kube::ResourceExt;
use operator_core::health::Recorder;
use operator_core::resources::group_member::pods::is_finished;
use operator_core::workload::REASON_NODE_NOT_READY;

use super::snapshot::NamespaceSnapshot;

/// Reports each such node, and removes the findings about its pods, which are only symptoms.
pub(super) fn check(snapshot: &NamespaceSnapshot, findings: &mut Vec<Problem>) {
    for node in &snapshot.unready_nodes {
        let pods = snapshot.pods.iter().filter(|pod| {
            let spec = pod.spec.as_ref();
            spec.is_some_and(|it| it.node_name.as_ref() == Some(node)) && !is_finished(pod)
        });
        let mut names = Vec::new();
        for name in pods.map(ResourceExt::name_any) {
            let object = format!("Pod/{name}");
            findings.retain(|finding| finding.object != object);
            names.push(format!("`{name}`"));
        }
        if names.is_empty() {
            continue;
        }
        let message =
            format!("the node is not ready, so these pods may be down: {}", names.join(", "));
        let remedy = format!(
            "`kubectl describe node {node}` shows the cause; if the node is off and will not return, delete it so that its pods are replaced"
        );
        Recorder::new("Node", node, findings).add_error(REASON_NODE_NOT_READY, &message, &remedy);
    }
}
