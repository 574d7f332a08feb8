//! Queries member pods by executing `gm-sidecar` commands. A command runs either in the pod's
//! sidecar or in the node agent. Users without access to node agents use a port forward instead.

use std::time::Duration;

use crds::node_member;
use crds::pod::{self, PROGRAM};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{AttachParams, ListParams};
use operator_core::objects::labels;
use operator_core::resources::group_member::pods::{all_containers, is_ready, uses_node_agent};
use serde_json::Value;
use tokio::io::AsyncReadExt;

use super::connection::Connection;
use super::error::ClusterError;
use super::installation::Installation;

/// Container name in node agent pods.
pub const NODE_AGENT_CONTAINER_NAME: &str = "agent";
/// Timeout for a request through a port forward, and for the output of a command in a container.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of bytes read from a command's stdout or stderr.
const MAX_OUTPUT_BYTES: u64 = 4 << 20;

/// Returns whether a pod is in the `Running` phase.
pub fn is_pod_running(object: &Pod) -> bool {
    object.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Running")
}

/// Returns whether the VPN member process for a pod is running, so that it can be queried.
pub fn has_running_member(object: &Pod) -> bool {
    if uses_node_agent(object) {
        return is_pod_running(object);
    }
    let mut containers = object.status.iter().flat_map(|status| {
        let init = status.init_container_statuses.iter().flatten();
        init.chain(status.container_statuses.iter().flatten())
    });
    containers.any(|container| {
        let state = container.state.as_ref();
        container.name == pod::CONTAINER && state.is_some_and(|state| state.running.is_some())
    })
}

/// Returns `NAME` for an object in the current namespace, and `NAMESPACE/NAME` otherwise. [`exec`]
/// accepts both forms.
pub fn namespace_relative_name(connection: &Connection, object: &impl ResourceExt) -> String {
    match object.namespace().filter(|it| *it != connection.namespace) {
        Some(namespace) => format!("{namespace}/{}", object.name_any()),
        None => object.name_any(),
    }
}

/// Returns the path of the sidecar's control socket.
fn control_socket_path() -> String {
    format!("{}/{}", pod::STATE_DIRECTORY, pod::CONTROL_SOCKET_FILE)
}

/// Runs `gm-sidecar reregister` for a member pod. If `fresh` is set, the member first discards its
/// keys and policy.
pub async fn reregister(
    connection: &Connection,
    name: &str,
    fresh: bool,
) -> Result<(), ClusterError> {
    let socket = control_socket_path();
    let mut command = vec![PROGRAM, "reregister", "--socket", &socket];
    if fresh {
        command.push("--fresh");
    }
    exec(connection, name, &command).await?;
    Ok(())
}

/// Runs `gm-sidecar release` in a pod's sidecar. It returns once the sidecar's rules are gone.
pub async fn release_sidecar(connection: &Connection, name: &str) -> Result<(), ClusterError> {
    let command = [PROGRAM, pod::RELEASE_SUBCOMMAND];
    exec_in_container(connection, name, pod::CONTAINER, &command).await?;
    Ok(())
}

/// Fetches a member's status report by running `gm-sidecar status --output json`.
pub async fn fetch_status_report(
    connection: &Connection,
    name: &str,
) -> Result<Value, ClusterError> {
    let socket = control_socket_path();
    let command = [PROGRAM, "status", "--socket", &socket, "--output", "json"];
    let text = exec(connection, name, &command).await;
    let text =
        retry_by_port_forward(text, connection, name, node_member::STATUS_PATH, None).await?;
    serde_json::from_str(&text)
        .map_err(|error| build_member_error(connection, name, error.to_string()))
}

