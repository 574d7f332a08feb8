//! The getvpn CNI plugin, which is chained after the node's other CNI plugins.
//!
//! The admission webhook annotates member pods. The plugin delays the start of such a pod until its
//! member has keys. Other pods do not depend on the node agent or its state files.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crds::node_member::PodName;
use gm_sidecar_member::agent_api::{self, Request, Sandbox};

use crate::cni::{
    CniCommand, CniConfig, CniError, CniOutput, CniResult, LATEST_CNI_VERSION, PLUGIN_NAME,
    SUPPORTED_CNI_VERSIONS,
};
use crate::{netns, state};

/// Timeout for the node agent's response. It is longer than the agent's own timeout for a member to
/// get keys, and shorter than the kubelet's timeout for creating a pod sandbox.
const AGENT_TIMEOUT: Duration = Duration::from_secs(100);
/// Time for which a new pod waits for an agent that is starting, as after a reboot. If the plugin
/// failed instead, the kubelet would try again only 10 to 15 seconds later.
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(15);
const AGENT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The `CNI_*` environment variables. An unset variable is empty.
#[derive(Default)]
struct CniEnvironment {
    command: String,
    netns: PathBuf,
    args: String,
}

impl CniEnvironment {
    /// Returns the value of a key in `CNI_ARGS`.
    fn cni_argument(&self, name: &'static str) -> Result<String, CniError> {
        self.args
            .split(';')
            .filter_map(|pair| pair.split_once('='))
            .find_map(|(key, value)| (key == name).then(|| value.to_owned()))
            .ok_or(CniError::MissingArgument(name))
    }

    fn sandbox_id(&self) -> Option<String> {
        netns::sandbox_id(&self.netns)
    }

    /// Returns the sandbox ID if the sandbox has a member.
    fn member_sandbox_id(&self) -> Option<String> {
        self.sandbox_id().filter(|id| state::member_directory(id).exists())
    }
}

/// Returns whether this process was invoked as the CNI plugin.
pub fn is_invoked_as_cni_plugin() -> bool {
    let binary = std::env::args_os().next();
    let name = binary.as_deref().and_then(|path| Path::new(path).file_name());
    name.is_some_and(|name| name == PLUGIN_NAME) && std::env::var_os("CNI_COMMAND").is_some()
}

/// Executes the container runtime's command.
pub fn main() -> ExitCode {
    let variable = |name| std::env::var(name).unwrap_or_default();
    let environment = CniEnvironment {
        command: variable("CNI_COMMAND"),
        netns: variable("CNI_NETNS").into(),
        args: variable("CNI_ARGS"),
    };
    let Some(output) = run(&environment, io::stdin()) else {
        return ExitCode::SUCCESS;
    };
    if let Err(error) = agent_api::write_message(io::stdout(), &output) {
        runtime::print_error!("getvpn: cannot write the result: {error}");
        return ExitCode::FAILURE;
    }
    match output {
        CniOutput::Error { .. } => ExitCode::FAILURE,
        CniOutput::Result(_) | CniOutput::Version { .. } => ExitCode::SUCCESS,
    }
}

/// Executes the CNI command and returns the message for stdout, if any.
fn run(environment: &CniEnvironment, stdin: impl io::Read) -> Option<CniOutput> {
    let config = CniConfig::read(stdin);
    let version = config.as_ref().ok().and_then(|config| config.cni_version.clone());
    dispatch_command(environment, config).unwrap_or_else(|error| {
        Some(CniOutput::Error {
            cni_version: version.unwrap_or_else(|| LATEST_CNI_VERSION.to_owned()),
            code: error.cni_error_code(),
            msg: format!("getvpn: {error}"),
        })
    })
}

