//! Generates the configuration files and credentials for key servers and gateways outside
//! Kubernetes. The input is a set of getvpn manifests.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use crds::identity::{CertificateFiles, IdentityKind, IdentityPattern};
use crds::key_server_config::{self as config, KeyServerConfig};
use crds::member_config::{
    AuthenticationConfig, FailureMode, FlowEntry, IdentityConfig, MemberConfig, Ports, Protocol,
};
use crds::pod::{self, CHAIN_FILE, GROUP_TRUST_FILE, KEY_FILE, STANDARD_IKE_PORT};
use crds::v1alpha1::{AuthenticationMode, GroupMember};
use kube::ResourceExt;
use operator_core::key_server::build::{ADMIN_PORT, METRICS_PORT, RAFT_PORT};
use operator_core::{member_configuration, names};
use testbed::resources::ValidatedManifests;
use zeroize::Zeroizing;

use super::ca::{Ca, LEAF_CERT_VALIDITY_DAYS, Subject};
use super::{Site, read_file_if_exists, write_private_file, write_yaml};
use crate::cluster::error::ClusterError;
use crate::cluster::gateway_config;

/// Name of an optional file with additional pre-shared keys, for example for routers. The file is
/// next to `site.yaml`.
const EXTRA_PSK_FILE: &str = "extra-psk.yaml";

struct GatewaySettings {
    config: MemberConfig,
    host_name: String,
    /// The organizational unit (OU) in the member's certificate. `None` if the member uses a
    /// pre-shared key.
    certificate_unit: Option<String>,
}

impl Site {
    /// Writes the configuration and credentials of every key server and gateway. Returns messages
    /// for the user. Writes nothing if a key server address or GroupMember is invalid.
    pub(crate) fn write_files(
        &mut self,
        resources: &ValidatedManifests,
    ) -> Result<BTreeSet<String>, ClusterError> {
        let addresses = BTreeSet::from_iter(
            self.key_servers
                .iter()
                .filter(|it| !it.is_unspecified() && !it.is_multicast()),
        );
        if !(1..=8).contains(&addresses.len()) || addresses.len() != self.key_servers.len() {
            return Err(ClusterError::Usage(
                "--key-servers must list 1 to 8 different unicast addresses".to_owned(),
            ));
        }
        let mut notes = BTreeSet::from([format!(
            "the certificates expire in {LEAF_CERT_VALIDITY_DAYS} days; run this command again to renew them"
        )]);
        let mut names = BTreeSet::from_iter(self.key_server_names_and_ips().map(|(name, _)| name));
        let mut gateways = Vec::new();
        for member in &resources.members {
            let name = member.name_any();
            let invalid =
                |problem: String| ClusterError::Usage(format!("GroupMember `{name}`: {problem}"));
            if member.spec.pod_selector.is_some() {
                notes.insert(format!("skipped GroupMember `{name}`, which selects pods"));
            } else if names.insert(name.clone()) {
                gateways.push(
                    self.build_gateway_settings(member, resources, &mut notes)
                        .map_err(invalid)?,
                );
            } else {
                return Err(invalid("another host has this name; rename it".to_owned()));
            }
        }

        // Use a separate CA for members, so that the admin API does not accept member certificates.
        let member_ca = match &self.member_ca {
            Some((certificate, key)) => Ca::load(certificate, key)?,
            None => Ca::load_or_create(&self.directory, "member-ca")?,
        };
        let mut entries = Vec::new();
        for GatewaySettings {
            config,
            host_name,
            certificate_unit,
        } in gateways
        {
            let directory = self.host_directory(&config.name);
            write_yaml(&directory.join("gm.yaml"), &config)?;
            match certificate_unit {
                Some(unit) => write_ike_credentials(&member_ca, &directory, &host_name, &unit)?,
                None => entries.extend([
                    format!("- identity: {{ type: FQDN, value: {host_name} }}\n  key: \"").into(),
                    load_or_create_secret(&directory.join("psk.key"))?,
                    "\"\n".to_owned().into(),
                ]),
            }
            self.members.insert(config.name, host_name);
        }
        entries.extend(read_file_if_exists(&self.directory.join(EXTRA_PSK_FILE))?);
        let keys = Zeroizing::new(Vec::from_iter(entries.iter().map(|it| it.as_str())).concat());
        self.write_key_servers(&member_ca, if keys.is_empty() { "[]\n" } else { &keys })?;
        self.save()?;
        Ok(notes)
    }