/// Runs a `gm-sidecar` command for a member pod and returns the command's stdout. `command[0]` is
/// the path of the executable.
///
/// On failure, returns a [`ClusterError::Member`] that contains the command's stderr.
pub async fn exec(
    connection: &Connection,
    name: &str,
    command: &[&str],
) -> Result<String, ClusterError> {
    let (connection, name) = &split_namespaced_name(connection, name);
    let object = match get_pod(connection, name).await? {
        Some(object) if uses_node_agent(&object) => object,
        other => {
            other.iter().try_for_each(require_sidecar)?;
            return exec_in_container(connection, name, pod::CONTAINER, command).await;
        }
    };
    let (namespace, agent) = find_node_agent(connection, &object).await?;
    let uid = object.uid().unwrap_or_default();
    let prefix = [PROGRAM, node_member::INSIDE_SUBCOMMAND, &uid];
    let args = prefix.into_iter().chain(command.iter().skip(1).copied());
    let args: Vec<&str> = args.collect();
    exec_in_container(
        &connection.with_namespace(&namespace),
        &agent,
        NODE_AGENT_CONTAINER_NAME,
        &args,
    )
    .await
}

/// Reverses [`namespace_relative_name`].
fn split_namespaced_name<'a>(connection: &Connection, name: &'a str) -> (Connection, &'a str) {
    match name.split_once('/') {
        Some((namespace, name)) => (connection.with_namespace(namespace), name),
        None => (connection.with_current_namespace(), name),
    }
}

/// Fails for a pod without a node agent that has no sidecar either.
pub fn require_sidecar(object: &Pod) -> Result<(), ClusterError> {
    if all_containers(object).any(|container| container.name == pod::CONTAINER) {
        return Ok(());
    }
    let namespace = object.namespace().unwrap_or_default();
    Err(ClusterError::NotMember { namespace, pod: object.name_any() })
}

async fn get_pod(connection: &Connection, name: &str) -> Result<Option<Pod>, ClusterError> {
    let object = connection.namespaced_api::<Pod>().get_opt(name).await;
    object.map_err(ClusterError::wrap_api_error(format!("read pod {name}")))
}

/// Retries a request through a port forward if RBAC denied access to the pod's node agent.
///
/// `result` is the outcome of the first attempt, and is returned as is in all other cases. The
/// retry is an HTTP request to `path` on the pod. It is a POST if `body` is set.
pub async fn retry_by_port_forward(
    result: Result<String, ClusterError>,
    connection: &Connection,
    name: &str,
    path: &str,
    body: Option<Value>,
) -> Result<String, ClusterError> {
    let (connection, name) = &split_namespaced_name(connection, name);
    if !result.as_ref().is_err_and(ClusterError::is_forbidden)
        || !get_pod(connection, name).await?.as_ref().is_some_and(uses_node_agent)
    {
        return result;
    }
    let pods = connection.namespaced_api::<Pod>();
    let mut forwarder = pods
        .portforward(name, &[pod::METRICS_PORT])
        .await
        .map_err(ClusterError::wrap_api_error(format!("forward a port to pod {name}")))?;
    let exchange = async {
        let stream =
            forwarder.take_stream(pod::METRICS_PORT).ok_or(std::io::ErrorKind::NotConnected)?;
        let (method, body) = body.map_or(("GET", String::new()), |body| ("POST", body.to_string()));
        tokio::time::timeout(
            REQUEST_TIMEOUT,
            runtime::http_client::send_request(stream, method, path, body),
        )
        .await?
    };
    let message = match exchange.await {
        Ok(response) if response.status().is_success() => return Ok(response.into_body()),
        Ok(response) if response.status() == 404 => "the node agent is older than this plugin; ask the cluster's administrator to upgrade getvpn".to_owned(),
        Ok(response) => format!("{}: {}", response.status(), response.body().escape_debug()),
        Err(error) => format!("the member does not respond ({error}); `kubectl describe pod {name}` shows why it has not started"),
    };
    Err(build_member_error(connection, name, message))
}

