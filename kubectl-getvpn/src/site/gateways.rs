//! Generates the `gm.yaml` of a site's gateways, and compares it with the one in the directory.

use std::collections::BTreeSet;

use crds::identity::IdentityKind;
use crds::member_config::{AuthenticationConfig, FailureMode, FlowEntry, MemberConfig, Protocol};
use crds::pod::{self, STANDARD_IKE_PORT};
use crds::v1alpha1::{AuthenticationMode, ExpiredMembers, GroupMember, MulticastDelivery};
use kube::ResourceExt;
use operator_core::objects::names;
use operator_core::pods::member_configuration::order_key_servers;
use operator_core::resources::ignored_fields;
use serde_json::json;
use testbed::resources::{UNUSED_SECRET_NAME, ValidatedManifests};

use super::Site;
use super::files::read_yaml;
use super::key_servers::{ike_certificate_paths, key_server_identity};
use crate::cluster::error::ClusterError;
use crate::cluster::gateway_config;

pub(super) const GATEWAY_FILE: &str = "gm.yaml";
const UDP: Protocol = Protocol(17);
/// The fields of `gm.yaml` that can leave traffic unencrypted.
const EXPOSING_FIELDS: [&str; 6] =
    ["allowClear", "bypass", "direction", "failureMode", "interfaces", "presets"];

pub(super) struct Gateway {
    pub(super) config: MemberConfig,
    /// The configuration in the site's directory.
    previous: Option<MemberConfig>,
    pub(super) host_name: String,
    /// The organizational unit (OU) in the member's certificate. `None` if the member uses a
    /// pre-shared key.
    pub(super) certificate_unit: Option<String>,
}

impl Gateway {
    /// Names the fields in which the configuration differs from an existing one.
    pub(super) fn describe_changes(&self) -> Option<String> {
        let fields = |config: &MemberConfig| {
            let mut config = config.clone();
            // The exceptions for registrations only follow `keyServers`.
            let servers: Vec<_> = config
                .groups
                .iter()
                .flat_map(|it| &it.key_servers)
                .map(|it| Some(it.ip().into()))
                .collect();
            let mut group = config.groups.pop();
            group.iter_mut().for_each(|it| {
                it.bypass.retain(|it| {
                    it.protocol != Some(UDP)
                        || !(servers.contains(&it.source) || servers.contains(&it.destination))
                })
            });
            let objects = [json!(config), json!(group)];
            objects
                .iter()
                .flat_map(|it| it.as_object())
                .flatten()
                .map(|(name, value)| (name.clone(), value.to_string()))
                .collect::<BTreeSet<_>>()
        };
        let changed = &fields(self.previous.as_ref()?) ^ &fields(&self.config);
        let mut names: Vec<_> = changed.iter().map(|it| it.0.as_str()).collect();
        names.dedup();
        let warning = if names.iter().any(|it| EXPOSING_FIELDS.contains(it)) {
            ", so less may be encrypted"
        } else {
            ""
        };
        (!names.is_empty()).then(|| format!("`{}`{warning}", names.join("`, `")))
    }
}

/// Returns a message for each resource with fields that have no effect in a site.
pub(crate) fn describe_ignored_fields(resources: &ValidatedManifests) -> Vec<String> {
    let mut notes = Vec::new();
    for group in &resources.groups {
        let mut spec = group.spec.clone();
        spec.authentication.pre_shared_key_secret_ref.take_if(|it| it.name == UNUSED_SECRET_NAME);
        let has_interface =
            spec.key_servers.as_ref().is_some_and(|it| it.registration.interface_name.is_some());
        let keeps_expired = spec
            .authentication
            .certificate
            .as_ref()
            .is_some_and(|certificate| certificate.expired_members == ExpiredMembers::Keep);
        let advice = [
            spec.migration.is_some().then_some("; to migrate, set `direction: ReceiveOnly` until all gateways run"),
            has_interface.then_some("; instead of `interfaceName`, restrict registrations with `authorization.addresses`"),
            keeps_expired.then_some("; set `authentication.expiredMembers` in each keyserver.yaml instead"),
        ];
        let advice: String = advice.into_iter().flatten().collect();
        notes.extend(
            ignored_fields::without_kubernetes(&spec)
                .map(|it| format!("GetVpnGroup `{}`: {it}{advice}", group.name_any())),
        );
    }
    for association in &resources.security_associations {
        if association.spec.rules.iter().any(|it| it.between.is_some()) {
            notes.push(format!("SecurityAssociation `{}`: `rules.between` matches nothing without Kubernetes; name the networks", association.name_any()));
        }
    }
    for member in &resources.members {
        let ignored = match member.spec.pod_selector {
            Some(_) => Some("skipped, because it has a `podSelector`".to_owned()),
            None => ignored_fields::in_configuration_file(&member.spec),
        };
        notes.extend(ignored.map(|it| format!("GroupMember `{}`: {it}", member.name_any())));
    }
    notes
}

