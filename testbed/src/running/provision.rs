//! Generates the secrets, certificates and configuration files of a lab's nodes.
//!
//! The files are stored in subdirectories of the lab's directory. Files have mode 0600, and
//! directories have mode 0700.

mod bypass_flows;
mod certificates;
mod flow;
mod key_server;
mod member;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crds::identity::CertificateFiles;
use crds::identity::{IdentityKind as PatternKind, IdentityPattern};
use crds::member_config::{IdentityConfig, IdentityKind};
use crds::policy::Rule;
use crds::v1alpha1::{AuthenticationMode, Identity as IdentityMode};
use serde::Serialize;
use sites::ca::{Ca, Subject};

pub use self::certificates::CaFiles;
use self::certificates::distinguished_name;
use super::address::NodeAddresses;
use super::admin;
use super::error::LabError;
use super::name::LabName;
use super::plan::{LabPlan, MemberPlan};
use super::preflight::LabBinaries;
use super::state::{Group, Node, NodeRole, write_owner_only_file};

/// Domain of key servers' host names.
const KEY_SERVER_DOMAIN: &str = "keyserver.getvpn";
/// Domain of members' host names.
const MEMBER_DOMAIN: &str = "member.getvpn";
/// Common Name (CN) in the client certificate for read-only access to the admin API.
const READER_COMMON_NAME: &str = "reader";
/// Subdirectory that stores the lab's CAs and pre-shared key, so that members can be added later.
/// It cannot collide with a node's subdirectory, because no node is named `kept`.
const SAVED_SECRETS_DIRECTORY: &str = "kept";

/// The IKE identity of a node.
struct NodeIkeIdentity {
    host_name: String,
    /// The IKE identity as a distinguished name (RFC 4514). If `None`, the host name is the
    /// identity. The node's certificate always contains the host name.
    subject: Option<String>,
}

impl NodeIkeIdentity {
    fn new(name: &str, domain: &str, by_subject: bool) -> Self {
        Self {
            host_name: format!("{name}.{domain}"),
            subject: by_subject.then(|| distinguished_name(name)),
        }
    }

    fn to_identity_config(&self) -> IdentityConfig {
        let (kind, value) = match &self.subject {
            None => (IdentityKind::Fqdn, self.host_name.clone()),
            Some(subject) => (IdentityKind::DistinguishedName, subject.clone()),
        };
        IdentityConfig { kind, value }
    }

    /// Converts the IKE identity to an `IdentityPattern` for the key server configuration.
    fn to_identity_pattern(&self) -> IdentityPattern {
        let (kind, value) = match &self.subject {
            None => (PatternKind::Fqdn, self.host_name.clone()),
            Some(subject) => (PatternKind::DistinguishedName, subject.clone()),
        };
        IdentityPattern { kind, value }
    }
}

/// Generator of the credentials and configuration files of one lab.
pub(super) struct Provisioner<'a> {
    lab: &'a LabName,
    plan: &'a LabPlan,
    tls_ca: Ca,
    ike_ca: Ca,
    /// Hexadecimal pre-shared keys by member name.
    pre_shared_keys: BTreeMap<String, String>,
    /// The common pre-shared key of all members that are added after `lab up`.
    added_member_psk: String,
}

impl<'a> Provisioner<'a> {
    /// Generates the lab's CAs and pre-shared keys.
    pub(super) fn new(lab: &'a LabName, plan: &'a LabPlan) -> Result<Self, LabError> {
        let key = || hex::encode(runtime::entropy::bytes::<32>());
        Ok(Self {
            lab,
            plan,
            tls_ca: Ca::for_lab("getvpn lab administration")?,
            ike_ca: Ca::for_lab("getvpn lab members")?,
            pre_shared_keys: assign_pre_shared_keys(plan, key),
            added_member_psk: key(),
        })
    }

    /// Loads the CAs and the PSK of a running lab, so that members can be added.
    pub(super) fn from_running_lab(lab: &'a LabName, plan: &'a LabPlan) -> Result<Self, LabError> {
        let [tls, ike, psk_path] = Self::saved_secret_paths(lab);
        let added_member_psk = std::fs::read_to_string(&psk_path)
            .map_err(LabError::wrap_file_error("read", &psk_path))?;
        let load = |stem: &Path| Ca::load(&stem.with_extension("pem"), &stem.with_extension("key"));
        Ok(Self {
            lab,
            plan,
            tls_ca: load(&tls)?,
            ike_ca: load(&ike)?,
            pre_shared_keys: assign_pre_shared_keys(plan, || added_member_psk.clone()),
            added_member_psk,
        })
    }

