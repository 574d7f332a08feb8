//! Logs of key servers and members.

use std::process::ExitCode;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::LogParams;
use operator_core::group_member::pods::has_member_on_node;
use operator_core::key_server::build as key_server;
use operator_core::labels;

use super::Session;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::{host_of, own_key_servers, pods_of};
use crate::cluster::{member, reference, resources};
use crate::command::Failure;

/// Number of node agent log lines to search for one pod's entries.
const LINES_OF_AGENT: i64 = 20_000;

/// Returns request parameters for the last `lines` lines of a container's log.
pub(super) fn last_lines(container: &str, lines: i64) -> LogParams {
    LogParams {
        container: Some(container.to_owned()),
        tail_lines: Some(lines),
        ..LogParams::default()
    }
}

impl Session {
    pub(super) async fn logs(&self, name: &str, tail: i64) -> Result<ExitCode, Failure> {
        let pods = self.connection.named::<Pod>();
        // `KIND/NAME` is unambiguous, but a bare name may refer to a pod or a group.
        let (name, one) = match (name.contains('/'), reference::group(name)) {
            (true, Ok(group)) => (group, None),
            (kind, _) => {
                let pod = if kind {
                    reference::pod(&self.connection, name).await?
                } else {
                    name.to_owned()
                };
                let found = pods.get_opt(&pod).await;
                let found = found.map_err(ClusterError::api(format!("read pod {pod}")))?;
                (pod, found)
            }
        };
        if let Some(pod) = one.as_ref().filter(|pod| has_member_on_node(pod)) {
            return self.log_of_agent(pod, tail).await;
        }
        let name = name.as_str();
        let (names, container) = match one {
            Some(pod) => {
                let role = labels::role(&pod.metadata);
                let container = match role {
                    Some(labels::KEY_SERVER) => key_server::CONTAINER,
                    _ => crds::pod::CONTAINER,
                };
                (vec![name.to_owned()], container)
            }
            None => {
                // This lookup also reports the error if no such group exists.
                let group = resources::group(&self.connection, name).await?;
                own_key_servers(&group)?;
                let host = host_of(&group);
                let listed = pods_of(&pods, &host).await?;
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
        let parameters = last_lines(container, tail);
        let mut code = ExitCode::SUCCESS;
        for pod in names {
            match pods.logs(&pod, &parameters).await {
                Ok(text) => {
                    for line in text.lines() {
                        say!("[{pod}] {line}");
                    }
                }
                // Continue with the remaining pods. Their logs are most useful when one pod has
                // failed to start.
                Err(source) => {
                    let error = ClusterError::api(format!("read the log of {pod}"))(source);
                    runtime::complain!("error: {error}");
                    code = ExitCode::FAILURE;
                }
            }
        }
        Ok(code)
    }

    /// Prints the last `tail` lines about a pod's member from the recent log of its node agent.
    async fn log_of_agent(&self, pod: &Pod, tail: i64) -> Result<ExitCode, Failure> {
        let (namespace, agent) = member::agent_of(&self.connection, pod).await?;
        let parameters = last_lines(member::AGENT, LINES_OF_AGENT);
        let there = self.connection.within(&namespace).named::<Pod>();
        let text = there.logs(&agent, &parameters).await;
        let text = text.map_err(ClusterError::api(format!("read the log of {agent}")))?;
        let uid = pod.uid().unwrap_or_default();
        let lines: Vec<&str> = text.lines().filter(|line| line.contains(&uid)).collect();
        let before = lines
            .len()
            .saturating_sub(usize::try_from(tail).unwrap_or(usize::MAX));
        for line in lines.iter().skip(before) {
            say!("[{}] {line}", pod.name_any());
        }
        Ok(ExitCode::SUCCESS)
    }
}
