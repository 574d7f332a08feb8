//! Computes the configuration changes that move a router to the new groups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::PermitAndDenyRules;
use super::commands::{self, ConfigChanges, PSK_PLACEHOLDER, wrap_in_submode};
use super::discovery::{DiscoveredRouter, RouterGroupMembership};
use crate::import::cisco_ios::convert::{ImportedGroup, group};
use crate::import::cisco_ios::device::{
    CryptoMap, Device, GdoiGroupBlock, GroupIdentity, IkePolicy,
};
use crate::import::cisco_ios::rule::AclRule;

/// Preferred priority number for the ISAKMP policy that the migration adds to a router. Another
/// number is used if this one is taken.
///
/// IOS tries lower numbers first. This number is high so that the router's other IKE peers keep
/// using their existing policies.
const FIRST_ISAKMP_POLICY_NUMBER: u32 = 848;

/// Returns whether a router's existing IKE policy can be reused with the new key servers. It must
/// use a pre-shared key, AES-256, SHA-256 and DH group 14 or 19.
pub(super) fn is_reusable_ike_policy(policy: &IkePolicy) -> bool {
    policy.pre_shared == Some(true)
        && policy.encryption.as_deref() == Some("aes 256")
        && policy.hash.as_deref() == Some("sha256")
        && matches!(policy.group, Some(14 | 19))
}

/// A router's settings for one group. Contains placeholders if the router's configuration file was
/// not provided.
struct RouterGroupConfig<'a> {
    plan: &'a ImportedGroup<'a>,
    split: &'a PermitAndDenyRules,
    group: GdoiGroupBlock,
    maps: Vec<CryptoMap>,
}

impl<'a> RouterGroupConfig<'a> {
    fn from_membership(membership: &RouterGroupMembership<'a>) -> Option<Self> {
        let plan = membership.plan;
        let split = plan.split.as_ref()?;
        let (group, maps) = match &membership.configured {
            Some((group, maps)) => {
                (GdoiGroupBlock::clone(group), maps.iter().copied().cloned().collect())
            }
            None => build_placeholder_config(plan, split),
        };
        Some(Self { plan, split, group, maps })
    }
}

fn build_placeholder_config(
    plan: &ImportedGroup<'_>,
    split: &PermitAndDenyRules,
) -> (GdoiGroupBlock, Vec<CryptoMap>) {
    let family = address_family_keyword(split.is_ipv6());
    let name = format!("<GROUP-{}>", group::identity_to_group_id(plan.identity));
    let old = plan.addresses.iter().flatten();
    let group = GdoiGroupBlock {
        command: format!("crypto gdoi group {family}{name}"),
        name,
        client_commands: old.map(|it| format!("server address ipv4 {it}")).collect(),
        ..GdoiGroupBlock::default()
    };
    let map = CryptoMap {
        name: "<MAP>".to_owned(),
        command: format!("crypto map {family}<MAP> <NUMBER> gdoi"),
        ..CryptoMap::default()
    };
    (group, vec![map])
}

/// Returns the `ipv6` keyword with a trailing space, or an empty string for IPv4.
const fn address_family_keyword(ipv6: bool) -> &'static str {
    if ipv6 { "ipv6 " } else { "" }
}

/// A builder for one router's configuration changes.
struct ChangeBuilder<'a> {
    device: &'a Device,
    /// Whether the router's configuration file was provided. If not, `device` is empty.
    has_config: bool,
    /// Names of the router's ACLs.
    acl_names: BTreeSet<String>,
    changes: ConfigChanges,
}

/// Computes the configuration changes that migrate one router. The first change enables fail-close
/// mode, so that no plaintext leaks during the migration. The last change switches to the new key
/// servers.
pub(super) fn build_router_changes(
    found: &DiscoveredRouter<'_>,
    key_servers: &[Ipv4Addr],
) -> ConfigChanges {
    let empty = Device::default();
    let device = found.device.unwrap_or(&empty);
    let mut router = ChangeBuilder {
        device,
        has_config: found.device.is_some(),
        acl_names: device.access_lists.keys().cloned().collect(),
        changes: ConfigChanges::default(),
    };
    let joined: Vec<RouterGroupConfig<'_>> =
        found.memberships.iter().filter_map(RouterGroupConfig::from_membership).collect();
    let mut by_map: BTreeMap<(&str, bool), Vec<(&PermitAndDenyRules, &CryptoMap)>> =
        BTreeMap::new();
    for it in &joined {
        for map in &it.maps {
            let entries = by_map.entry((&map.name, it.split.is_ipv6())).or_default();
            entries.push((it.split, map));
        }
    }
    for ((name, ipv6), entries) in &by_map {
        router.add_fail_close_acl(name, *ipv6, entries);
    }
    router.add_isakmp_and_replay_settings(found, key_servers);
    for it in &joined {
        for map in &it.maps {
            router.add_deny_rules_to_local_acl(it, map);
        }
        router.switch_key_servers(it, key_servers);
    }
    router.changes
}