/// Executes the CNI command. ADD fails if `config` is invalid. The other commands ignore `config`,
/// so that an invalid configuration never blocks pod deletion.
fn dispatch_command(
    environment: &CniEnvironment,
    config: Result<CniConfig, CniError>,
) -> Result<Option<CniOutput>, CniError> {
    match environment.command.parse()? {
        CniCommand::Add => return Ok(Some(CniOutput::Result(handle_add(environment, config?)?))),
        CniCommand::Version => {
            return Ok(Some(CniOutput::Version {
                cni_version: LATEST_CNI_VERSION,
                supported_versions: SUPPORTED_CNI_VERSIONS,
            }));
        }
        CniCommand::Check => {
            if let Some(id) = environment.member_sandbox_id() {
                agent_api::call_node_agent::<()>(&Request::Check { id }, AGENT_TIMEOUT)?;
            }
        }
        CniCommand::Del => handle_del(environment),
        // Ignore the CNI GC command. It relies on container IDs, which we do not record. The node
        // agent instead removes a member once the pod's network namespace is gone.
        CniCommand::Gc => {}
        // Always report ready, even if the agent is down. An error would mark the node's network as
        // not ready and block non-member pods too.
        CniCommand::Status => {}
    }
    Ok(None)
}

fn handle_add(environment: &CniEnvironment, mut config: CniConfig) -> Result<CniResult, CniError> {
    let result = config.prev_result.take().ok_or(CniError::NotChained)?;
    // Record which pod owns this network namespace, even for a non-member. The agent needs this if
    // the pod joins a group later, because a lookup by IP address can be ambiguous.
    if let (Some(id), Ok(uid)) = (environment.sandbox_id(), environment.cni_argument("K8S_POD_UID"))
        && let Err(error) = state::save_netns_owner(&id, &uid, &result.addresses())
    {
        runtime::print_error!("getvpn: cannot record the owner of the sandbox: {error}");
    }
    if let Some(annotation) = config.member_annotation() {
        let sandbox = build_sandbox(environment, annotation, &result)?;
        wait_for_socket(&agent_api::socket_path(), AGENT_START_TIMEOUT);
        agent_api::call_node_agent::<()>(&Request::Add(sandbox), AGENT_TIMEOUT)?;
    }
    Ok(result)
}

/// Returns whether something has listened at `path` within `timeout`.
fn wait_for_socket(path: &Path, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    while UnixStream::connect(path).is_err() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(AGENT_POLL_INTERVAL);
    }
    true
}

/// Handles the CNI DEL command. Errors are only logged, because the pod is deleted regardless. If
/// the node agent is down, it removes the pod's member after restarting.
fn handle_del(environment: &CniEnvironment) {
    if let Some(id) = environment.sandbox_id()
        && let Err(error) = state::remove_netns_owner(&id)
    {
        runtime::print_error!("getvpn: cannot remove the sandbox's owner record: {error}");
    }
    if let Some(id) = environment.member_sandbox_id()
        && let Err(error) = agent_api::call_node_agent::<()>(&Request::Remove { id }, AGENT_TIMEOUT)
    {
        runtime::print_error!("getvpn: cannot remove the member: {error}");
    }
}

fn build_sandbox(
    environment: &CniEnvironment,
    annotation: &str,
    result: &CniResult,
) -> Result<Sandbox, CniError> {
    Ok(Sandbox {
        member: serde_json::from_str(annotation).map_err(CniError::DecodeAnnotation)?,
        pod: PodName {
            namespace: environment.cni_argument("K8S_POD_NAMESPACE")?,
            name: environment.cni_argument("K8S_POD_NAME")?,
            uid: environment.cni_argument("K8S_POD_UID")?,
        },
        id: environment.sandbox_id().ok_or(CniError::InvalidNetns)?,
        netns: environment.netns.clone(),
        addresses: result.addresses(),
        was_running: false,
        joins_inbound_only: false,
        groups: None,
    })
}

#[cfg(test)]
mod tests {
    use crds::node_member::ANNOTATION;
    use serde_json::{Value, json};

    use super::super::cni::POD_ANNOTATIONS_CAPABILITY;
    use super::*;
    use gm_sidecar_member::agent_api::RequestError;
    use test_support::sandboxes::CURRENT_SANDBOX;

