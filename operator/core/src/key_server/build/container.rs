//! Builds the only container of a key server pod.

use k8s_openapi::api::core::v1::{
    Capabilities, Container, ContainerPort, EnvVar, EnvVarSource, HTTPGetAction,
    ObjectFieldSelector, Probe, SecurityContext,
};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::config::{CONFIG_DIRECTORY, CONFIG_FILE_NAME};
use super::resources::build_resource_requirements;
use super::{ADMIN_PORT, METRICS_PORT, RAFT_PORT, volumes};
use crate::key_server::inputs::KeyServerInputs;

/// Name of the container of a key server.
pub const CONTAINER_NAME: &str = "key-server";
/// Environment variable with the key server's name.
const SERVER_NAME_ENV_VAR: &str = "GETVPN_NAME";
/// Environment variable with the key server's comma-separated IP addresses.
const SERVER_ADDRESSES_ENV_VAR: &str = "GETVPN_ADDRESSES";

pub(super) fn build(inputs: &KeyServerInputs) -> Container {
    let file = format!("{CONFIG_DIRECTORY}/{CONFIG_FILE_NAME}");
    let level = inputs.key_servers.log_level.as_str();
    let arguments = ["--config", &file, "--log", level, "--log-format", "json"];
    Container {
        name: CONTAINER_NAME.to_owned(),
        image: Some(inputs.image.clone()),
        image_pull_policy: Some(inputs.image_pull_policy.clone()),
        args: Some(arguments.map(str::to_owned).into()),
        env: Some(build_env_vars(inputs)),
        ports: Some(vec![
            build_container_port("gikev2", "UDP", inputs.port),
            build_container_port("gikev2-nat-t", "UDP", inputs.nat_traversal_port),
            build_container_port("cooperative", "TCP", RAFT_PORT),
            build_container_port("admin", "TCP", ADMIN_PORT),
            build_container_port("metrics", "TCP", METRICS_PORT),
        ]),
        resources: Some(build_resource_requirements(&inputs.key_servers.resources)),
        security_context: Some(SecurityContext {
            allow_privilege_escalation: Some(false),
            read_only_root_filesystem: Some(true),
            capabilities: Some(Capabilities { drop: Some(vec!["ALL".to_owned()]), add: None }),
            ..SecurityContext::default()
        }),
        // Allow one minute to open the volume and load the stored state.
        startup_probe: Some(build_http_probe("/livez", 1, 60, 2)),
        liveness_probe: Some(build_http_probe("/livez", 10, 3, 5)),
        readiness_probe: Some(build_http_probe("/readyz", 2, 2, 2)),
        volume_mounts: Some(volumes::build_mounts(inputs)),
        ..Container::default()
    }
}

fn build_env_vars(inputs: &KeyServerInputs) -> Vec<EnvVar> {
    let mut variables = vec![
        build_field_ref_env_var(SERVER_NAME_ENV_VAR, "metadata.name"),
        build_field_ref_env_var(SERVER_ADDRESSES_ENV_VAR, "status.podIPs"),
    ];
    if let Some(collector) = &inputs.traces {
        let pod = format!("$({SERVER_NAME_ENV_VAR})");
        let trace_variables = collector.build_otel_env_vars(&inputs.namespace, &pod).into_iter();
        variables.extend(trace_variables.map(|(name, value)| EnvVar {
            name: name.to_owned(),
            value: Some(value),
            ..EnvVar::default()
        }));
    }
    variables
}

fn build_container_port(name: &str, protocol: &str, number: u16) -> ContainerPort {
    ContainerPort {
        name: Some(name.to_owned()),
        protocol: Some(protocol.to_owned()),
        container_port: number.into(),
        ..ContainerPort::default()
    }
}

fn build_field_ref_env_var(name: &str, path: &str) -> EnvVar {
    EnvVar {
        name: name.to_owned(),
        value_from: Some(EnvVarSource {
            field_ref: Some(ObjectFieldSelector {
                field_path: path.to_owned(),
                api_version: Some("v1".to_owned()),
            }),
            ..EnvVarSource::default()
        }),
        ..EnvVar::default()
    }
}

fn build_http_probe(path: &str, period: i32, failures: i32, timeout: i32) -> Probe {
    Probe {
        http_get: Some(HTTPGetAction {
            path: Some(path.to_owned()),
            port: IntOrString::String("metrics".to_owned()),
            ..HTTPGetAction::default()
        }),
        period_seconds: Some(period),
        failure_threshold: Some(failures),
        timeout_seconds: Some(timeout),
        ..Probe::default()
    }
}