    /// Returns the paths of the saved TLS CA, IKE CA and pre-shared key. Adding a member to a
    /// running lab requires these secrets.
    fn saved_secret_paths(lab: &LabName) -> [PathBuf; 3] {
        let directory = lab.directory().join(SAVED_SECRETS_DIRECTORY);
        ["tls", "ike", "later.psk"].map(|name| directory.join(name))
    }

    /// Writes the files of all nodes. Returns the nodes (key servers first) and the groups.
    pub(super) fn provision_all_nodes(
        &self,
        binaries: &LabBinaries,
    ) -> Result<(Vec<Node>, Vec<Group>), LabError> {
        self.write_admin_credentials()?;
        self.create_node_directory(SAVED_SECRETS_DIRECTORY)?;
        let [tls, ike, psk_path] = Self::saved_secret_paths(self.lab);
        self.tls_ca.save(&tls)?;
        self.ike_ca.save(&ike)?;
        write_owner_only_file(&psk_path, self.added_member_psk.as_bytes())?;
        let mut nodes = Vec::new();
        for (index, cluster) in self.plan.clusters.iter().enumerate() {
            for planned in &cluster.key_servers {
                let configuration = self.write_key_server_files(index, planned)?;
                let groups = self.plan.groups.iter();
                let admin = (planned.addresses.ipv4, key_server::ADMIN_PORT);
                nodes.push(Node {
                    identity: Self::key_server_identity(&planned.name)
                        .to_identity_pattern()
                        .to_string(),
                    groups: groups
                        .filter(|group| group.cluster == index)
                        .map(|group| group.policy.name.clone())
                        .collect(),
                    program: binaries.key_server.clone(),
                    admin: Some(SocketAddr::from(admin)),
                    priority: Some(planned.priority),
                    configuration,
                    ..self.build_node(&planned.name, NodeRole::KeyServer, planned.addresses)
                });
            }
        }
        for planned in &self.plan.members {
            nodes.push(self.provision_member(planned, binaries)?);
        }
        Ok((nodes, self.build_group_records()))
    }

    /// Writes a member's files and returns its node record.
    pub(super) fn provision_member(
        &self,
        planned: &MemberPlan,
        binaries: &LabBinaries,
    ) -> Result<Node, LabError> {
        let configuration = self.write_member_files(planned)?;
        let memberships = planned.memberships.iter();
        let directory = self.lab.directory().join(&planned.name);
        Ok(Node {
            identity: self.member_identity(planned).to_identity_pattern().to_string(),
            groups: memberships
                .map(|(group, _)| self.plan.groups[*group].policy.name.clone())
                .collect(),
            bypass: self.build_bypass_rules(planned),
            program: binaries.member.clone(),
            control_socket: Some(member::control_socket_path(&directory)),
            configuration,
            ..self.build_node(&planned.name, NodeRole::Member, planned.addresses)
        })
    }

    /// Builds the policy rules for all traffic that a member leaves unencrypted. The rules use the
    /// `Deny` (do not encrypt) action.
    pub(super) fn build_bypass_rules(&self, member: &MemberPlan) -> Vec<Rule> {
        let memberships = member.memberships.iter();
        let flows = memberships.flat_map(|(group, resource)| {
            let mut flows = self.build_automatic_bypass_flows(member, *group, resource);
            flows.extend_from_slice(&resource.spec.bypass);
            flows
        });
        flows.flat_map(|flow| flow::flow_to_bypass_rules(&flow)).collect()
    }

    fn build_node(&self, name: &str, role: NodeRole, addresses: NodeAddresses) -> Node {
        Node {
            log: self.lab.directory().join(name).join("log"),
            ..Node::new(self.lab, self.plan, name, role, addresses)
        }
    }

    pub(super) fn build_group_records(&self) -> Vec<Group> {
        let groups = self.plan.groups.iter().map(|group| {
            let cluster = &self.plan.clusters[group.cluster];
            let mut servers: Vec<_> = cluster.key_servers.iter().collect();
            servers.sort_by_key(|server| std::cmp::Reverse(server.priority));
            Group {
                policy: group.policy.clone(),
                key_servers: servers.iter().map(|it| it.name.clone()).collect(),
            }
        });
        groups.collect()
    }

