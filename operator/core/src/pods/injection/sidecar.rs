//! Builds the sidecar container and its volumes, and checks that an existing sidecar still protects
//! its pod.

use crds::node_member::NodeMember;
use crds::pod;
use crds::v1alpha1::{
    AuthenticationMode, Encapsulation, FailureMode, GroupMember, LogLevel, Resources,
};
use serde_json::{Map, Value, json};

use super::{ResourceIndex, probes};
use crate::objects::list_utils::sorted_unique;
use crate::objects::trace_export::TraceCollector;
use crate::resources::filtering::announces_flows;
use crate::resources::group_sharing::GroupKey;

/// Name of the volume for certificate enrolment. It holds a service account token and the
/// operator's address and CA bundle.
const ENROLMENT_VOLUME: &str = "getvpn-enrolment";
/// Name of the in-memory volume for the member's state.
const STATE_VOLUME: &str = "getvpn-state";
/// Name of the hostPath volume for the TUN device.
const TUN_VOLUME: &str = "getvpn-tun";
/// Name of the volume with the trace collector's CA bundle.
const TRACE_COLLECTOR_CA_VOLUME: &str = "getvpn-collector";
/// Name prefix of the volume with a group's pre-shared key. The group's name is appended.
const PRE_SHARED_KEY_VOLUME_PREFIX: &str = "getvpn-psk-";
/// Lifetime of the service account token in seconds. The kubelet renews the token after 80% of its
/// lifetime.
const TOKEN_LIFETIME_SECONDS: u32 = 3600;
/// Size limit of the in-memory state volume.
const STATE_SIZE_LIMIT: &str = "8Mi";

/// Injection settings that apply to all pods.
#[derive(Clone, Debug, PartialEq)]
pub struct InjectionTemplate {
    pub image: String,
    /// The image pull policy: `Always`, `IfNotPresent` or `Never`.
    pub image_pull_policy: String,
    /// The getvpn version.
    pub version: String,
    /// The source of the sidecar's TUN device.
    pub tun: TunDeviceSource,
    /// The SELinux type of the sidecar container, instead of its pod's.
    pub selinux_type: Option<String>,
    /// The sidecar's default resources, used if no GroupMember specifies any.
    pub resources: Resources,
    /// The trace collector, if tracing is enabled.
    pub traces: Option<TraceCollector>,
    /// Whether node agents are installed. Pods with `placement: Node` use a node agent instead of a
    /// sidecar.
    pub node_agents: bool,
    /// The node selector of the agents, which pods with `placement: Node` inherit.
    pub node_selector: crate::objects::labels::Labels,
    /// The operator's pinned TLS server name and CAs. If `None`, each member reads them from a
    /// ConfigMap in the member's namespace.
    pub operator: Option<OperatorIdentity>,
}

/// The operator's TLS identity. A member verifies this identity before requesting a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorIdentity {
    /// The current and the next CA, in PEM.
    pub ca_bundle: String,
    /// The server name in the operator's TLS certificate.
    pub name: String,
    /// Fingerprints of the CAs that may sign the operator's TLS certificate. Includes the CA that
    /// takes over at the next CA rotation.
    pub ca_fingerprints: Vec<String>,
}

/// The mechanism that provides `/dev/net/tun` to the sidecar.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum TunDeviceSource {
    /// The sidecar mounts the node's `/dev/net/tun` as a hostPath volume. The node needs no setup.
    #[default]
    HostPath,
    /// A device plugin provides the TUN device under this resource name. No hostPath volume is
    /// needed.
    Resource(String),
    /// The container runtime provides the TUN device.
    Runtime,
}

impl std::str::FromStr for TunDeviceSource {
    type Err = String;

    /// Parses `HostPath`, `Runtime`, or the name of a device plugin's resource.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "HostPath" => Ok(Self::HostPath),
            "Runtime" => Ok(Self::Runtime),
            resource
                if resource
                    .split_once('/')
                    .is_some_and(|(domain, name)| !domain.is_empty() && !name.is_empty()) =>
            {
                Ok(Self::Resource(resource.to_owned()))
            }
            other => Err(format!(
                "invalid TUN device `{other}`; expected `HostPath`, `Runtime` or the name of a device plugin's resource such as `example.com/tun`"
            )),
        }
    }
}

