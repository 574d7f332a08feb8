//! Finds the pods whose node is not ready. No command waits for such pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use runtime::clock;

use crate::cluster::connection::Connection;
use crate::cluster::diagnosis_context::list_unready_nodes;
use crate::cluster::error::ClusterError;

/// Minimum interval between two lists of all nodes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

/// A cached list of the nodes that are not ready. It is empty if the user may not list nodes.
#[derive(Default)]
pub(super) struct UnreadyNodes {
    names: BTreeSet<String>,
    listed_at: Option<Instant>,
}

impl UnreadyNodes {
    pub(super) async fn refresh(&mut self, connection: &Connection) -> Result<(), ClusterError> {
        if self.listed_at.is_some_and(|it| clock::now() < it + REFRESH_INTERVAL) {
            return Ok(());
        }
        self.names = list_unready_nodes(connection).await?;
        self.listed_at = Some(clock::now());
        Ok(())
    }

    pub(super) fn has_pod(&self, pod: &Pod) -> bool {
        self.names.contains(node_name(pod))
    }
}

#[cfg(test)]
impl From<&str> for UnreadyNodes {
    fn from(name: &str) -> Self {
        Self { names: [name.to_owned()].into(), listed_at: None }
    }
}

/// Returns the name of the pod's node, which is empty until the pod is scheduled.
pub(super) fn node_name(pod: &Pod) -> &str {
    let name = pod.spec.as_ref().and_then(|it| it.node_name.as_deref());
    name.unwrap_or_default()
}

/// Formats pods as "`a`, `b` on node `n`; `c` on node `m`".
pub(super) fn format_pods_by_node<'a>(pods: impl IntoIterator<Item = &'a Pod>) -> String {
    let mut by_node = BTreeMap::<_, Vec<_>>::new();
    for pod in pods {
        let names = by_node.entry(node_name(pod)).or_default();
        names.push(format!("`{}`", pod.name_any()));
    }
    let parts = by_node.into_iter().map(|(node, names)| match node {
        "" => names.join(", "),
        _ => format!("{} on node `{node}`", names.join(", ")),
    });
    parts.collect::<Vec<_>>().join("; ")
}
