//! Generates a member's credentials and configuration.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use crds::member_config::{AuthenticationConfig, GroupConfig, MemberConfig};
use crds::pod::STANDARD_IKE_PORT;
use crds::v1alpha1::{AuthenticationMode, GroupMember};
use operator_core::pods::member_configuration::{self, LocalGroupSettings, order_key_servers};

use super::Provisioner;
use crate::error::LabError;
use crate::plan::MemberPlan;
use crate::state::write_owner_only_file;

impl Provisioner<'_> {
    /// Writes a member's credentials and configuration. Returns the path of the configuration file.
    pub(super) fn write_member_files(&self, node: &MemberPlan) -> Result<PathBuf, LabError> {
        let directory = self.create_node_directory(&node.name)?;
        if super::uses_authentication_mode(self.plan, node, AuthenticationMode::Certificate) {
            self.write_ike_certificate(&node.name, &self.member_identity(node), node.addresses)?;
        }
        if let Some(key) = self.pre_shared_keys.get(&node.name) {
            write_owner_only_file(&directory.join("psk.key"), key.as_bytes())?;
        }
        super::write_configuration(&directory, &self.build_member_config(node)?)
    }

    /// Builds a member's configuration. All file paths point into the member's directory.
    pub(crate) fn build_member_config(&self, node: &MemberPlan) -> Result<MemberConfig, LabError> {
        let directory = self.lab.directory().join(&node.name);
        let mut specs = Vec::new();
        let mut transit = Vec::new();
        let mut groups = Vec::new();
        for (group, resource) in &node.memberships {
            specs.push(&resource.spec);
            transit.extend(self.build_automatic_bypass_flows(node, *group, resource));
            groups.push(self.build_group_config(node, *group, resource)?);
        }
        let identity = self.member_identity(node).to_identity_config();
        Ok(MemberConfig {
            control_socket: Some(control_socket_path(&directory)),
            ..member_configuration::build_host_config(
                &node.name, identity, &specs, &transit, groups,
            )?
        })
    }

    fn build_group_config(
        &self,
        node: &MemberPlan,
        group: usize,
        resource: &GroupMember,
    ) -> Result<GroupConfig, LabError> {
        let member = node.name.as_str();
        let spec = &resource.spec;
        let plan = &self.plan.groups[group];
        let cluster = &self.plan.clusters[plan.cluster];
        let own_key_servers = plan.resource.spec.key_servers.as_ref();
        let addresses = cluster.key_servers.iter().map(|it| it.addresses.ipv4);
        let addresses = addresses.map(|it| SocketAddr::new(it.into(), STANDARD_IKE_PORT));
        let names = cluster.key_servers.iter().map(|node| &node.name);
        let authentication = match plan.resource.spec.authentication.mode {
            AuthenticationMode::PreSharedKey => AuthenticationConfig::pre_shared_key("psk.key"),
            AuthenticationMode::Certificate => {
                AuthenticationConfig::certificate(super::ike_certificate_paths())
            }
        };
        let sources = cluster.key_servers.iter().flat_map(|it| it.addresses.ips());
        let local = LocalGroupSettings {
            key_servers: order_key_servers(addresses.enumerate(), own_key_servers, spec, &member),
            key_server_identities: names
                .map(|name| Self::key_server_identity(name).to_identity_config())
                .collect(),
            authentication,
            plaintext_flows: self.build_automatic_bypass_flows(node, group, resource),
            peer_addresses: Some(self.peer_addresses(member, group)),
            rekey_sources: Some(sources.collect()),
        };
        member_configuration::build_group_config(&plan.resource, spec, local)
            .map_err(LabError::from)
    }

    /// Returns the addresses of the group's other members.
    fn peer_addresses(&self, member: &str, group: usize) -> Vec<IpAddr> {
        let members = self.plan.members.iter();
        members
            .filter(|other| other.name != member)
            .filter(|other| other.memberships.iter().any(|(index, _)| *index == group))
            .flat_map(|other| other.addresses.ips())
            .collect()
    }
}

/// Returns the path of the control socket in a member's directory.
pub(super) fn control_socket_path(directory: &Path) -> PathBuf {
    directory.join("control.sock")
}