/// Copies the fields that do not follow from the resources.
fn keep_edits(config: &mut MemberConfig, old: MemberConfig) {
    (config.metrics, config.network, config.ike) = (old.metrics, old.network, old.ike);
    (config.control_socket, config.tun_device, config.services) =
        (old.control_socket, old.tun_device, old.services);
    for (group, old) in config.groups.iter_mut().zip(old.groups) {
        (group.multicast_receivers, group.key_server_names) =
            (old.multicast_receivers, old.key_server_names);
    }
}

impl Site {
    pub(super) fn build_gateways(
        &self,
        resources: &ValidatedManifests,
        notes: &mut BTreeSet<String>,
    ) -> Result<Vec<Gateway>, ClusterError> {
        let mut names: BTreeSet<_> =
            self.key_server_names_and_ips().map(|(name, _)| name).collect();
        let build = |member: &GroupMember| {
            let gateway = if names.insert(member.name_any()) {
                self.build_gateway(member, resources, notes)
            } else {
                Err("another host has this name; rename it".to_owned())
            };
            gateway.map_err(|problem| {
                ClusterError::Usage(format!("GroupMember `{}`: {problem}", member.name_any()))
            })
        };
        resources.members.iter().filter(|it| it.spec.pod_selector.is_none()).map(build).collect()
    }

    pub(super) fn describe_unlisted_gateways(
        &self,
        resources: &ValidatedManifests,
    ) -> impl Iterator<Item = String> {
        let unlisted = self
            .members
            .keys()
            .filter(|name| resources.members.iter().all(|it| it.name_any() != **name));
        unlisted.map(|name| format!("gateway `{name}` is not in these files, but has credentials; `site remove {name}` evicts it and revokes them"))
    }

    /// Returns a message for each gateway whose files do not match `resources`.
    pub(crate) fn describe_outdated_gateways(&self, resources: &ValidatedManifests) -> Vec<String> {
        // Files without any GroupMember have only the policy.
        let mut notes: Vec<_> = self
            .describe_unlisted_gateways(resources)
            .filter(|_| !resources.members.is_empty())
            .collect();
        match self.build_gateways(resources, &mut BTreeSet::new()) {
            Ok(gateways) => notes.extend(gateways.iter().filter_map(|it| {
                let change = match it.previous {
                    Some(_) => format!("changes {}", it.describe_changes()?),
                    None => "creates them".to_owned(),
                };
                Some(format!(
                    "the files of `{}` are outdated; `site init` {change}",
                    it.config.name
                ))
            })),
            Err(error) => notes.push(error.to_string()),
        }
        notes
    }

    fn build_gateway(
        &self,
        member: &GroupMember,
        resources: &ValidatedManifests,
        notes: &mut BTreeSet<String>,
    ) -> Result<Gateway, String> {
        let name = member.name_any();
        let group_name = &member.spec.group_ref.name;
        let namespace = member.metadata.namespace.as_deref().unwrap_or("default");
        let group = resources
            .groups
            .iter()
            .find(|it| it.name_any() == *group_name)
            .ok_or("the GetVpnGroup in `spec.groupRef` is missing from the input files")?;
        let policy = resources.build_policy(group_name).map_err(|error| error.to_string())?;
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

        let numbered = self.numbered_key_servers();
        let numbered = numbered.map(|(number, ip)| (number, (ip, STANDARD_IKE_PORT).into()));
        let key_servers = order_key_servers(numbered, None, &member.spec, &name);
        let mut config = gateway_config::build_config(member, group, group_name, &key_servers)
            .map_err(|error| error.to_string())?;
        config.control_socket = None;
        config.identity.value =
            if group.spec.uses_subject_identity() { subject } else { host_name.clone() };
        let is_source_specific = group.spec.rekey.is_source_specific();
        for group in &mut config.groups {
            group.rekey_sources.extend(self.key_servers.iter().filter(|_| is_source_specific));
            group.key_servers.clone_from(&key_servers);
            group.key_server_identities = vec![key_server_identity()];
            group.authentication = if uses_certificate {
                AuthenticationConfig::certificate(ike_certificate_paths())
            } else {
                AuthenticationConfig::pre_shared_key("psk.key")
            };
        }
        if config.failure_mode == FailureMode::FailClosed
            && member.spec.fail_closed.as_ref().is_none_or(|it| it.allow_clear.is_empty())
        {
            // Allow unencrypted SSH until the gateway has keys. A fail-closed gateway drops traffic
            // until then, so a failed registration would lock out the administrator.
            config.allow_clear.push(FlowEntry::ssh_server());
        }
        let previous = read_yaml::<MemberConfig>(&self.host_directory(&name).join(GATEWAY_FILE))
            .map_err(|it| it.to_string())?;
        if let Some(old) = previous.clone() {
            keep_edits(&mut config, old);
        }
        config.check().map_err(|it| format!("{}: {}", it.field, it.problem))?;
        if group.spec.multicast_delivery == MulticastDelivery::HeadEndReplication
            && config.groups.iter().any(|it| it.multicast_receivers.is_none())
        {
            notes.insert("for `multicastDelivery: HeadEndReplication`, list the other members under `groups[0].multicastReceivers` in each gm.yaml".to_owned());
        }
        let certificate_unit =
            uses_certificate.then(|| names::organizational_unit(namespace, group_name));
        Ok(Gateway { config, previous, host_name, certificate_unit })
    }
}