/// A defect in a sidecar's container spec that would leave the pod unprotected. The
/// ValidatingAdmissionPolicy checks for the same defects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SidecarDefect {
    #[error(
        "the sidecar `getvpn` was removed from `initContainers`; another webhook may have dropped it"
    )]
    Missing,
    #[error(
        "the sidecar `getvpn` must be the first entry in `initContainers`; otherwise earlier containers would run unprotected"
    )]
    NotFirst,
    /// The sidecar lacks `restartPolicy: Always`, so it would run as an ordinary init container.
    #[error(
        "the sidecar `getvpn` must have `restartPolicy: Always`; another webhook may have dropped the field"
    )]
    RestartPolicy,
    /// The sidecar lacks `NET_ADMIN`, so it cannot install firewall rules.
    #[error("the sidecar `getvpn` must have the capability NET_ADMIN")]
    Capability,
    #[error(
        "the sidecar `getvpn` must have a `startupProbe`, so that the other containers wait for the sidecar"
    )]
    StartupProbe,
}

/// Returns the first defect of the pod's sidecar, if any.
pub fn find_sidecar_defect(pod: &Value) -> Option<SidecarDefect> {
    let containers = array_at(pod, "/spec/initContainers");
    let Some(index) = containers.iter().position(is_sidecar) else {
        return Some(SidecarDefect::Missing);
    };
    let container = containers.get(index)?;
    if container.get("restartPolicy").and_then(Value::as_str) != Some("Always") {
        return Some(SidecarDefect::RestartPolicy);
    }
    let added = array_at(container, "/securityContext/capabilities/add");
    if !added.iter().any(|name| name.as_str() == Some("NET_ADMIN")) {
        return Some(SidecarDefect::Capability);
    }
    let probe = container.get("startupProbe");
    if probe.is_none_or(Value::is_null) {
        return Some(SidecarDefect::StartupProbe);
    }
    (index != 0).then_some(SidecarDefect::NotFirst)
}

/// Returns whether any container of the pod has the sidecar's name.
pub(super) fn has_sidecar_container(pod: &Value) -> bool {
    ["/spec/initContainers", "/spec/containers"]
        .iter()
        .any(|pointer| array_at(pod, pointer).iter().any(is_sidecar))
}

fn is_sidecar(container: &Value) -> bool {
    name_field(container) == pod::CONTAINER
}

fn app_containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let lists = ["/spec/initContainers", "/spec/containers"].into_iter();
    lists.flat_map(|pointer| array_at(pod, pointer)).filter(|container| !is_sidecar(container))
}

/// Returns whether the pod has the getvpn sidecar. An unrelated container with the sidecar's name
/// does not count.
pub(super) fn has_injected_sidecar(pod: &Value) -> bool {
    let mut volumes = array_at(pod, "/spec/volumes").iter();
    has_sidecar_container(pod) && volumes.any(|volume| name_field(volume) == ENROLMENT_VOLUME)
}

/// Finds an application container that declares a port reserved for getvpn. Returns `(container
/// name, protocol, port)`.
///
/// Ignores a port named `METRICS_PORT_NAME`, so that a pod can expose getvpn's metrics to a
/// PodMonitor. Members use `HELLO_PORT` only if a group `has_member_rule`.
pub(super) fn find_port_conflict(pod: &Value, has_member_rule: bool) -> Option<(&str, &str, u16)> {
    const RESERVED_PORTS: [(&str, u16); 4] = [
        ("TCP", pod::METRICS_PORT),
        ("UDP", 4500),
        ("UDP", pod::IKE_PORT),
        ("UDP", pod::HELLO_PORT),
    ];
    app_containers(pod).find_map(|container| {
        let reserved = RESERVED_PORTS.into_iter();
        let mut reserved =
            reserved.filter(|(_, number)| has_member_rule || *number != pod::HELLO_PORT);
        let (protocol, number) = reserved.find(|(protocol, number)| {
            array_at(container, "/ports").iter().any(|port| {
                port["containerPort"] == *number
                    && port["protocol"].as_str().unwrap_or("TCP") == *protocol
                    && name_field(port) != pod::METRICS_PORT_NAME
            })
        })?;
        Some((name_field(container), protocol, number))
    })
}