/// Finds the node agent that runs on the same node as the given pod. Returns the agent's namespace
/// and pod name.
pub async fn find_node_agent(
    connection: &Connection,
    object: &Pod,
) -> Result<(String, String), ClusterError> {
    let node = object.spec.as_ref().and_then(|it| it.node_name.as_deref());
    let node = node.unwrap_or_default();
    let params = ListParams::default()
        .labels(&format!("{}={}", labels::ROLE_LABEL, node_member::ROLE))
        .fields(&format!("spec.nodeName={node}"));
    let installation = Installation::find(connection).await?;
    let agents = installation.namespaced.namespaced_api::<Pod>();
    let agents = agents.list(&params).await;
    let agents = agents.map_err(ClusterError::wrap_api_error("find the pod's node agent"))?;
    let not_terminating = |agent: &&Pod| agent.metadata.deletion_timestamp.is_none();
    // In a rollout, the node also has an agent that is still starting.
    let agent = agents.iter().filter(not_terminating).min_by_key(|agent| !is_ready(agent));
    let agent = agent.ok_or_else(|| {
        let message = format!("there is no agent on node {node} to run this pod's member");
        build_member_error(connection, &object.name_any(), message)
    })?;
    Ok((agent.namespace().unwrap_or_default(), agent.name_any()))
}

/// Runs a command in a container and returns its stdout.
async fn exec_in_container(
    connection: &Connection,
    name: &str,
    container: &str,
    command: &[&str],
) -> Result<String, ClusterError> {
    let parameters = AttachParams::default().container(container);
    let pods = connection.namespaced_api::<Pod>();
    let mut process = pods.exec(name, command.iter().copied(), &parameters).await.map_err(
        ClusterError::wrap_api_error(format!(
            "run {} in container {container} of pod {}/{name}",
            command.first().copied().unwrap_or_default(),
            connection.namespace
        )),
    )?;
    let stdout = process.stdout();
    let stderr = process.stderr();
    let status = process.take_status();
    let read_status = async { status?.await };
    let finished = async { tokio::join!(read_all(stdout), read_all(stderr), read_status) };
    // The stream stays open if the kubelet or the member hangs.
    let Ok((output, error_output, status)) = tokio::time::timeout(REQUEST_TIMEOUT, finished).await
    else {
        process.abort();
        let message = format!("no response within {} s", REQUEST_TIMEOUT.as_secs());
        return Err(build_member_error(connection, name, message));
    };
    let unreadable =
        |error: std::io::Error| build_member_error(connection, name, error.to_string());
    let output = output.map_err(unreadable)?;
    let error_output = error_output.map_err(unreadable)?;
    match status.and_then(|status| status.status) {
        Some(outcome) if outcome == "Success" => Ok(output),
        _ => Err(build_member_error(connection, name, error_output.trim().to_owned())),
    }
}

async fn read_all(stream: Option<impl tokio::io::AsyncRead + Unpin>) -> std::io::Result<String> {
    let mut text = String::new();
    if let Some(stream) = stream {
        stream.take(MAX_OUTPUT_BYTES).read_to_string(&mut text).await?;
    }
    Ok(text)
}

fn build_member_error(connection: &Connection, name: &str, message: String) -> ClusterError {
    let message = if message.is_empty() {
        "command failed without an error message".to_owned()
    } else {
        message
    };
    ClusterError::Member { pod: format!("{}/{name}", connection.namespace), message }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_running_sidecar_counts_as_running_member() {
        let pod_with = |name: &str, state: Value| -> Pod {
            let status = json!({
                "name": name, "state": state, "image": "", "imageID": "", "ready": false, "restartCount": 0,
            });
            serde_json::from_value(json!({
                "metadata": { "name": "web-0" },
                "status": { "initContainerStatuses": [status] },
            }))
            .expect("a pod")
        };
        assert!(has_running_member(&pod_with("getvpn", json!({ "running": {} }))));
        let waiting = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
        assert!(!has_running_member(&pod_with("getvpn", waiting)));
        assert!(!has_running_member(&pod_with("setup", json!({ "running": {} }))));
        assert!(!has_running_member(&Pod::default()));
    }
}
