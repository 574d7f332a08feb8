//! Validation of a member configuration.

use std::fmt;
use std::net::IpAddr;

use super::{
    FailureMode, FlowEntry, GroupConfig, IdentityConfig, IdentityKind, KeyProtocol, MemberConfig,
    NatTraversal, NetworkConfig,
};

/// Largest valid group ID.
const MAX_GROUP_ID: u32 = 2_147_483_647;

/// Maximum number of groups that one member joins.
const MAX_GROUPS: usize = 1_024;
/// Supported numbers of data path queues.
const VALID_QUEUE_COUNTS: [u8; 5] = [1, 2, 4, 8, 16];

/// A validation error in one configuration field.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidField {
    /// Path of the field, such as `groups[0].keyServers`.
    pub field: String,
    /// Description of the error and its remedy.
    pub problem: String,
}

impl InvalidField {
    /// Creates a validation error for `field`.
    pub fn new(field: impl fmt::Display, problem: impl fmt::Display) -> Self {
        Self { field: field.to_string(), problem: problem.to_string() }
    }
}

impl MemberConfig {
    /// Validates the constraints that the types cannot express.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn check(&self) -> Result<(), InvalidField> {
        check_name("name", &self.name, 63)?;
        check_interface("tunDevice", &self.tun_device)?;
        if !(1..=8).contains(&self.interfaces.len()) {
            return Err(InvalidField::new(
                "interfaces",
                format!("must list 1 to 8 interfaces, not {}", self.interfaces.len()),
            ));
        }
        for (index, interface) in self.interfaces.iter().enumerate() {
            check_interface(&format!("interfaces[{index}]"), interface)?;
            if *interface == self.tun_device {
                return Err(InvalidField::new(
                    format!("interfaces[{index}]"),
                    "is the TUN device itself; name the interface that carries the traffic",
                ));
            }
        }
        if let Some(interface) = &self.local_interface
            && !self.interfaces.contains(interface)
        {
            return Err(InvalidField::new(
                "localInterface",
                format!("`{interface}` must be one of `interfaces`"),
            ));
        }
        if self.mtu_bytes != 0 && !(1280..=9000).contains(&self.mtu_bytes) {
            return Err(InvalidField::new(
                "mtuBytes",
                format!("must be 0 (auto-detect) or 1280 to 9000, not {}", self.mtu_bytes),
            ));
        }
        if !VALID_QUEUE_COUNTS.contains(&self.packet_queues) {
            return Err(InvalidField::new(
                "packetQueues",
                format!("must be 1, 2, 4, 8 or 16, not {}", self.packet_queues),
            ));
        }
        check_identity("identity", &self.identity)?;
        check_flows("allowClear", &self.allow_clear)?;
        if self.failure_mode == FailureMode::FailOpen && !self.allow_clear.is_empty() {
            return Err(InvalidField::new(
                "allowClear",
                "has no effect with `failureMode: FailOpen`; remove one of the two",
            ));
        }
        self.network.check()?;
        if self.groups.is_empty() {
            return Err(InvalidField::new("groups", "must list at least one group to join"));
        }
        if self.groups.len() > MAX_GROUPS {
            return Err(InvalidField::new(
                "groups",
                format!("must list at most {MAX_GROUPS} groups, not {}", self.groups.len()),
            ));
        }
        let bypass = self.groups.iter().flat_map(|group| &group.bypass);
        FlowEntry::check_total_size(bypass.chain(&self.allow_clear))
            .map_err(|problem| InvalidField::new("allowClear and groups[].bypass", problem))?;
        for (index, group) in self.groups.iter().enumerate() {
            group.check(&format!("groups[{index}]"))?;
            if self.groups[..index].iter().any(|other| other.group_id == group.group_id) {
                return Err(InvalidField::new(
                    format!("groups[{index}].groupID"),
                    format!("group {} is listed twice", group.group_id),
                ));
            }
        }
        Ok(())
    }
}

