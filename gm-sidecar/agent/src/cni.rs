//! Messages and error codes of the CNI specification, version 1.1.0.
//!
//! Parsing is lenient and treats all input fields as optional. A parse error would affect every pod
//! on the node.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::str::FromStr;

use crds::node_member::ANNOTATION;
use gm_sidecar_member::agent_api::RequestError;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The `type` of getvpn's CNI plugin, which is also the name of its binary.
pub(crate) const PLUGIN_NAME: &str = "getvpn";
/// CNI capability that makes containerd and CRI-O include the pod's annotations in `runtimeConfig`.
pub(crate) const POD_ANNOTATIONS_CAPABILITY: &str = "io.kubernetes.cri.pod-annotations";
pub(crate) const LATEST_CNI_VERSION: &str = "1.1.0";
/// Supported CNI versions. In all of them, a plugin can return `prevResult` unchanged.
pub(crate) const SUPPORTED_CNI_VERSIONS: &[&str] = &["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// The operation in `CNI_COMMAND`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CniCommand {
    Add,
    Del,
    Check,
    Gc,
    Status,
    Version,
}

impl FromStr for CniCommand {
    type Err = CniError;

    fn from_str(command: &str) -> Result<Self, CniError> {
        match command {
            "ADD" => Ok(Self::Add),
            "DEL" => Ok(Self::Del),
            "CHECK" => Ok(Self::Check),
            "GC" => Ok(Self::Gc),
            "STATUS" => Ok(Self::Status),
            "VERSION" => Ok(Self::Version),
            _ => Err(CniError::UnknownCommand(command.to_owned())),
        }
    }
}

/// The network configuration that the runtime writes to stdin.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CniConfig {
    pub(crate) cni_version: Option<String>,
    pub(crate) prev_result: Option<CniResult>,
    runtime_config: Option<RuntimeConfig>,
}

#[derive(Debug, Deserialize)]
struct RuntimeConfig {
    #[serde(rename = "io.kubernetes.cri.pod-annotations")]
    pod_annotations: Option<BTreeMap<String, String>>,
}

impl CniConfig {
    pub(crate) fn read(input: impl io::Read) -> Result<Self, CniError> {
        let json = io::read_to_string(input).map_err(CniError::ReadConfig)?;
        serde_json::from_str(&json).map_err(CniError::DecodeConfig)
    }

    /// Returns the annotation that the webhook adds to member pods.
    pub(crate) fn member_annotation(&self) -> Option<&str> {
        let annotations = self.runtime_config.as_ref()?.pod_annotations.as_ref()?;
        annotations.get(ANNOTATION).map(String::as_str)
    }
}

/// The result of ADD. Fields that this plugin does not read are passed through.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CniResult {
    #[serde(skip_serializing_if = "Option::is_none")]
    ips: Option<Vec<IpConfig>>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

#[derive(Debug, Serialize, Deserialize)]
struct IpConfig {
    /// The address in CIDR notation. It stays a string so that it is passed through unchanged.
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl CniResult {
    /// Returns the pod's IP addresses, skipping entries without a valid one.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        let parse = |ip: &IpConfig| ip.address.as_ref()?.split('/').next()?.parse().ok();
        self.ips.iter().flatten().filter_map(parse).collect()
    }
}

/// A message that the plugin writes to stdout.
#[derive(Debug, Serialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
pub(crate) enum CniOutput {
    Result(CniResult),
    Version { cni_version: &'static str, supported_versions: &'static [&'static str] },
    Error { cni_version: String, code: u32, msg: String },
}

/// The failure of a CNI operation.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CniError {
    #[error("unknown CNI_COMMAND `{0}`")]
    UnknownCommand(String),
    #[error("CNI_ARGS has no {0}; upgrade the container runtime")]
    MissingArgument(&'static str),
    #[error(
        "cannot identify the pod sandbox: the container runtime must set CNI_NETNS to a named network namespace, such as /run/netns/NAME"
    )]
    InvalidNetns,
    #[error("cannot read the network configuration: {0}")]
    ReadConfig(#[source] io::Error),
    #[error("cannot decode the network configuration: {0}")]
    DecodeConfig(#[source] serde_json::Error),
    #[error("cannot decode the annotation `{ANNOTATION}`: {0}")]
    DecodeAnnotation(#[source] serde_json::Error),
    #[error("the CNI configuration has no prevResult; chain this plugin after another CNI plugin")]
    NotChained,
    #[error(transparent)]
    Agent(#[from] RequestError),
}

impl CniError {
    /// Returns the error code defined by the CNI specification.
    pub(crate) fn cni_error_code(&self) -> u32 {
        const ERR_INVALID_ENVIRONMENT: u32 = 4;
        const ERR_IO_FAILURE: u32 = 5;
        const ERR_DECODING_FAILURE: u32 = 6;
        const ERR_INVALID_CONFIG: u32 = 7;
        const ERR_TRY_AGAIN_LATER: u32 = 11;
        const ERR_PLUGIN_SPECIFIC: u32 = 100;
        match self {
            Self::UnknownCommand(_) | Self::MissingArgument(_) | Self::InvalidNetns => {
                ERR_INVALID_ENVIRONMENT
            }
            Self::ReadConfig(_) => ERR_IO_FAILURE,
            Self::DecodeConfig(_) | Self::DecodeAnnotation(_) => ERR_DECODING_FAILURE,
            Self::NotChained => ERR_INVALID_CONFIG,
            Self::Agent(RequestError::Unreachable(_)) => ERR_TRY_AGAIN_LATER,
            Self::Agent(RequestError::Failed(_)) => ERR_PLUGIN_SPECIFIC,
        }
    }
}
