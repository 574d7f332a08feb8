//! Generates a key server's credentials and configuration.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use crds::key_server_config::{Authentication, MemberConfig};
pub(super) use operator_core::key_server::build::{ADMIN_PORT, RAFT_PORT};
use serde_json::{Value, json};
use sites::ca::Subject;
use sites::key_server_config;

use super::certificates::{CaFiles as _, distinguished_name};
use super::{MEMBER_DOMAIN, NodeIkeIdentity, Provisioner, READER_COMMON_NAME};
use crate::error::LabError;
use crate::plan::{ClusterPlan, KeyServerPlan};
use crate::state::write_owner_only_file;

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
        let subject =
            Subject::in_lab(&node.name, &[&node.name, &identity.host_name, &ipv4.to_string()]);
        self.tls_ca.write_credentials(&subject, &directory, "tls")?;
        let authentication =
            self.provision_ike_authentication(cluster, node, &identity, &directory)?;

        let peers = initial_raft_members(members);
        let mut configuration =
            key_server_config::build(node.name.clone(), ipv4, identity.host_name, peers);
        configuration.data_directory = "data".into();
        configuration.priority = Some(node.priority);
        configuration.authentication = authentication;
        configuration.cooperative.tls.trust_file = "tls-ca.pem".into();
        configuration.admin.tls.client_trust_file = "tls-ca.pem".into();
        configuration.admin.readers = vec![distinguished_name(READER_COMMON_NAME)];
        configuration.admin.administrators.clear();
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