/// Finds an application container that mounts one of the sidecar's credential volumes. Returns
/// `(container name, volume name)`. Such a mount would expose a private key, service account token
/// or pre-shared key.
pub(super) fn find_app_mount_of_sidecar_volume(pod: &Value) -> Option<(&str, &str)> {
    app_containers(pod)
        .flat_map(|container| {
            let mounts = array_at(container, "/volumeMounts").iter();
            mounts.map(move |mount| (name_field(container), name_field(mount)))
        })
        .find(|(_, volume)| {
            [ENROLMENT_VOLUME, STATE_VOLUME].contains(volume)
                || volume.starts_with(PRE_SHARED_KEY_VOLUME_PREFIX)
        })
}

/// Finds an application volume that requests a service account token with getvpn's audience.
/// Returns the volume's name. The application could use that token to obtain the group keys.
pub(super) fn find_app_volume_with_enrolment_token(pod: &Value) -> Option<&str> {
    let has_token = |volume: &&Value| {
        let mut sources = array_at(volume, "/projected/sources").iter();
        sources.any(|source| source["serviceAccountToken"]["audience"] == pod::TOKEN_AUDIENCE)
    };
    let mut names = array_at(pod, "/spec/volumes").iter().filter(has_token).map(name_field);
    names.find(|name| *name != ENROLMENT_VOLUME)
}

/// Returns the name of a container, volume or mount.
pub(super) fn name_field(value: &Value) -> &str {
    value["name"].as_str().unwrap_or_default()
}

/// Returns the array at the JSON `pointer`, or an empty slice if there is none.
pub(super) fn array_at<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    let list = value.pointer(pointer).and_then(Value::as_array);
    list.map_or(&[], Vec::as_slice)
}

/// Returns the admission warnings for `members`, each at most 120 characters long.
pub(super) fn build_admission_warnings(members: &[&GroupMember]) -> Vec<String> {
    let mut warnings = Vec::new();
    let fails_open = |member: &&&GroupMember| member.spec.failure_mode == FailureMode::FailOpen;
    if members.iter().find(fails_open).is_some() {
        warnings.push(
            "getvpn: `failureMode` is 'FailOpen': until the pod has keys its traffic goes unencrypted"
                .to_owned(),
        );
    }
    let specified: Vec<&Resources> = members
        .iter()
        .map(|member| &member.spec.sidecar.resources)
        .filter(|resources| !resources.is_empty())
        .collect();
    if specified.windows(2).any(|pair| pair[0] != pair[1]) {
        warnings.push(
            "getvpn: the pod's GroupMembers differ in `sidecar.resources`; the first by name is used"
                .to_owned(),
        );
    }
    warnings
}

pub(super) fn build_container(
    members: &[&GroupMember],
    catalog: &ResourceIndex<'_>,
    template: &InjectionTemplate,
    mounts: Vec<Value>,
) -> Value {
    let mut container = json!({
        "name": pod::CONTAINER,
        "image": template.image,
        "imagePullPolicy": template.image_pull_policy,
        "restartPolicy": "Always",
        "args": pod::ARGUMENTS,
        "env": build_env_vars(members, template),
        "ports": [{
            "name": pod::METRICS_PORT_NAME,
            "containerPort": pod::METRICS_PORT,
            "protocol": "TCP",
        }],
        "resources": build_resource_requirements(members, template),
        "securityContext": {
            // Run the sidecar as root. Kubernetes does not make added capabilities effective for
            // non-root users (ADR 8).
            "runAsUser": 0,
            "runAsGroup": 0,
            "runAsNonRoot": false,
            "privileged": false,
            "allowPrivilegeEscalation": false,
            "readOnlyRootFilesystem": true,
            "capabilities": { "drop": ["ALL"], "add": required_capabilities(members, catalog) },
            "seccompProfile": { "type": "RuntimeDefault" },
        },
        "startupProbe": probes::build_startup_probe(),
        "readinessProbe": probes::build_readiness_probe(members),
        "livenessProbe": probes::build_liveness_probe(members),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": mounts,
    });
    if let Some(name) = &template.selinux_type {
        container["securityContext"]["seLinuxOptions"] = json!({ "type": name });
    }
    if let (TunDeviceSource::Resource(name), Some(resources)) =
        (&template.tun, container.get_mut("resources"))
    {
        // Request the TUN device under `limits`, as Kubernetes requires for device plugin
        // resources.
        resources["limits"][name] = json!("1");
    }
    container
}

