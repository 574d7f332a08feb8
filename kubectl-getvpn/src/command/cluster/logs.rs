//! Logs of key servers and members.

use std::process::ExitCode;

use crds::node_member::LOG_PATH;
use crds::v1alpha1::GetVpnGroup;
use futures::{AsyncBufReadExt as _, StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{Api, LogParams};
use operator_core::key_server::build as key_server;
use operator_core::objects::labels;
use operator_core::resources::group_member::pods::uses_node_agent;
use operator_core::resources::group_sharing::key_server_owner_group_name;

use super::ClusterSession;
use crate::cli::LogsArgs;
use crate::cluster::error::ClusterError;
use crate::cluster::key_servers::{list_pods, require_managed_key_servers};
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

fn build_log_params(container: &str, args: &LogsArgs) -> LogParams {
    let default_tail = args.since.is_none().then_some(40);
    LogParams {
        container: Some(container.to_owned()),
        tail_lines: args.tail.or(default_tail).filter(|lines| *lines >= 0),
        since_seconds: args.since.map(|since| since.as_secs().max(1).cast_signed()),
        follow: args.follow,
        previous: args.previous,
        ..LogParams::default()
    }
}

/// Streams a pod's log. Prints only the lines that contain `filter`, prefixed with `label`.
async fn stream_log(
    pods: &Api<Pod>,
    pod: &str,
    params: &LogParams,
    label: &str,
    filter: &str,
) -> Result<(), CommandError> {
    let failed = || ClusterError::wrap_api_error(format!("read the log of {pod}"));
    let mut lines = std::pin::pin!(pods.log_stream(pod, params).await.map_err(failed())?.lines());
    while let Some(line) =
        lines.try_next().await.map_err(kube::Error::ReadEvents).map_err(failed())?
    {
        if line.contains(filter) {
            try_println!("[{label}] {line}");
        }
    }
    Ok(())
}

impl ClusterSession {
    pub(super) async fn show_logs(&self, args: &LogsArgs) -> Result<ExitCode, CommandError> {
        let text = object_reference::normalize(&args.name);
        let (connection, name) = object_reference::follow_namespace(&self.connection, &text);
        let session = Self { connection, output: self.output };
        // `keyservers` lists the pods of a group in another namespace without that namespace.
        let elsewhere = match name.rsplit_once("-ks-") {
            Some((group, _ordinal)) => session.follow_group_ref(&mut group.to_owned()).await,
            None => None,
        };
        elsewhere.unwrap_or(session).show_logs_of(name, args).await
    }

    /// Returns the pod that `name` means, or `None` for a group. A name without a kind is tried as
    /// that of a pod, of a group, and of a workload.
    async fn find_pod_to_log(&self, name: &str) -> Result<Option<Pod>, ClusterError> {
        let connection = &self.connection;
        let get_pod = async |name: &str| {
            let found = connection.namespaced_api::<Pod>().get_opt(name).await;
            found.map_err(ClusterError::wrap_api_error(format!("read pod {name}")))
        };
        if name.contains('/') {
            if object_reference::parse_group(name).is_ok() {
                return Ok(None);
            }
            let (_, pod) = object_reference::resolve_pod(connection, name).await?;
            return get_pod(&pod).await;
        }
        if let Some(pod) = get_pod(name).await? {
            return Ok(Some(pod));
        }
        let local_group = connection.namespaced_api::<GetVpnGroup>().get_opt(name).await;
        if matches!(local_group, Ok(Some(_)))
            || self.find_group_ref(name).await.is_some_and(|(_, group)| group == name)
        {
            return Ok(None);
        }
        match object_reference::resolve_pod(connection, name).await {
            Ok((_, pod)) => get_pod(&pod).await,
            Err(_) => Ok(None),
        }
    }

    async fn show_logs_of(&self, name: &str, args: &LogsArgs) -> Result<ExitCode, CommandError> {
        let mut pods = self.connection.namespaced_api::<Pod>();
        let named_pod = self.find_pod_to_log(name).await?;
        if let Some(pod) = named_pod.as_ref().filter(|pod| uses_node_agent(pod)) {
            return self.print_agent_log(pod, args).await;
        }
        let (names, container) = match named_pod {
            Some(pod) => {
                let role = labels::role(&pod.metadata);
                let container = match role {
                    Some(labels::ROLE_KEY_SERVER) => key_server::CONTAINER,
                    _ => {
                        member::require_sidecar(&pod)?;
                        crds::pod::CONTAINER
                    }
                };
                (vec![pod.name_any()], container)
            }
            None => {
                let mut name = name.rsplit_once('/').map_or(name, |(_kind, name)| name).to_owned();
                let elsewhere = self.follow_group_ref(&mut name).await;
                let connection = &elsewhere.as_ref().unwrap_or(self).connection;
                pods = connection.namespaced_api();
                let group = resources::get_group(connection, &name).await?;
                require_managed_key_servers(&group)?;
                let host = key_server_owner_group_name(&group);
                let listed = list_pods(&pods, &host).await?;
                if listed.is_empty() {
                    let message = format!(
                        "no key server pods exist; see `kubectl -n {} describe getvpngroup {host}`",
                        connection.namespace
                    );
                    let group = host;
                    return Err(ClusterError::KeyServers { group, message }.into());
                }
                let names = listed.iter().map(ResourceExt::name_any).collect();
                (names, key_server::CONTAINER)
            }
        };
        let params = build_log_params(container, args);
        let streams =
            futures::stream::iter(&names).map(|pod| stream_log(&pods, pod, &params, pod, ""));
        let mut results = streams.buffer_unordered(if args.follow { names.len() } else { 1 });
        let mut code = ExitCode::SUCCESS;
        while let Some(result) = results.next().await {
            match result {
                // Print the error and continue. If one pod failed to start, the other pods' logs
                // are especially useful.
                Err(CommandError::Cluster(error)) => {
                    runtime::print_error!("error: {error}");
                    code = ExitCode::FAILURE;
                }
                other => other?,
            }
        }
        Ok(code)
    }

    /// Prints the node agent's log lines for one member pod.
    async fn print_agent_log(&self, pod: &Pod, args: &LogsArgs) -> Result<ExitCode, CommandError> {
        let name = pod.name_any();
        let uid = pod.uid().unwrap_or_default();
        let params = build_log_params(member::NODE_AGENT_CONTAINER_NAME, args);
        let find_agent = async || {
            let (namespace, agent) = member::find_node_agent(&self.connection, pod).await?;
            Ok::<_, ClusterError>((
                self.connection.with_namespace(&namespace).namespaced_api::<Pod>(),
                agent,
            ))
        };
        let recent = async {
            let (pods, agent) = find_agent().await?;
            let params = LogParams {
                follow: false,
                tail_lines: Some(AGENT_LOG_SEARCH_LINES),
                ..params.clone()
            };
            let text = pods
                .logs(&agent, &params)
                .await
                .map_err(ClusterError::wrap_api_error(format!("read the log of {agent}")))?;
            Ok(text.split_inclusive('\n').filter(|line| line.contains(&uid)).collect())
        };
        // Users who cannot read the node agent's log can fetch recent lines through a port forward
        // to the pod. That fallback does not support `--follow`, `--previous` or `--since`.
        let log: String = if args.follow || args.previous || args.since.is_some() {
            recent.await?
        } else {
            member::retry_by_port_forward(recent.await, &self.connection, &name, LOG_PATH, None)
                .await?
        };
        let tail =
            params.tail_lines.and_then(|lines| usize::try_from(lines).ok()).unwrap_or(usize::MAX);
        for line in log.lines().skip(log.lines().count().saturating_sub(tail)) {
            try_println!("[{name}] {line}");
        }
        if args.follow {
            let (pods, agent) = find_agent().await?;
            stream_log(&pods, &agent, &LogParams { tail_lines: Some(0), ..params }, &name, &uid)
                .await?;
        }
        Ok(ExitCode::SUCCESS)
    }
}