    const MEMBER: &str = r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#;

    /// Runs a command without `CNI_NETNS`, so that no file or socket on this machine is used.
    fn invoke(command: &str, stdin: impl ToString) -> Value {
        let environment =
            CniEnvironment { command: command.to_owned(), ..CniEnvironment::default() };
        json!(run(&environment, stdin.to_string().as_bytes()))
    }

    #[test]
    fn other_pods_get_the_previous_result_including_unknown_fields() {
        let full = json!({
            "cniVersion": "1.0.0",
            "ips": [{"address": "10.1.0.3/24", "interface": 2}, {"address": "<nil>"}, {}],
            "routes": [{"dst": "0.0.0.0/0"}],
            "future": {"a": null},
        });
        for result in [full, json!({}), json!({"ips": []})] {
            for runtime in [
                Value::Null,
                json!({POD_ANNOTATIONS_CAPABILITY: null}),
                json!({POD_ANNOTATIONS_CAPABILITY: {"a": "b"}}),
            ] {
                let config =
                    json!({"type": "getvpn", "prevResult": result, "runtimeConfig": runtime});
                assert_eq!(invoke("ADD", config), result);
            }
        }
    }

    #[test]
    fn only_add_needs_a_valid_configuration() {
        for command in ["DEL", "CHECK", "GC", "STATUS"] {
            assert_eq!(invoke(command, "{"), Value::Null, "{command}");
        }
        let versions = json!({"cniVersion": "1.1.0", "supportedVersions": SUPPORTED_CNI_VERSIONS});
        assert_eq!(invoke("VERSION", ""), versions);
    }

    #[test]
    fn errors_have_the_codes_of_the_specification() {
        let annotated = |value| json!({"prevResult": {}, "runtimeConfig": {POD_ANNOTATIONS_CAPABILITY: {ANNOTATION: value}}});
        for (output, code, cause) in [
            (invoke("RESIZE", "{}"), 4, "CNI_COMMAND"),
            (invoke("ADD", annotated(MEMBER)), 4, "CNI_ARGS"),
            (invoke("ADD", "{"), 6, "line 1"),
            (invoke("ADD", annotated("{")), 6, ANNOTATION),
            (invoke("ADD", "{}"), 7, "prevResult"),
        ] {
            assert_eq!(output["code"], code, "{output}");
            assert_eq!(output["cniVersion"], "1.1.0");
            assert!(output["msg"].to_string().contains(cause), "{output}");
        }
        assert_eq!(invoke("ADD", json!({"cniVersion": "0.4.0"}))["cniVersion"], "0.4.0");
        let unreachable = RequestError::Unreachable(io::ErrorKind::NotFound.into());
        assert_eq!(CniError::from(unreachable).cni_error_code(), 11);
    }

    #[test]
    fn the_sandbox_has_the_pod_its_addresses_and_the_annotation() {
        let environment = CniEnvironment {
            command: "ADD".to_owned(),
            netns: "/run/netns/cni-1".into(),
            args: "K8S_POD_UID=7;IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-0".into(),
        };
        let result = json!({"ips": [{"address": "10.1.0.3/24"}, {"address": "fd00::3/64"}]});
        let result = serde_json::from_value(result).expect("a result");
        let sandbox = build_sandbox(&environment, MEMBER, &result).expect("a sandbox");
        assert_eq!(serde_json::to_string(&sandbox).expect("JSON"), CURRENT_SANDBOX);
    }

    #[test]
    fn a_new_pod_waits_for_an_agent_that_is_starting() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("agent.sock");
        assert!(!wait_for_socket(&path, Duration::ZERO));
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| wait_for_socket(&path, AGENT_TIMEOUT));
            let _agent = std::os::unix::net::UnixListener::bind(&path).expect("bound");
            assert!(waiting.join().expect("no panic"));
        });
    }
}