/// Returns the Linux capabilities that the sidecar needs.
///
/// Raw ESP (without UDP encapsulation) and flow announcements require `NET_RAW`. The operator does
/// not know whether external key servers will select raw ESP, so their members always get
/// `NET_RAW`. Those members also get `NET_BIND_SERVICE`, to bind a port below 1024.
fn required_capabilities(
    members: &[&GroupMember],
    catalog: &ResourceIndex<'_>,
) -> &'static [&'static str] {
    let mut groups = members.iter().filter_map(|member| catalog.find_referenced_group(member));
    let mut associations = catalog.associations.iter();
    let is_joined = |group| members.iter().any(|it| GroupKey::from_member(it) == group);
    if groups.clone().any(|group| group.spec.external_key_servers.is_some()) {
        &["NET_ADMIN", "NET_BIND_SERVICE", "NET_RAW"]
    } else if groups.any(announces_flows)
        || associations.any(|it| {
            it.spec.transform.encapsulation == Encapsulation::Esp
                && is_joined(GroupKey::from_association(it))
        })
    {
        &["NET_ADMIN", "NET_RAW"]
    } else {
        &["NET_ADMIN"]
    }
}

/// Returns the sidecar's volumes in order, each paired with its mount.
pub(super) fn build_volumes_and_mounts(
    members: &[&GroupMember],
    catalog: &ResourceIndex<'_>,
    template: &InjectionTemplate,
) -> Vec<(Value, Value)> {
    let files = [pod::TRUST_FILE, pod::ENDPOINT_FILE, pod::SERVER_NAME_FILE]
        .map(|file| json!({ "key": file, "path": file }));
    let enrolment = json!({
        "name": ENROLMENT_VOLUME,
        "projected": {
            "defaultMode": 0o400,
            "sources": [
                { "serviceAccountToken": {
                    "audience": pod::TOKEN_AUDIENCE,
                    "expirationSeconds": TOKEN_LIFETIME_SECONDS,
                    "path": pod::TOKEN_FILE,
                } },
                { "configMap": { "name": pod::ENROLMENT_CONFIG_MAP, "items": files } },
            ],
        },
    });
    let state = json!({
        "name": STATE_VOLUME,
        "emptyDir": { "medium": "Memory", "sizeLimit": STATE_SIZE_LIMIT },
    });
    let with_mount = |volume: Value, path: &str, read_only: bool| {
        let mut mount = json!({ "name": volume["name"], "mountPath": path });
        if read_only {
            mount["readOnly"] = json!(true);
        }
        (volume, mount)
    };
    let mut volumes = vec![
        with_mount(enrolment, pod::ENROLMENT_DIRECTORY, true),
        with_mount(state, pod::STATE_DIRECTORY, false),
    ];
    if template.tun == TunDeviceSource::HostPath {
        let volume = json!({
            "name": TUN_VOLUME,
            "hostPath": { "path": pod::TUN_DEVICE, "type": "CharDevice" },
        });
        volumes.push(with_mount(volume, pod::TUN_DEVICE, false));
    }
    let collector = template.traces.as_ref();
    if let Some((volume, path)) =
        collector.and_then(|it| it.build_ca_bundle_volume(TRACE_COLLECTOR_CA_VOLUME))
    {
        volumes.push(with_mount(json!(volume), path, true));
    }
    for (group, secret) in pre_shared_key_secret_names(members, catalog) {
        let volume = json!({
            "name": format!("{PRE_SHARED_KEY_VOLUME_PREFIX}{group}"),
            "secret": {
                "secretName": secret,
                "defaultMode": 0o400,
                "items": [{ "key": pod::PRE_SHARED_KEY_ENTRY, "path": pod::PRE_SHARED_KEY_ENTRY }],
            },
        });
        let path = format!("{}/{group}", pod::PRE_SHARED_KEY_DIRECTORY);
        volumes.push(with_mount(volume, &path, true));
    }
    volumes
}