    fn write_admin_credentials(&self) -> Result<(), LabError> {
        self.create_node_directory("admin")?;
        let files = admin::admin_tls_paths(self.lab);
        let reader = admin::read_only_tls_paths(self.lab);
        for (name, files) in [("administrator", &files), (READER_COMMON_NAME, &reader)] {
            self.tls_ca.issue_to_files(
                &Subject::in_lab(name, &[]),
                &files.certificate,
                &files.key,
            )?;
        }
        write_owner_only_file(&files.trust, self.tls_ca.certificate.to_pem().as_bytes())
    }

    fn create_node_directory(&self, name: &str) -> Result<PathBuf, LabError> {
        let directory = self.lab.directory().join(name);
        std::fs::DirBuilder::new()
            .mode(0o700)
            .create(&directory)
            .map_err(LabError::wrap_file_error("create", &directory))?;
        Ok(directory)
    }

    fn write_ike_certificate(
        &self,
        name: &str,
        identity: &NodeIkeIdentity,
        addresses: NodeAddresses,
    ) -> Result<(), LabError> {
        let [ipv4, ipv6] = addresses.ips().map(|it| it.to_string());
        let subject = Subject::in_lab(name, &[&identity.host_name, &ipv4, &ipv6]);
        let directory = self.lab.directory().join(name);
        self.ike_ca.write_credentials(&subject, &directory, "ike")
    }

    /// Returns a key server's IKE identity. This is always an FQDN, because members match it
    /// against the DNS names in the server's certificate.
    fn key_server_identity(name: &str) -> NodeIkeIdentity {
        NodeIkeIdentity::new(name, KEY_SERVER_DOMAIN, false)
    }

    fn member_identity(&self, member: &MemberPlan) -> NodeIkeIdentity {
        let by_subject = member.memberships.iter().any(|(group, _)| {
            self.plan.groups[*group].resource.spec.identity == IdentityMode::DistinguishedName
        });
        NodeIkeIdentity::new(&member.name, MEMBER_DOMAIN, by_subject)
    }

    fn cluster_uses_certificates(&self, cluster: usize) -> bool {
        self.plan.groups.iter().any(|group| {
            group.cluster == cluster
                && group.resource.spec.authentication.mode == AuthenticationMode::Certificate
        })
    }

    /// Returns the (identity, pre-shared key) pairs that one key server cluster must accept.
    /// `cluster` is an index into `LabPlan::clusters`.
    fn cluster_pre_shared_keys(
        &self,
        cluster: usize,
    ) -> impl Iterator<Item = (NodeIkeIdentity, &str)> {
        self.plan.members.iter().filter_map(move |member| {
            let key = self.pre_shared_keys.get(&member.name)?;
            let mut memberships = member.memberships.iter();
            let served = memberships.any(|(group, _)| self.plan.groups[*group].cluster == cluster);
            served.then(|| (self.member_identity(member), key.as_str()))
        })
    }
}

fn assign_pre_shared_keys(plan: &LabPlan, key: impl Fn() -> String) -> BTreeMap<String, String> {
    let members = plan.members.iter();
    members
        .filter(|member| uses_authentication_mode(plan, member, AuthenticationMode::PreSharedKey))
        .map(|member| (member.name.clone(), key()))
        .collect()
}

fn uses_authentication_mode(plan: &LabPlan, member: &MemberPlan, mode: AuthenticationMode) -> bool {
    member
        .memberships
        .iter()
        .any(|(group, _)| plan.groups[*group].resource.spec.authentication.mode == mode)
}

fn ike_certificate_paths() -> CertificateFiles {
    CertificateFiles {
        chain_file: "ike.pem".into(),
        key_file: "ike.key".into(),
        trust_file: "ike-ca.pem".into(),
    }
}

fn write_configuration(
    directory: &Path,
    configuration: &impl Serialize,
) -> Result<PathBuf, LabError> {
    let path = directory.join("config.yaml");
    write_yaml(&path, configuration)?;
    Ok(path)
}

fn write_yaml(path: &Path, value: &impl Serialize) -> Result<(), LabError> {
    write_owner_only_file(path, to_yaml(path, value)?.as_bytes())
}

/// Serializes `value` as YAML. `path` is used only in error messages.
pub(super) fn to_yaml(path: &Path, value: &impl Serialize) -> Result<String, LabError> {
    serde_saphyr::to_string(value).map_err(|error| LabError::Provision {
        what: path.display().to_string(),
        message: error.to_string(),
    })
}
