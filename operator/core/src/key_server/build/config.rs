//! The configuration file of the key servers, the same for all replicas.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use crds::identity::CertificateFiles;
use crds::identity::{IdentityKind, IdentityPattern, READERS};
use crds::key_server_config::{
    AdminConfig, AdminTls, Authentication, CooperativeConfig, IkeConfig, KeyServerConfig,
    MemberConfig, MetricsConfig, PeerTls, TimingConfig,
};
use k8s_openapi::api::core::v1::ConfigMap;

use super::{ADMIN_PORT, METRICS_PORT, RAFT_PORT, meta};
use crate::key_server::certificates;
use crate::key_server::inputs::KeyServerInputs;
use crate::objects::names;

/// Name of the file in the ConfigMap.
pub const CONFIG_FILE_NAME: &str = "keyserver.yaml";
/// Directory of the configuration file.
pub(super) const CONFIG_DIRECTORY: &str = "/etc/getvpn";
/// Mount path of the persistent volume.
pub(super) const STATE_DIRECTORY: &str = "/var/lib/getvpn";
/// Mount path of the TLS certificate for Raft and the admin API.
pub(super) const TLS_DIRECTORY: &str = "/run/getvpn/tls";
/// Mount path of the key server's IKE credentials (certificate or pre-shared keys).
pub(super) const IKE_DIRECTORY: &str = "/run/getvpn/ike";
/// Mount path of the sealing key, which encrypts the state on the persistent volume.
pub(super) const SEALING_KEY_DIRECTORY: &str = "/run/getvpn/sealing";

/// Builds the ConfigMap that holds the configuration file.
pub(super) fn build_config_map(inputs: &KeyServerInputs) -> ConfigMap {
    ConfigMap {
        metadata: meta::build_object_meta(inputs, names::key_server_set_name(&inputs.group)),
        data: Some(BTreeMap::from([(CONFIG_FILE_NAME.to_owned(), render_yaml(inputs))])),
        ..ConfigMap::default()
    }
}

/// Renders the key server configuration as YAML.
///
/// # Panics
/// Never panics in practice, because every value is representable in YAML.
pub fn render_yaml(inputs: &KeyServerInputs) -> String {
    // Serialize through a JSON value, which sorts the fields by name. Deployed ConfigMaps use this
    // order, so an operator upgrade leaves them unchanged.
    let document =
        serde_json::to_value(build_config(inputs)).expect("the configuration has only string keys");
    serde_saphyr::to_string(&document).expect("a JSON document can be written as YAML")
}

fn build_config(inputs: &KeyServerInputs) -> KeyServerConfig {
    let ike = |file: &str| PathBuf::from(format!("{IKE_DIRECTORY}/{file}"));
    let members = (0..inputs.replicas).map(|ordinal| MemberConfig {
        name: names::key_server_pod_name(&inputs.group, ordinal),
        address: None,
        priority: inputs.priorities.get(ordinal).copied().unwrap_or(1),
    });
    let tls = |file: &str| PathBuf::from(format!("{TLS_DIRECTORY}/{file}"));
    let certificate_file = tls("tls.crt");
    let key_file = tls("tls.key");
    let trust = tls("ca.crt");
    let wildcard_address = |port| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port));
    let set = names::key_server_set_name(&inputs.group);
    KeyServerConfig {
        name: None,
        data_directory: STATE_DIRECTORY.into(),
        sealing_key_file: format!("{SEALING_KEY_DIRECTORY}/key").into(),
        priority: None,
        ike: IkeConfig {
            addresses: None,
            port: inputs.port,
            nat_traversal_port: inputs.nat_traversal_port,
        },
        identity: IdentityPattern {
            kind: IdentityKind::Fqdn,
            value: crds::pod::key_server_identity(&set, &inputs.namespace),
        },
        authentication: Authentication {
            pre_shared_keys_file: inputs
                .pre_shared_keys
                .as_ref()
                .map(|_| ike("pre-shared-keys.yaml")),
            certificate: inputs.certificate.as_ref().map(|_| CertificateFiles {
                chain_file: ike("chain.pem"),
                key_file: ike("key.pem"),
                trust_file: ike("trust.pem"),
            }),
            expired_members: inputs.expired_members,
        },
        cooperative: CooperativeConfig {
            listen: wildcard_address(RAFT_PORT),
            domain: Some(names::key_server_dns_domain(&inputs.group, &inputs.namespace)),
            tls: PeerTls {
                certificate_file: certificate_file.clone(),
                key_file: key_file.clone(),
                trust_file: trust.clone(),
            },
            initial_members: members.collect(),
        },
        admin: AdminConfig {
            listen: wildcard_address(ADMIN_PORT),
            address: None,
            readers: vec![READERS.to_owned()],
            administrators: Vec::new(),
            tls: AdminTls { certificate_file, key_file, client_trust_file: trust },
        },
        metrics: Some(MetricsConfig {
            listen: wildcard_address(METRICS_PORT),
            certificate_renew_before_seconds: certificates::renew_before_seconds(inputs),
        }),
        timing: TimingConfig::default(),
    }
}