/// Returns `(group name, Secret name)` for each group that uses a pre-shared key.
fn pre_shared_key_secret_names<'a>(
    members: &[&GroupMember],
    catalog: &ResourceIndex<'a>,
) -> Vec<(&'a str, &'a str)> {
    members
        .iter()
        .filter_map(|member| catalog.find_referenced_group(member))
        .filter(|group| group.spec.authentication.mode == AuthenticationMode::PreSharedKey)
        .filter_map(|group| {
            let authentication = &group.spec.authentication;
            let secret = authentication.pre_shared_key_secret_ref.as_ref()?;
            Some((group.metadata.name.as_deref()?, secret.name.as_str()))
        })
        .collect()
}

/// Returns the settings that a member needs before it first contacts the operator: interfaces,
/// failure mode and log level.
pub(super) fn build_bootstrap_config(members: &[&GroupMember]) -> NodeMember {
    let interfaces = members.iter().flat_map(|member| &member.spec.interfaces);
    let is_open = |member: &&GroupMember| member.spec.failure_mode == FailureMode::FailOpen;
    let level = members
        .iter()
        .map(|member| member.spec.sidecar.log_level)
        .max_by_key(|level| log_verbosity_rank(*level))
        .unwrap_or_default();
    NodeMember {
        interfaces: sorted_unique(interfaces.cloned()),
        failure_mode: if members.iter().any(is_open) {
            FailureMode::FailOpen
        } else {
            FailureMode::FailClosed
        },
        log: level.as_str().to_owned(),
    }
}

fn build_env_vars(members: &[&GroupMember], template: &InjectionTemplate) -> Value {
    let field = |name: &str, path: &str| json!({ "name": name, "valueFrom": { "fieldRef": { "apiVersion": "v1", "fieldPath": path } } });
    let bootstrap = build_bootstrap_config(members);
    let literal = |name: &str, value: &str| json!({ "name": name, "value": value });
    let mut variables = vec![
        field(pod::POD_NAME, "metadata.name"),
        field(pod::POD_NAMESPACE, "metadata.namespace"),
        literal(pod::INTERFACES, &bootstrap.interfaces.join(",")),
        literal(pod::FAILURE_MODE, bootstrap.failure_mode.as_str()),
        literal("GETVPN_LOG", &bootstrap.log),
        literal("GETVPN_LOG_FORMAT", "json"),
        literal(pod::STARTUP_WAIT_SECONDS, &probes::STARTUP_WAIT_SECONDS.to_string()),
    ];
    if let Some(operator) = &template.operator {
        let ca_fingerprints = operator.ca_fingerprints.join(",");
        variables.push(literal(pod::OPERATOR_CA_FINGERPRINTS, &ca_fingerprints));
        variables.push(literal(pod::OPERATOR_NAME, &operator.name));
    }
    if let Some(collector) = &template.traces {
        let [namespace, name] = [pod::POD_NAMESPACE, pod::POD_NAME].map(|it| format!("$({it})"));
        let traces = collector.build_otel_env_vars(&namespace, &name).into_iter();
        variables.extend(traces.map(|(name, value)| literal(name, &value)));
    }
    Value::Array(variables)
}

fn log_verbosity_rank(level: LogLevel) -> u8 {
    match level {
        LogLevel::Error => 0,
        LogLevel::Warn => 1,
        LogLevel::Info => 2,
        LogLevel::Debug => 3,
        LogLevel::Trace => 4,
    }
}

fn build_resource_requirements(members: &[&GroupMember], template: &InjectionTemplate) -> Value {
    let specified = members
        .iter()
        .map(|member| &member.spec.sidecar.resources)
        .find(|resources| !resources.is_empty())
        .unwrap_or(&template.resources);
    let mut value = Map::new();
    for (field, map) in [("limits", &specified.limits), ("requests", &specified.requests)] {
        if !map.is_empty() {
            value.insert(field.to_owned(), json!(map));
        }
    }
    Value::Object(value)
}