    /// Returns the output directory (`hosts/NAME`) of each key server and member.
    pub(crate) fn host_directories(&self) -> impl Iterator<Item = PathBuf> {
        let names = self
            .key_server_names_and_ips()
            .map(|(name, _)| name)
            .chain(self.members.keys().cloned());
        names.map(|name| self.host_directory(&name))
    }

    fn host_directory(&self, name: &str) -> PathBuf {
        self.directory.join("hosts").join(name)
    }

    fn build_gateway_settings(
        &self,
        member: &GroupMember,
        resources: &ValidatedManifests,
        notes: &mut BTreeSet<String>,
    ) -> Result<GatewaySettings, String> {
        let (name, group_name) = (member.name_any(), &member.spec.group_ref.name);
        let namespace = member.metadata.namespace.as_deref().unwrap_or("default");
        let group = resources
            .groups
            .iter()
            .find(|it| it.name_any() == *group_name)
            .ok_or("the GetVpnGroup in `spec.groupRef` is missing from the input files")?;
        let policy = resources
            .build_policy(group_name)
            .map_err(|error| error.to_string())?;
        let host_name = match &self.domain {
            Some(domain) => format!("{name}.{}", domain.to_ascii_lowercase()),
            None => pod::identity(&name, namespace),
        };
        rustls::pki_types::DnsName::try_from(host_name.as_str())
            .map_err(|_| format!("{host_name:?} is not a valid host name; check --domain"))?;
        let subject = names::member_subject(&host_name, namespace, group_name);
        let uses_certificate = group.spec.authentication.mode == AuthenticationMode::Certificate;
        let (kind, identity) = if uses_certificate {
            (IdentityKind::DistinguishedName, &subject)
        } else {
            (IdentityKind::FqdnByPreSharedKey, &host_name)
        };
        let allowed = &policy.authorization.identities;
        if allowed.is_empty() && (resources.groups.len() > 1 || self.member_ca.is_some()) {
            notes.insert(format!("group `{group_name}` admits every member that the key servers can authenticate; restrict it with `spec.authorization`"));
        } else if !allowed.is_empty() && !allowed.iter().any(|it| it.matches(kind, identity)) {
            return Err(format!(
                "the group does not admit `{identity}`; add this identity to the group's `spec.authorization`, or change the identity with --domain"
            ));
        }

        let key_servers = Vec::from_iter(
            self.key_servers
                .iter()
                .map(|it| SocketAddr::new(*it, STANDARD_IKE_PORT)),
        );
        let mut config = gateway_config::build_config(member, group, group_name, &key_servers)
            .map_err(|error| error.to_string())?;
        config.control_socket = None;
        config.identity.value = if group.spec.uses_subject_identity() {
            subject
        } else {
            host_name.clone()
        };
        for group in &mut config.groups {
            group.key_servers.clone_from(&key_servers);
            group.key_server_identities = vec![key_server_identity()];
            group.authentication = if uses_certificate {
                AuthenticationConfig::certificate(ike_certificate_paths())
            } else {
                AuthenticationConfig::pre_shared_key("psk.key")
            };
        }
        if config.failure_mode == FailureMode::FailClosed
            && member
                .spec
                .fail_closed
                .as_ref()
                .is_none_or(|it| it.allow_clear.is_empty())
        {
            // Allow unencrypted SSH until the gateway has keys. A fail-closed gateway drops traffic
            // until then, so a failed registration would lock out the administrator.
            config.allow_clear.push(FlowEntry {
                name: Some("ssh".to_owned()),
                protocol: Some(Protocol(6)),
                source: None,
                destination: None,
                source_ports: vec![Ports(22..=22)],
                destination_ports: Vec::new(),
            });
        }
        config
            .check()
            .map_err(|it| format!("{}: {}", it.field, it.problem))?;
        notes.extend(
            gateway_config::describe_omitted_settings(group)
                .into_iter()
                .map(|note| format!("gm.yaml: {note}")),
        );
        let certificate_unit =
            uses_certificate.then(|| names::organizational_unit(namespace, group_name));
        Ok(GatewaySettings {
            config,
            host_name,
            certificate_unit,
        })
    }

