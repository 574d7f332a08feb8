//! The network plugin (CNI specification 1.1.0): the last in the chain of each pod's network.
//!
//! Pods without the webhook's annotation pass, whatever else is wrong here. Pods with it start when their member holds keys.

use std::io::{Read, Write};
use std::net::IpAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use crds::node_member::{ANNOTATION, PodName};
use serde_json::{Value, json};

use super::{Request, Sandbox, ask, member_directories, netns};

/// Name of the plugin and of its program.
pub(super) const NAME: &str = "getvpn";
/// Under this key of `runtimeConfig` containerd and CRI-O give the annotations of a pod, to plugins with this capability.
pub(super) const ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";
/// Versions of the specification in which the results of other plugins are handed on as they came.
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// How long the agent may take: longer than it waits for keys, and shorter than the kubelet waits for a pod.
const PATIENCE: Duration = Duration::from_secs(100);
/// The code of an error of our own.
const FAILED: u32 = 100;

/// Whether this process was started as the plugin.
pub fn is_called() -> bool {
    let program = std::env::args_os().next();
    let name = program.as_deref().and_then(|it| Path::new(it).file_name());
    name.is_some_and(|name| name == NAME) && std::env::var_os("CNI_COMMAND").is_some()
}

/// Does what the container runtime asks for.
pub fn main() -> ExitCode {
    let mut text = String::new();
    let _ = std::io::stdin().read_to_string(&mut text);
    let network: Value = serde_json::from_str(&text).unwrap_or_default();
    let outcome = act(&network, |name| std::env::var(name).unwrap_or_default());
    let (said, code) = match outcome {
        Ok(said) => (said, ExitCode::SUCCESS),
        Err(message) => {
            let error = json!({
                "cniVersion": network["cniVersion"],
                "code": FAILED,
                "msg": format!("getvpn: {message}"),
            });
            (Some(error), ExitCode::FAILURE)
        }
    };
    if let Some(said) = said {
        let _ = writeln!(std::io::stdout(), "{said}");
    }
    code
}

/// What is answered to the configuration `network`, with `variable` the environment.
fn act(network: &Value, variable: impl Fn(&str) -> String) -> Result<Option<Value>, String> {
    let id = netns::id(Path::new(&variable("CNI_NETNS")));
    match (variable("CNI_COMMAND").as_str(), id) {
        ("VERSION", _) => Ok(Some(json!({
            "cniVersion": "1.1.0",
            "supportedVersions": VERSIONS,
        }))),
        ("ADD", id) => {
            let so_far = network
                .get("prevResult")
                .ok_or("this plugin works only behind another one, in a list of plugins")?;
            if let (Some(id), Ok(uid)) = (&id, argument(&variable, "K8S_POD_UID")) {
                // For the day when it joins, or another pod does that had its address.
                let _ = netns::note_owner(id, &uid);
            }
            if let Some(sandbox) = sandbox(network, so_far, id.unwrap_or_default(), &variable)? {
                ask::<()>(&Request::Add(sandbox), PATIENCE)?;
            }
            Ok(Some(so_far.clone()))
        }
        ("CHECK", Some(id)) if member_directories().join(&id).exists() => {
            ask(&Request::Check { id }, PATIENCE).map(|()| None)
        }
        ("DEL", Some(id)) => {
            netns::forget_owner(&id);
            if member_directories().join(&id).exists() {
                // The pod goes whatever is said here. An agent that is away finds out when it comes back.
                let _ = ask::<()>(&Request::Remove { id }, PATIENCE);
            }
            Ok(None)
        }
        _ => Ok(None),
    }
}

/// What the container runtime says of the pod.
fn argument(variable: &impl Fn(&str) -> String, name: &str) -> Result<String, String> {
    let arguments = variable("CNI_ARGS");
    let mut all = arguments.split(';').filter_map(|it| it.split_once('='));
    let found = all.find(|(key, _)| *key == name);
    let found = found.map(|(_, value)| value.to_owned());
    found.ok_or_else(|| format!("the container runtime does not say {name}; update it"))
}