impl NetworkConfig {
    fn check(&self) -> Result<(), InvalidField> {
        if self.mark == 0 {
            return Err(InvalidField::new(
                "network.mark",
                "must not be 0, which is the fwmark of unmarked packets",
            ));
        }
        if !(256..=2_000_000_000).contains(&self.routing_table) {
            return Err(InvalidField::new(
                "network.routingTable",
                "must be 256 to 2000000000; lower numbers are reserved for the system",
            ));
        }
        if !(1..=28_000).contains(&self.rule_preference) {
            return Err(InvalidField::new(
                "network.rulePreference",
                "must be 1 to 28000, before the system's main table at 32766",
            ));
        }
        Ok(())
    }
}

impl GroupConfig {
    fn check_gikev2_settings(&self, field: &str) -> Result<(), InvalidField> {
        if self.group_address.is_some() {
            return Err(InvalidField::new(
                format!("{field}.groupAddress"),
                "requires `protocol: GDOI`; G-IKEv2 identifies a group by `groupID`",
            ));
        }
        if self.key_server_identities.is_empty() {
            return Err(InvalidField::new(
                format!("{field}.keyServerIdentities"),
                "must list at least one key server identity, for example {type: FQDN, value: \"*.keyserver.getvpn\"}",
            ));
        }
        Ok(())
    }

    /// Returns an error if the group uses a setting that GDOI does not support. The setting would
    /// otherwise be silently ignored.
    fn check_gdoi_settings(&self, field: &str) -> Result<(), InvalidField> {
        let reject = |name: &str, problem: &str| {
            Err(InvalidField::new(
                format!("{field}.{name}"),
                format!("with `protocol: GDOI`, {problem}"),
            ))
        };
        let uses_psk = self.authentication.certificate.is_none();
        let identity = self.identity.as_ref().filter(|_| uses_psk);
        if identity.is_some_and(|identity| identity.kind == IdentityKind::DistinguishedName) {
            return reject(
                "identity.type",
                "use FQDN or KeyID, or remove `identity` to identify the member by its address",
            );
        }
        let mut names = self.key_server_identities.iter();
        if let Some(index) = names.position(|name| name.value.starts_with("*.")) {
            return reject(
                &format!("keyServerIdentities[{index}].value"),
                "wildcards are not supported; list each key server's identity, or none if the key servers use their addresses as identities",
            );
        }
        if self.proposals.is_some() {
            return reject(
                "proposals",
                "the member always offers all supported proposals; remove the field",
            );
        }
        if self.nat_traversal == NatTraversal::Required {
            return reject(
                "natTraversal",
                "NAT traversal cannot be Required; use Auto or Disabled",
            );
        }
        Ok(())
    }

