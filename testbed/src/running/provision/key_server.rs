//! Generates a key server's credentials and configuration.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use crds::key_server_config::{
    AdminConfig, AdminTls, Authentication, CooperativeConfig, IkeConfig, KeyServerConfig,
    MemberConfig, MetricsConfig, PeerTls, TimingConfig, default_certificate_renew_before,
};
use serde_json::{Value, json};

use super::certificates::{CertificateSubject, distinguished_name};
use super::member::REGISTRATION_PORT;
use super::{MEMBER_DOMAIN, NodeIkeIdentity, Provisioner, READER_COMMON_NAME};
use crate::error::LabError;
use crate::plan::{ClusterPlan, KeyServerPlan};
use crate::state::write_owner_only_file;

/// TCP port for Raft traffic between key servers.
pub(super) const RAFT_PORT: u16 = 9443;
/// TCP port of the admin API.
pub(super) const ADMIN_PORT: u16 = 9444;
/// Listen address of the metrics endpoint.
const METRICS_ADDRESS: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 9445);

impl Provisioner<'_> {
    /// Writes a key server's credentials and configuration. Returns the path of the configuration
    /// file.
    pub(super) fn write_key_server_files(
        &self,
        cluster: usize,
        node: &KeyServerPlan,
    ) -> Result<std::path::PathBuf, LabError> {
        let directory = self.create_node_directory(&node.name)?;
        let members = &self.plan.clusters[cluster];
        let identity = Self::key_server_identity(&node.name);

        let sealing_key = hex::encode(runtime::entropy::bytes::<32>());
        write_owner_only_file(&directory.join("sealing.key"), sealing_key.as_bytes())?;
        let ipv4 = IpAddr::V4(node.addresses.ipv4);
        let subject = CertificateSubject {
            common_name: node.name.clone(),
            dns_names: vec![node.name.clone(), identity.host_name.clone()],
            addresses: vec![ipv4],
        };
        self.tls_ca.write_credentials(&subject, &directory, "tls")?;
        let authentication =
            self.provision_ike_authentication(cluster, node, &identity, &directory)?;

        let configuration = KeyServerConfig {
            name: Some(node.name.clone()),
            data_directory: "data".into(),
            sealing_key_file: "sealing.key".into(),
            priority: Some(node.priority),
            ike: IkeConfig {
                addresses: Some(vec![ipv4]),
                port: REGISTRATION_PORT,
                nat_traversal_port: 4500,
            },
            identity: identity.to_identity_pattern(),
            authentication,
            cooperative: CooperativeConfig {
                listen: SocketAddr::new(ipv4, RAFT_PORT),
                domain: None,
                tls: PeerTls {
                    certificate_file: "tls.pem".into(),
                    key_file: "tls.key".into(),
                    trust_file: "tls-ca.pem".into(),
                },
                initial_members: initial_raft_members(members),
            },
            admin: AdminConfig {
                listen: SocketAddr::new(ipv4, ADMIN_PORT),
                address: None,
                readers: vec![distinguished_name(READER_COMMON_NAME)],
                administrators: Vec::new(),
                tls: AdminTls {
                    certificate_file: "tls.pem".into(),
                    key_file: "tls.key".into(),
                    client_trust_file: "tls-ca.pem".into(),
                },
            },
            metrics: Some(MetricsConfig {
                listen: METRICS_ADDRESS.into(),
                certificate_renew_before_seconds: default_certificate_renew_before(),
            }),
            timing: TimingConfig::default(),
        };
        fs::create_dir(directory.join("data"))
            .map_err(LabError::wrap_file_error("create", directory.join("data")))?;
        super::write_configuration(&directory, &configuration)
    }

    fn provision_ike_authentication(
        &self,
        cluster: usize,
        node: &KeyServerPlan,
        identity: &NodeIkeIdentity,
        directory: &Path,
    ) -> Result<Authentication, LabError> {
        let mut authentication = Authentication::default();
        let mut pre_shared: Vec<Value> = self
            .cluster_pre_shared_keys(cluster)
            .map(
                |(identity, key)| json!({ "identity": identity.to_identity_pattern(), "key": key }),
            )
            .collect();
        if !pre_shared.is_empty() {
            // Add a wildcard pre-shared key. Members that join after `lab up` have no individual
            // key.
            let wildcard = format!("*.{MEMBER_DOMAIN}");
            pre_shared.push(json!({
                "identity": { "type": "FQDN", "value": wildcard },
                "key": self.added_member_psk,
            }));
            let path = directory.join("psk.yaml");
            super::write_yaml(&path, &Value::Array(pre_shared))?;
            authentication.pre_shared_keys_file = Some("psk.yaml".into());
        }
        if self.cluster_uses_certificates(cluster) {
            self.write_ike_certificate(&node.name, identity, node.addresses)?;
            authentication.certificate = Some(super::ike_certificate_paths());
        }
        Ok(authentication)
    }
}

fn initial_raft_members(cluster: &ClusterPlan) -> Vec<MemberConfig> {
    let members = cluster.key_servers.iter().map(|node| MemberConfig {
        name: node.name.clone(),
        address: Some(format!("{}:{RAFT_PORT}", node.addresses.ipv4)),
        priority: node.priority,
    });
    members.collect()
}
