//! Queries a pod's member by running `gm-sidecar` in the pod's sidecar or in its node agent.

use crds::node_member;
use crds::pod::{self, PROGRAM};
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use kube::api::{AttachParams, ListParams};
use operator_core::group_member::pods::has_member_on_node;
use operator_core::labels;
use serde_json::Value;
use tokio::io::AsyncReadExt;

use super::connection::Connection;
use super::error::ClusterError;

/// Container name in node agent pods.
pub const AGENT: &str = "agent";
/// Maximum number of bytes read from a command's stdout or stderr.
const MOST: u64 = 4 << 20;

/// Returns whether a pod is in the `Running` phase.
pub fn is_running(object: &Pod) -> bool {
    object.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Running")
}

/// Returns whether a pod has a running member that can be queried.
pub fn runs(object: &Pod) -> bool {
    if has_member_on_node(object) {
        return is_running(object);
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

/// Returns an object's name in the form that [`exec`] accepts: `NAME`, or `NAMESPACE/NAME` outside
/// the connection's namespace.
pub fn name(connection: &Connection, object: &impl ResourceExt) -> String {
    match object.namespace().filter(|it| *it != connection.namespace) {
        Some(namespace) => format!("{namespace}/{}", object.name_any()),
        None => object.name_any(),
    }
}

/// Returns the path of the sidecar's control socket.
fn control_socket() -> String {
    format!("{}/{}", pod::STATE_DIRECTORY, pod::CONTROL_SOCKET_FILE)
}

/// Runs `gm-sidecar reregister` for a pod. With `fresh`, the member first discards its keys and
/// policy.
pub async fn reregister(
    connection: &Connection,
    name: &str,
    fresh: bool,
) -> Result<(), ClusterError> {
    let socket = control_socket();
    let mut program = vec![PROGRAM, "reregister", "--socket", &socket];
    if fresh {
        program.push("--fresh");
    }
    ask(connection, name, &program).await?;
    Ok(())
}

/// Returns a member's state from `gm-sidecar status --output json`.
pub async fn state(connection: &Connection, name: &str) -> Result<Value, ClusterError> {
    let socket = control_socket();
    let program = [PROGRAM, "status", "--socket", &socket, "--output", "json"];
    let text = ask(connection, name, &program).await?;
    serde_json::from_str(&text).map_err(|error| failed(connection, name, error.to_string()))
}

/// Runs a `gm-sidecar` command for a pod and returns its stdout. `command` starts with the binary's
/// path.
///
/// If the command fails, returns [`ClusterError::Member`] with its stderr.
pub async fn ask(
    connection: &Connection,
    name: &str,
    program: &[&str],
) -> Result<String, ClusterError> {
    let (namespace, name) = name
        .split_once('/')
        .unwrap_or((&connection.namespace, name));
    let connection = &connection.within(namespace);
    let object = connection.named::<Pod>().get_opt(name).await;
    let object = object.map_err(ClusterError::api(format!("read pod {name}")))?;
    let Some(object) = object.filter(has_member_on_node) else {
        return run(connection, name, pod::CONTAINER, program).await;
    };
    let (namespace, agent) = agent_of(connection, &object).await?;
    let uid = object.uid().unwrap_or_default();
    let before = [PROGRAM, node_member::INSIDE, &uid];
    let words = before.into_iter().chain(program.iter().skip(1).copied());
    let words: Vec<&str> = words.collect();
    run(&connection.within(&namespace), &agent, AGENT, &words).await
}

/// Returns the namespace and name of the agent pod on a pod's node.
pub async fn agent_of(
    connection: &Connection,
    object: &Pod,
) -> Result<(String, String), ClusterError> {
    let node = object.spec.as_ref().and_then(|it| it.node_name.as_deref());
    let node = node.unwrap_or_default();
    let of_node = ListParams::default()
        .labels(&format!("{}={}", labels::ROLE, node_member::ROLE))
        .fields(&format!("spec.nodeName={node}"));
    let agents = connection.everywhere().listed::<Pod>().list(&of_node).await;
    let agents = agents.map_err(ClusterError::api("find the agent of the pod's node"))?;
    let stays = |agent: &&Pod| agent.metadata.deletion_timestamp.is_none();
    let agent = agents.iter().find(stays).ok_or_else(|| {
        let message = format!("there is no agent on node {node} to run this pod's member");
        failed(connection, &object.name_any(), message)
    })?;
    Ok((agent.namespace().unwrap_or_default(), agent.name_any()))
}

/// Runs a command in a container and returns its stdout.
async fn run(
    connection: &Connection,
    name: &str,
    container: &str,
    program: &[&str],
) -> Result<String, ClusterError> {
    let parameters = AttachParams::default().container(container);
    let pods = connection.named::<Pod>();
    let mut process = pods
        .exec(name, program.iter().copied(), &parameters)
        .await
        .map_err(ClusterError::api(format!(
            "run {} in container {container} of pod {}/{name}",
            program.first().copied().unwrap_or_default(),
            connection.namespace
        )))?;
    let (stdout, stderr) = (process.stdout(), process.stderr());
    let status = process.take_status();
    let (said, complained) = tokio::join!(read_all(stdout), read_all(stderr));
    let unreadable = |error: std::io::Error| failed(connection, name, error.to_string());
    let (said, complained) = (said.map_err(unreadable)?, complained.map_err(unreadable)?);
    let status = match status {
        Some(status) => status.await,
        None => None,
    };
    match status.and_then(|status| status.status) {
        Some(word) if word == "Success" => Ok(said),
        _ => Err(failed(connection, name, complained.trim().to_owned())),
    }
}

async fn read_all(stream: Option<impl tokio::io::AsyncRead + Unpin>) -> std::io::Result<String> {
    let mut text = String::new();
    if let Some(stream) = stream {
        stream.take(MOST).read_to_string(&mut text).await?;
    }
    Ok(text)
}

fn failed(connection: &Connection, name: &str, message: String) -> ClusterError {
    let message = if message.is_empty() {
        "command failed without an error message".to_owned()
    } else {
        message
    };
    ClusterError::Member {
        pod: format!("{}/{name}", connection.namespace),
        message,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_sidecar_that_runs_is_asked() {
        let with = |name: &str, state: Value| -> Pod {
            let status = json!({
                "name": name, "state": state, "image": "", "imageID": "", "ready": false, "restartCount": 0,
            });
            serde_json::from_value(json!({
                "metadata": { "name": "web-0" },
                "status": { "initContainerStatuses": [status] },
            }))
            .expect("a pod")
        };
        assert!(runs(&with("getvpn", json!({ "running": {} }))));
        let waits = json!({ "waiting": { "reason": "CrashLoopBackOff" } });
        assert!(!runs(&with("getvpn", waits)));
        assert!(!runs(&with("setup", json!({ "running": {} }))));
        assert!(!runs(&Pod::default()));
    }
}
