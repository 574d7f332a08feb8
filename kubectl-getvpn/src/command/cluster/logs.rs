//! Logs of key servers and members.

use std::process::ExitCode;

use crds::node_member::LOG_PATH;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::LogParams;
use operator_core::group_member::pods::uses_node_agent;
use operator_core::key_server::build as key_server;
use operator_core::labels;

use super::ClusterSession;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::{key_server_owner_name, list_pods, require_managed_key_servers};
use crate::cluster::{member, object_reference, resources};
use crate::command::CommandError;

/// Number of log lines to fetch from a node agent before filtering them by pod.
const AGENT_LOG_SEARCH_LINES: i64 = 20_000;

/// Returns request parameters for the last `lines` lines of a container's log.
pub(super) fn build_log_tail_params(container: &str, lines: i64) -> LogParams {
    LogParams {
        container: Some(container.to_owned()),
        tail_lines: Some(lines),
        ..LogParams::default()
    }
}

impl ClusterSession {
    pub(super) async fn show_logs(&self, name: &str, tail: i64) -> Result<ExitCode, CommandError> {
        let pods = self.connection.namespaced_api::<Pod>();
        // Determine whether the argument names a pod or a group. If it has no `KIND/` prefix, look
        // for a pod first.
        let (name, named_pod) = match (name.contains('/'), object_reference::parse_group(name)) {
            (true, Ok(group)) => (group, None),
            (has_kind, _) => {
                let pod = if has_kind {
                    object_reference::resolve_pod(&self.connection, name).await?
                } else {
                    name.to_owned()
                };
                let found = pods.get_opt(&pod).await;
                let found =
                    found.map_err(ClusterError::wrap_api_error(format!("read pod {pod}")))?;
                (pod, found)
            }
        };
        if let Some(pod) = named_pod.as_ref().filter(|pod| uses_node_agent(pod)) {
            return self.print_agent_log(pod, tail).await;
        }
        let name = name.as_str();
        let (names, container) = match named_pod {
            Some(pod) => {
                let role = labels::role(&pod.metadata);
                let container = match role {
                    Some(labels::ROLE_KEY_SERVER) => key_server::CONTAINER,
                    _ => crds::pod::CONTAINER,
                };
                (vec![name.to_owned()], container)
            }
            None => {
                // Look up a group, because no pod matched the name. Fail if the group does not
                // exist.
                let group = resources::get_group(&self.connection, name).await?;
                require_managed_key_servers(&group)?;
                let host = key_server_owner_name(&group);
                let listed = list_pods(&pods, &host).await?;
                if listed.is_empty() {
                    let message = format!(
                        "no key server pods exist; see `kubectl -n {} describe getvpngroup {host}`",
                        self.connection.namespace
                    );
                    let group = host;
                    return Err(ClusterError::KeyServers { group, message }.into());
                }
                let names = listed.iter().map(ResourceExt::name_any).collect();
                (names, key_server::CONTAINER)
            }
        };
        let parameters = build_log_tail_params(container, tail);
        let mut code = ExitCode::SUCCESS;
        for pod in names {
            match pods.logs(&pod, &parameters).await {
                Ok(text) => {
                    for line in text.lines() {
                        try_println!("[{pod}] {line}");
                    }
                }
                // Print the error and continue. If one pod failed to start, the other pods' logs
                // are especially useful.
                Err(source) => {
                    let error =
                        ClusterError::wrap_api_error(format!("read the log of {pod}"))(source);
                    runtime::print_error!("error: {error}");
                    code = ExitCode::FAILURE;
                }
            }
        }
        Ok(code)
    }

    /// Prints the last `tail` log lines of a member that a node agent runs.
    async fn print_agent_log(&self, pod: &Pod, tail: i64) -> Result<ExitCode, CommandError> {
        let (name, log) = (pod.name_any(), self.fetch_agent_log(pod).await);
        let log =
            member::retry_by_port_forward(log, &self.connection, &name, LOG_PATH, None).await?;
        let tail = usize::try_from(tail).unwrap_or(usize::MAX);
        for line in log.lines().skip(log.lines().count().saturating_sub(tail)) {
            try_println!("[{name}] {line}");
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Returns the node agent's recent log lines that mention `pod`.
    async fn fetch_agent_log(&self, pod: &Pod) -> Result<String, ClusterError> {
        let (namespace, agent) = member::find_node_agent(&self.connection, pod).await?;
        let parameters =
            build_log_tail_params(member::NODE_AGENT_CONTAINER_NAME, AGENT_LOG_SEARCH_LINES);
        let pods = self
            .connection
            .with_namespace(&namespace)
            .namespaced_api::<Pod>();
        let text = pods.logs(&agent, &parameters).await;
        let text = text.map_err(ClusterError::wrap_api_error(format!(
            "read the log of {agent}"
        )))?;
        let uid = pod.uid().unwrap_or_default();
        Ok(text
            .split_inclusive('\n')
            .filter(|line| line.contains(&uid))
            .collect())
    }
}
