//! Validation of the configuration file's values.

use std::net::IpAddr;

use crds::identity::{IdentityKind, READERS};
use crds::key_server_config::{
    CooperativeConfig, KeyServerConfig, MAX_CONNECTION_LIFETIME_SECONDS, TimingConfig,
    default_priority,
};

use super::EnvironmentSettings;
use crate::raft::InitialMember;

/// Minimum configurable lifetime of a connection between key servers, in seconds.
const MIN_CONNECTION_LIFETIME_SECS: u64 = 60;

/// A validation error: the field path and the message.
pub(super) type FieldError = (String, String);

fn fail_with_field_error<T>(
    field: impl Into<String>,
    message: impl Into<String>,
) -> Result<T, FieldError> {
    Err((field.into(), message.into()))
}

/// Settings merged from the configuration file and the environment.
pub(super) struct ResolvedSettings {
    pub(super) name: String,
    pub(super) addresses: Vec<IpAddr>,
    pub(super) priority: u8,
    /// `host:port` at which peers reach this key server's Raft listener.
    pub(super) advertised_address: String,
    pub(super) initial_members: Vec<InitialMember>,
}

/// Validates the deserialized configuration, and fills in missing values from environment
/// variables.
pub(super) fn resolve_settings(
    file: &KeyServerConfig,
    environment: &EnvironmentSettings,
) -> Result<ResolvedSettings, FieldError> {
    let (field, name) = match (&file.name, &environment.name) {
        (Some(name), _) => ("name", name.clone()),
        (None, Some(name)) => ("name (from GETVPN_NAME)", name.clone()),
        (None, None) => {
            let message = "is absent and GETVPN_NAME is not set; set one of them";
            return fail_with_field_error("name", message);
        }
    };
    check_key_server_name(field, &name)?;
    let addresses = match (&file.ike.addresses, &environment.addresses) {
        (Some(addresses), _) => addresses.clone(),
        (None, Some(text)) => parse_env_addresses(text)?,
        (None, None) => {
            let message = "is absent and GETVPN_ADDRESSES is not set; set one of them";
            return fail_with_field_error("ike.addresses", message);
        }
    };
    if addresses.is_empty() {
        let message = "is empty; name at least one address of this host";
        return fail_with_field_error("ike.addresses", message);
    }
    if file.ike.port == 0 || file.ike.port == file.ike.nat_traversal_port {
        let message = "must be non-zero and differ from natTraversalPort; the standard port is 848";
        return fail_with_field_error("ike.port", message);
    }
    if file.ike.nat_traversal_port == 0 {
        let message = "must not be 0; the standard port is 4500";
        return fail_with_field_error("ike.natTraversalPort", message);
    }
    let kinds = [IdentityKind::Fqdn, IdentityKind::KeyId, IdentityKind::DistinguishedName];
    if !kinds.contains(&file.identity.kind) || file.identity.value.is_empty() {
        let message = "must be an FQDN, a KeyID or a DistinguishedName with a value";
        return fail_with_field_error("identity", message);
    }
    if file.authentication.pre_shared_keys_file.is_none()
        && file.authentication.certificate.is_none()
    {
        let message =
            "sets neither preSharedKeysFile nor certificate; members need one of them to register";
        return fail_with_field_error("authentication", message);
    }
    for (field, patterns) in [
        ("admin.readers", &file.admin.readers),
        ("admin.administrators", &file.admin.administrators),
    ] {
        if let Some(pattern) = patterns.iter().find(|it| !it.contains('=')) {
            let message = format!(
                "`{pattern}` is not a certificate subject; use a pattern such as `{READERS}`"
            );
            return fail_with_field_error(field, message);
        }
    }
    let initial_members = resolve_initial_members(&file.cooperative)?;
    let own = initial_members.iter().find(|member| member.name == name);
    let advertised_address = match (own, &file.cooperative.domain) {
        (Some(own), _) => own.address.clone(),
        (None, Some(domain)) => {
            format_fqdn_with_port(&name, domain, file.cooperative.listen.port())
        }
        (None, None) => {
            let message = format!(
                "does not name this key server itself (`{name}`), and cooperative.domain is not set; add it, or set the domain"
            );
            return fail_with_field_error("cooperative.initialMembers", message);
        }
    };
    let priority =
        file.priority.or_else(|| own.map(|own| own.priority)).unwrap_or(default_priority());
    check_priority("priority", priority)?;
    check_timing(&file.timing)?;
    Ok(ResolvedSettings { name, addresses, priority, advertised_address, initial_members })
}