    fn check(&self, field: &str) -> Result<(), InvalidField> {
        let scope = self.scope.as_ref();
        if let Some((local, remote)) =
            scope.and_then(|scope| crate::link::find_overlap(&scope.local, &scope.remote))
        {
            let problem = format!("{local} overlaps with {remote}");
            return Err(InvalidField::new(format!("{field}.scope"), problem));
        }
        match self.protocol {
            KeyProtocol::GIkev2 => self.check_gikev2_settings(field)?,
            KeyProtocol::Gdoi => self.check_gdoi_settings(field)?,
        }
        if self.group_id > MAX_GROUP_ID {
            return Err(InvalidField::new(
                format!("{field}.groupID"),
                format!("must be 0 to {MAX_GROUP_ID}, not {}", self.group_id),
            ));
        }
        for (index, name) in self.key_server_names.iter().enumerate() {
            let (host, port) = name.rsplit_once(':').unwrap_or_default();
            let is_host_name = (1..=254).contains(&host.len())
                && host.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
            if !is_host_name || port.parse::<std::num::NonZeroU16>().is_err() {
                return Err(InvalidField::new(
                    format!("{field}.keyServerNames[{index}]"),
                    "must be NAME:PORT, such as ks.example.com:848",
                ));
            }
        }
        let count = self.key_servers.len() + self.key_server_names.len();
        if !(1..=8).contains(&count) {
            return Err(InvalidField::new(
                format!("{field}.keyServers"),
                format!("must list 1 to 8 key servers, not {count}"),
            ));
        }
        for (index, server) in self.key_servers.iter().enumerate() {
            if server.port() == 0 || server.ip().is_unspecified() || server.ip().is_multicast() {
                return Err(InvalidField::new(
                    format!("{field}.keyServers[{index}]"),
                    format!(
                        "`{server}` is not a valid key server address; expected a value such as 192.0.2.1:848"
                    ),
                ));
            }
        }
        if let Some(identity) = &self.identity {
            check_identity(&format!("{field}.identity"), identity)?;
        }
        for (index, identity) in self.key_server_identities.iter().enumerate() {
            let field = format!("{field}.keyServerIdentities[{index}]");
            check_identity(&field, identity)?;
            if identity.kind == IdentityKind::DistinguishedName {
                return Err(InvalidField::new(
                    format!("{field}.type"),
                    "DistinguishedName is not supported for key servers; use an FQDN from the key server's certificate",
                ));
            }
        }
        if let Some(proposals) = &self.proposals
            && !(1..=8).contains(&proposals.len())
        {
            return Err(InvalidField::new(
                format!("{field}.proposals"),
                format!("must list 1 to 8 proposals, not {}", proposals.len()),
            ));
        }
        check_flows(&format!("{field}.bypass"), &self.bypass)?;
        let receivers = self.multicast_receivers.as_deref().unwrap_or_default();
        for (name, addresses, owner) in [
            ("multicastReceivers", receivers, "another member"),
            ("rekeySources", &self.rekey_sources, "a key server"),
        ] {
            let is_invalid = |address: &IpAddr| {
                address.is_multicast() || address.is_unspecified() || address.is_loopback()
            };
            if let Some(index) = addresses.iter().position(is_invalid) {
                return Err(InvalidField::new(
                    format!("{field}.{name}[{index}]"),
                    format!(
                        "`{}` is not a valid address for {owner}; expected a unicast address such as 192.0.2.7",
                        addresses[index]
                    ),
                ));
            }
        }
        let authentication = &self.authentication;
        match (&authentication.pre_shared_key_file, &authentication.certificate) {
            (Some(_), None) | (None, Some(_)) => Ok(()),
            (Some(_), Some(_)) => Err(InvalidField::new(
                format!("{field}.authentication"),
                "set preSharedKeyFile or certificate, not both",
            )),
            (None, None) => Err(InvalidField::new(
                format!("{field}.authentication"),
                "set preSharedKeyFile or certificate",
            )),
        }
    }
}

fn check_flows(field: &str, flows: &[FlowEntry]) -> Result<(), InvalidField> {
    flows.iter().enumerate().try_for_each(|(index, flow)| {
        flow.check().map_err(|problem| InvalidField::new(format!("{field}[{index}]"), problem))
    })
}

/// Validates a member name.
///
/// # Errors
/// If the name is empty, too long or contains invalid characters.
pub fn check_name(field: &str, name: &str, max_len: usize) -> Result<(), InvalidField> {
    let has_valid_chars =
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_');
    if has_valid_chars && (1..=max_len).contains(&name.len()) {
        Ok(())
    } else {
        Err(InvalidField::new(
            field,
            format!("`{name}` must be 1 to {max_len} letters, digits, `-` or `_`"),
        ))
    }
}

/// Validates the name of a protected network interface.
///
/// # Errors
/// If the name is malformed or is `lo`.
pub fn check_interface(field: &str, name: &str) -> Result<(), InvalidField> {
    let has_valid_chars =
        name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte));
    if has_valid_chars && (1..=15).contains(&name.len()) && name != "lo" {
        Ok(())
    } else {
        Err(InvalidField::new(
            field,
            format!("`{name}` is not a valid interface name (1 to 15 characters, not `lo`)"),
        ))
    }
}

fn check_identity(field: &str, identity: &IdentityConfig) -> Result<(), InvalidField> {
    if (1..=255).contains(&identity.value.len()) {
        Ok(())
    } else {
        Err(InvalidField::new(format!("{field}.value"), "must be 1 to 255 bytes long"))
    }
}