    fn write_key_servers(&self, member_ca: &Ca, pre_shared_keys: &str) -> Result<(), ClusterError> {
        let ca = Ca::load_or_create(&self.directory, "ca")?;
        let admin = Subject {
            common_name: "admin",
            unit: "administrators",
            host: None,
        };
        ca.issue(
            &admin,
            &self.directory.join("admin.pem"),
            &self.directory.join("admin.key"),
        )?;
        for (name, address) in self.key_server_names_and_ips() {
            let directory = self.host_directory(&name);
            let subject = Subject {
                common_name: &name,
                unit: "key servers",
                host: Some(address.to_string()),
            };
            ca.issue(
                &subject,
                &directory.join("tls.pem"),
                &directory.join("tls.key"),
            )?;
            write_private_file(&directory.join("ca.pem"), &ca.certificate)?;
            write_private_file(&directory.join("psk.yaml"), pre_shared_keys)?;
            write_ike_credentials(
                member_ca,
                &directory,
                &key_server_identity().value,
                subject.unit,
            )?;
            load_or_create_secret(&directory.join("sealing.key"))?;
            write_yaml(
                &directory.join("keyserver.yaml"),
                &self.build_key_server_config(name, address),
            )?;
        }
        Ok(())
    }

    fn build_key_server_config(&self, name: String, address: std::net::IpAddr) -> KeyServerConfig {
        let peers = self
            .key_server_names_and_ips()
            .zip((1..=100).rev().step_by(5))
            .map(|((name, address), priority)| config::MemberConfig {
                name,
                address: Some(SocketAddr::new(address, RAFT_PORT).to_string()),
                priority,
            });
        KeyServerConfig {
            name: Some(name),
            data_directory: "/var/lib/keyserver".into(),
            sealing_key_file: "sealing.key".into(),
            priority: None,
            ike: config::IkeConfig {
                addresses: Some(vec![address]),
                port: STANDARD_IKE_PORT,
                nat_traversal_port: 4500,
            },
            identity: IdentityPattern {
                kind: IdentityKind::Fqdn,
                value: key_server_identity().value,
            },
            authentication: config::Authentication {
                pre_shared_keys_file: Some("psk.yaml".into()),
                certificate: Some(ike_certificate_paths()),
                ..Default::default()
            },
            cooperative: config::CooperativeConfig {
                listen: (address, RAFT_PORT).into(),
                domain: None,
                tls: config::PeerTls {
                    certificate_file: "tls.pem".into(),
                    key_file: "tls.key".into(),
                    trust_file: "ca.pem".into(),
                },
                initial_members: peers.collect(),
            },
            admin: config::AdminConfig {
                listen: (address, ADMIN_PORT).into(),
                address: None,
                readers: vec![crds::identity::READERS.to_owned()],
                administrators: vec!["CN=*,OU=administrators,O=getvpn".to_owned()],
                tls: config::AdminTls {
                    certificate_file: "tls.pem".into(),
                    key_file: "tls.key".into(),
                    client_trust_file: "ca.pem".into(),
                },
            },
            metrics: Some(config::MetricsConfig {
                listen: (Ipv4Addr::LOCALHOST, METRICS_PORT).into(),
                certificate_renew_before_seconds: config::default_certificate_renew_before(),
            }),
            timing: config::TimingConfig::default(),
        }
    }
}

fn key_server_identity() -> IdentityConfig {
    member_configuration::key_server_identity("site", "default")
}

fn ike_certificate_paths() -> CertificateFiles {
    CertificateFiles {
        chain_file: CHAIN_FILE.into(),
        key_file: KEY_FILE.into(),
        trust_file: GROUP_TRUST_FILE.into(),
    }
}

fn write_ike_credentials(
    ca: &Ca,
    directory: &Path,
    host_name: &str,
    unit: &str,
) -> Result<(), ClusterError> {
    let subject = Subject {
        common_name: host_name,
        unit,
        host: Some(host_name.to_owned()),
    };
    ca.issue(
        &subject,
        &directory.join(CHAIN_FILE),
        &directory.join(KEY_FILE),
    )?;
    write_private_file(&directory.join(GROUP_TRUST_FILE), &ca.certificate)
}

/// Reads a hex-encoded key from `path`. If the file does not exist, generates and saves a random
/// 32-byte key.
fn load_or_create_secret(path: &Path) -> Result<Zeroizing<String>, ClusterError> {
    if let Some(existing) = read_file_if_exists(path)? {
        return Ok(existing.trim().to_owned().into());
    }
    let secret = Zeroizing::new(hex::encode(Zeroizing::new(runtime::entropy::bytes::<32>())));
    write_private_file(path, &secret)?;
    Ok(secret)
}