impl ChangeBuilder<'_> {
    /// Returns an ACL name based on `desired` that is unused on the router.
    fn allocate_acl_name(&mut self, desired: &str) -> String {
        let mut name = desired.to_owned();
        let mut count = 1_usize;
        while !self.acl_names.insert(name.clone()) {
            count += 1;
            name = format!("{desired}-{count}");
        }
        name
    }

    /// Returns the entries of the local ACL that a crypto map entry refers to.
    fn local_acl_entries(&self, map: &CryptoMap) -> Vec<String> {
        let list = map.list.as_ref();
        let list = list.and_then(|(_, name)| self.device.access_lists.get(name));
        let entries = list.iter().flat_map(|list| &list.entries);
        entries.map(|entry| entry.text.clone()).collect()
    }

    /// Adds a fail-close ACL to a crypto map. The ACL applies while the router has no keys. It
    /// blocks only traffic that should be encrypted.
    fn add_fail_close_acl(
        &mut self,
        map: &str,
        ipv6: bool,
        entries: &[(&PermitAndDenyRules, &CryptoMap)],
    ) {
        let present = self.device.fail_close.get(map);
        if present.is_some_and(|it| it.active) {
            return;
        }
        let splits = || entries.iter().map(|(split, _)| *split);
        let exempt = splits().flat_map(|split| &split.exemptions);
        let exempt = exempt.filter(|rule| !splits().any(|split| split.may_encrypt(rule)));
        let registrations = splits().flat_map(|split| &split.registrations);
        let permits = splits().flat_map(|split| split.permits.iter().map(|(_, rule)| rule));
        let mut lines = match entries {
            [(_, only)] => self.local_acl_entries(only),
            _ => Vec::new(),
        };
        append_acl_entries(&mut lines, registrations.chain(exempt).chain(permits), ipv6);
        // End with `deny ... any any` to let all other traffic through. In a fail-close ACL, `deny`
        // allows plaintext and unmatched traffic is dropped.
        lines.push(format!("deny {} any any", if ipv6 { "ipv6" } else { "ip" }));
        let name = self.allocate_acl_name("GETVPN-FAIL-CLOSE");
        let mut migrate = wrap_in_submode(&commands::format_acl_header(&name, ipv6), lines);
        migrate.extend(wrap_in_submode(
            &format!("crypto map {}{map} gdoi fail-close", address_family_keyword(ipv6)),
            [format!("match address {name}"), "activate".to_owned()],
        ));
        let comment = if self.has_config {
            "Without fail-close the router sends unencrypted until it has registered again."
        } else {
            "Without fail-close the router sends unencrypted until it has registered again. Skip this if fail-close is already configured."
        };
        self.changes.add(comment, migrate, Vec::new());
    }

    /// Adds the IKE phase 1 policy, identity and pre-shared key, and disables counter-based
    /// anti-replay.
    fn add_isakmp_and_replay_settings(
        &mut self,
        found: &DiscoveredRouter<'_>,
        key_servers: &[Ipv4Addr],
    ) {
        let ike = &self.device.ike;
        if !ike.policies.iter().any(is_reusable_ike_policy) {
            let free = |number: &u32| ike.policies.iter().all(|it| it.number != *number);
            let number =
                (FIRST_ISAKMP_POLICY_NUMBER..).find(free).unwrap_or(FIRST_ISAKMP_POLICY_NUMBER);
            let policy = format!("crypto isakmp policy {number}");
            let settings =
                ["encryption aes 256", "hash sha256", "authentication pre-share", "group 14"];
            self.changes.add(
                "Add an ISAKMP policy that the new key servers accept.",
                wrap_in_submode(&policy, settings.map(str::to_owned)),
                vec![format!("no {policy}")],
            );
        }
        // Look up the router's `crypto isakmp identity` setting. If its configuration was not
        // provided, assume that it has the same setting as the old key server.
        let key_server_device = found.memberships.first().map(|it| it.plan.first_key_server().0);
        let identity = found.device.or(key_server_device).and_then(|it| it.ike.identity.as_ref());
        if let Some(identity) = identity.filter(|it| *it != "address") {
            self.changes.add(
                "Key servers identify a router by its address. This setting applies to all of the router's ISAKMP peers.",
                vec!["crypto isakmp identity address".to_owned()],
                vec![format!("crypto isakmp identity {identity}")],
            );
        }
        for table in &found.vrfs {
            let comment =
                "Add this router's new pre-shared key. The old keys are kept for rollback.";
            let each = key_servers.iter();
            if let Some(vrf) = table {
                let keyring = format!("crypto keyring GETVPN-{vrf} vrf {vrf}");
                let keys =
                    each.map(|it| format!("pre-shared-key address {it} key {PSK_PLACEHOLDER}"));
                let rollback = vec![format!("no {keyring}")];
                self.changes.add(comment, wrap_in_submode(&keyring, keys), rollback);
            } else {
                let keys =
                    each.map(|it| format!("crypto isakmp key {PSK_PLACEHOLDER} address {it}"));
                let keys: Vec<String> = keys.collect();
                let rollback = keys.iter().map(|key| format!("no {key}")).collect();
                self.changes.add(comment, keys, rollback);
            }
        }
        if !self.device.replay_disabled {
            let command = "crypto ipsec security-association replay disable";
            self.changes.add(
                "Time-based anti-replay is not available, and a single replay counter drops packets when there are several senders. This setting applies to all IPsec on the router.",
                vec![command.to_owned()],
                vec![format!("no {command}")],
            );
        }
    }

    /// Gives a crypto map entry a new local ACL. The ACL contains the router's existing entries,
    /// followed by the group's deny rules (traffic exempt from encryption).
    fn add_deny_rules_to_local_acl(&mut self, joined: &RouterGroupConfig<'_>, map: &CryptoMap) {
        let split = joined.split;
        if split.exemptions.is_empty() && split.registrations.is_empty() {
            return;
        }
        let ipv6 = split.is_ipv6();
        let mut lines = self.local_acl_entries(map);
        let rules = split.registrations.iter().chain(&split.exemptions);
        append_acl_entries(&mut lines, rules, ipv6);
        let number = group::identity_to_group_id(joined.plan.identity);
        let name = self.allocate_acl_name(&format!("GETVPN-{number}-LOCAL"));
        let list = commands::format_acl_header(&name, ipv6);
        let comment = if self.has_config {
            "List the unencrypted traffic locally, because GDOI cannot distribute deny entries."
        } else {
            "List the unencrypted traffic locally, because GDOI cannot distribute deny entries. If the crypto map already has an access list, put those entries first."
        };
        let rollback = vec![format!("no {list}")];
        self.changes.add(comment, wrap_in_submode(&list, lines), rollback);
        let old = map.list.iter().map(|(_, it)| format!("match address {it}"));
        self.changes.replace_commands(
            "Apply the new access list to the crypto map.",
            &map.command,
            &old.collect::<Vec<_>>(),
            &[format!("match address {name}")],
        );
    }

    fn switch_key_servers(&mut self, joined: &RouterGroupConfig<'_>, key_servers: &[Ipv4Addr]) {
        let mut old = joined.group.client_commands.clone();
        let mut new = Vec::new();
        let identity = joined.plan.identity;
        let number = group::identity_to_group_id(identity);
        if identity != GroupIdentity::Number(number) {
            old.push(match identity {
                GroupIdentity::Number(it) => format!("identity number {it}"),
                GroupIdentity::Address(it) => format!("identity address ipv4 {it}"),
            });
            new.push(format!("identity number {number}"));
        }
        let each = key_servers.iter();
        new.extend(each.map(|it| format!("server address ipv4 {it}")));
        let comment = if self.has_config {
            "Switch to the new key servers. They use GDOI and supply the transform, which is AES-GCM (esp-gcm)."
        } else {
            "Switch to the new key servers. They use GDOI and supply the transform, which is AES-GCM (esp-gcm): remove client protocol, client rekey and client transform-sets."
        };
        self.changes.replace_commands(comment, &joined.group.command, &old, &new);
        self.changes.groups.push(joined.group.name.clone());
    }
}

/// Appends ACL entries for the rules of one address family, skipping duplicates.
fn append_acl_entries<'a>(
    lines: &mut Vec<String>,
    rules: impl Iterator<Item = &'a AclRule>,
    ipv6: bool,
) {
    let mut known: BTreeSet<String> = lines.iter().cloned().collect();
    let rules = rules.filter(|rule| rule.source.addr().is_ipv6() == ipv6);
    let entries = rules.flat_map(commands::format_acl_entries);
    lines.extend(entries.filter(|entry| known.insert(entry.clone())));
}