fn parse_env_addresses(text: &str) -> Result<Vec<IpAddr>, FieldError> {
    text.split(',')
        .map(str::trim)
        .filter(|part| !part.is_empty())
        .map(|part| {
            part.parse().or_else(|_| {
                let message = format!(
                    "`{part}` is not an IP address; separate multiple addresses with commas"
                );
                fail_with_field_error("ike.addresses (from GETVPN_ADDRESSES)", message)
            })
        })
        .collect()
}

fn resolve_initial_members(
    cooperative: &CooperativeConfig,
) -> Result<Vec<InitialMember>, FieldError> {
    let field = "cooperative.domain";
    if let Some(domain) = &cooperative.domain
        && (domain.is_empty() || domain.len() > 189 || domain.split('.').any(str::is_empty))
    {
        let message = format!(
            "`{domain}` is not a valid domain name; use a name such as `g-ks.namespace.svc`"
        );
        return fail_with_field_error(field, message);
    }
    let members = &cooperative.initial_members;
    if members.is_empty() || members.len() > 8 {
        let message = "must name 1 to 8 key servers";
        return fail_with_field_error("cooperative.initialMembers", message);
    }
    let mut resolved: Vec<InitialMember> = Vec::with_capacity(members.len());
    for (index, member) in members.iter().enumerate() {
        let field = format!("cooperative.initialMembers[{index}]");
        check_key_server_name(&format!("{field}.name"), &member.name)?;
        check_priority(&format!("{field}.priority"), member.priority)?;
        let address = match (&member.address, &cooperative.domain) {
            (Some(address), _) => address.clone(),
            (None, Some(domain)) => {
                format_fqdn_with_port(&member.name, domain, cooperative.listen.port())
            }
            (None, None) => {
                let message = "is absent and cooperative.domain is not set; set one of them";
                return fail_with_field_error(format!("{field}.address"), message);
            }
        };
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
        if port.is_none_or(|port| port == 0) {
            let message = format!("`{address}` is not host:port");
            return fail_with_field_error(format!("{field}.address"), message);
        }
        if resolved.iter().any(|other| other.name == member.name) {
            let message = format!("`{}` is used twice", member.name);
            return fail_with_field_error(format!("{field}.name"), message);
        }
        if resolved.iter().any(|other| other.address == address) {
            let message = format!("`{address}` is used twice");
            return fail_with_field_error(format!("{field}.address"), message);
        }
        resolved.push(InitialMember {
            name: member.name.clone(),
            address,
            priority: member.priority,
        });
    }
    Ok(resolved)
}

fn format_fqdn_with_port(name: &str, domain: &str, port: u16) -> String {
    format!("{name}.{domain}:{port}")
}

fn check_key_server_name(field: &str, name: &str) -> Result<(), FieldError> {
    let has_valid_chars =
        name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    if name.is_empty() || name.len() > 63 || !has_valid_chars {
        let message =
            format!("`{name}` is not a valid name; use 1 to 63 lower-case letters, digits and `-`");
        return fail_with_field_error(field, message);
    }
    Ok(())
}

fn check_priority(field: &str, priority: u8) -> Result<(), FieldError> {
    if (1..=100).contains(&priority) {
        return Ok(());
    }
    fail_with_field_error(field, format!("{priority} is not between 1 and 100"))
}

fn check_timing(timing: &TimingConfig) -> Result<(), FieldError> {
    let heartbeat = timing.heartbeat_milliseconds;
    let minimum = timing.election_minimum_milliseconds;
    let maximum = timing.election_maximum_milliseconds;
    if heartbeat < 10
        || minimum < heartbeat.saturating_mul(2)
        || maximum <= minimum
        || maximum > 60_000
    {
        let message = format!(
            "heartbeat {heartbeat} ms, election {minimum} to {maximum} ms: the heartbeat must be at least 10 ms, the minimum election timeout at least twice the heartbeat, and the maximum greater than the minimum and at most 60000 ms"
        );
        return fail_with_field_error("timing", message);
    }
    let lifetime = timing.connection_lifetime_seconds;
    if !(MIN_CONNECTION_LIFETIME_SECS..=MAX_CONNECTION_LIFETIME_SECONDS).contains(&lifetime) {
        let message = format!(
            "{lifetime} is not between {MIN_CONNECTION_LIFETIME_SECS} and {MAX_CONNECTION_LIFETIME_SECONDS}"
        );
        return fail_with_field_error("timing.connectionLifetimeSeconds", message);
    }
    Ok(())
}
