//! Parses access lists and object groups.

use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net};

use super::DeviceParser;
use crate::import::cisco_ios::acl_entry;
use crate::import::cisco_ios::address;
use crate::import::cisco_ios::service;
use crate::import::cisco_ios::statement::Statement;

impl DeviceParser<'_> {
    /// Parses an ACL block, such as `ip access-list extended NAME`.
    ///
    /// Parse errors are saved for later. They are reported only if GET VPN uses the ACL, because
    /// most configurations also contain unrelated ACLs.
    pub(super) fn parse_access_list(&mut self, statement: &Statement) {
        let ipv6 = statement.word_is(0, "ipv6");
        let standard = statement.word_is(2, "standard");
        let name = statement.word(if ipv6 { 2 } else { 3 });
        let list = self.device.access_lists.entry(name.to_owned()).or_default();
        for line in &statement.children {
            let sequence = line.parse_word::<u32>(0);
            let at = usize::from(sequence.is_some());
            let read = if standard {
                acl_entry::parse_standard_acl_entry(line.line, sequence, line.words_from(at))
            } else {
                acl_entry::parse_extended_acl_entry(line.line, sequence, line.words_from(at), ipv6)
            };
            match read {
                Ok(entry) => list.entries.push(entry),
                Err(problem) => {
                    let problem = format!("`{}`: {problem}", line.redacted_text());
                    list.parse_errors.push((line.line, line.word_is(at, "permit"), problem));
                }
            }
        }
    }

    /// Parses an `object-group service NAME` block.
    pub(super) fn parse_service_group(&mut self, statement: &Statement) {
        let groups = &mut self.device.service_groups;
        let group = groups.entry(statement.word(2).to_owned()).or_default();
        for line in &statement.children {
            if line.word_is(0, "group-object") {
                group.groups.push(line.word(1).to_owned());
            } else if !line.word_is(0, "description") {
                match service::parse_services(&line.words) {
                    Ok(services) => group.items.extend(services),
                    Err(problem) => group
                        .parse_errors
                        .push((line.line, format!("`{}`: {problem}", line.redacted_text()))),
                }
            }
        }
    }

    /// Parses an `object-group network NAME` block.
    pub(super) fn parse_network_group(&mut self, statement: &Statement) {
        let groups = &mut self.device.object_groups;
        let name = statement.last_word();
        for line in statement.children.iter().filter(|it| !it.word_is(0, "description")) {
            let group = groups.entry(name.to_owned()).or_default();
            if line.word_is(0, "group-object") {
                group.groups.push(line.word(1).to_owned());
            } else if let Some(nets) = parse_networks(line) {
                group.items.extend(nets);
            } else {
                let problem = format!("`{}`: unrecognised entry", line.redacted_text());
                group.parse_errors.push((line.line, problem));
            }
        }
    }
}

/// Parses one line of a network object group into prefixes.
fn parse_networks(line: &Statement) -> Option<Vec<IpNet>> {
    let net = match line.word(0).to_ascii_lowercase().as_str() {
        "range" => {
            return address::address_range_to_prefixes(line.parse_word(1)?, line.parse_word(2)?);
        }
        "host" => line.parse_word::<IpAddr>(1)?.into(),
        "any" => address::any_address_prefix(false),
        prefix if prefix.contains('/') || line.word(1).starts_with('/') => {
            let net: Ipv4Net = format!("{prefix}{}", line.word(1)).parse().ok()?;
            net.trunc().into()
        }
        _ => address::prefix_from_netmask(line.parse_word(0)?, line.parse_word(1)?)?,
    };
    Some(vec![net])
}