/// What the webhook said about the pod's member.
fn told(network: &Value) -> Option<&str> {
    network["runtimeConfig"][ANNOTATIONS][ANNOTATION].as_str()
}

/// The pod's network if it is to have a member.
fn sandbox(
    network: &Value,
    so_far: &Value,
    id: String,
    variable: &impl Fn(&str) -> String,
) -> Result<Option<Sandbox>, String> {
    let Some(told) = told(network) else {
        return Ok(None);
    };
    let member = serde_json::from_str(told)
        .map_err(|error| format!("the annotation `{ANNOTATION}` is unreadable: {error}"))?;
    let argument = |name: &str| argument(variable, name);
    let addresses = so_far["ips"].as_array().into_iter().flatten();
    let address = |ip: &Value| -> Option<IpAddr> {
        let address = ip["address"].as_str()?;
        address.split('/').next()?.parse().ok()
    };
    Ok(Some(Sandbox {
        was_running: false,
        id,
        pod: PodName {
            namespace: argument("K8S_POD_NAMESPACE")?,
            name: argument("K8S_POD_NAME")?,
            uid: argument("K8S_POD_UID")?,
        },
        network: variable("CNI_NETNS").into(),
        addresses: addresses.filter_map(address).collect(),
        member,
    }))
}

#[cfg(test)]
mod tests {
    use crds::member_config::FailureMode;

    use super::*;

    fn variable(command: &'static str) -> impl Fn(&str) -> String {
        move |name| {
            let value = match name {
                "CNI_COMMAND" => command,
                "CNI_NETNS" => "/run/netns/cni-1",
                "CNI_ARGS" => {
                    "K8S_POD_UID=7;IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-0"
                }
                _ => "",
            };
            value.to_owned()
        }
    }

    #[test]
    fn other_pods_pass_with_the_result_of_the_plugins_before() {
        let result = json!({ "cniVersion": "1.0.0", "ips": [{ "address": "10.1.0.3/24" }] });
        let network = json!({ "cniVersion": "1.0.0", "prevResult": result });
        // Without a network, so that nothing is noted on this machine.
        let variable = |command| {
            move |name: &str| match name {
                "CNI_NETNS" => String::new(),
                _ => variable(command)(name),
            }
        };
        assert_eq!(act(&network, variable("ADD")), Ok(Some(result)));
        assert_eq!(act(&network, variable("CHECK")), Ok(None));
        assert!(act(&json!({}), variable("ADD")).is_err(), "alone");
        let versions = act(&Value::Null, variable("VERSION")).expect("an answer");
        assert_eq!(versions.expect("some")["supportedVersions"][3], "1.0.0");
    }

    #[test]
    fn the_agent_hears_which_pod_it_is_and_what_the_webhook_wrote() {
        let so_far = json!({ "ips": [{ "address": "10.1.0.3/24" }, { "address": "fd00::3/64" }] });
        let told = r#"{"interfaces":["eth0"],"failureMode":"FailClosed","log":"info"}"#;
        let network = json!({ "runtimeConfig": { ANNOTATIONS: { ANNOTATION: told } } });
        let found = sandbox(&network, &so_far, "0a1b".to_owned(), &variable("ADD"));
        let found = found.expect("whole").expect("a member");
        assert_eq!(found.pod.to_string(), "shop/web-0/7");
        assert_eq!(found.network, Path::new("/run/netns/cni-1"));
        assert_eq!(found.addresses.len(), 2);
        assert_eq!(found.member.interfaces, ["eth0"]);
        assert_eq!(found.member.failure_mode, FailureMode::FailClosed);

        let damaged = json!({ "runtimeConfig": { ANNOTATIONS: { ANNOTATION: "{" } } });
        let refused = sandbox(&damaged, &so_far, String::new(), &variable("ADD"));
        assert!(refused.expect_err("no JSON").contains(ANNOTATION));
    }
}
