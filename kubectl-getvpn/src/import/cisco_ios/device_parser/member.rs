//! Parses a member's crypto maps and the interfaces that they are applied to.

use super::DeviceParser;
use crate::import::cisco_ios::device::{CryptoMap, FailCloseBlock, Interface};
use crate::import::cisco_ios::statement::Statement;

impl DeviceParser<'_> {
    /// Parses a `crypto map [ipv6] NAME …` command.
    pub(super) fn parse_crypto_map(&mut self, statement: &Statement) {
        let at = if statement.word_is(2, "ipv6") && statement.words.len() > 3 { 3 } else { 2 };
        let name = statement.word(at).to_owned();
        let gdoi = |index| statement.word_is(index, "gdoi") || statement.word_is(index, "gkm");
        if statement.word_is(at + 1, "local-address") {
            self.device.local_addresses.insert(name, statement.word(at + 2).to_owned());
        } else if gdoi(at + 1) && statement.word_is(at + 2, "fail-close") {
            self.parse_fail_close(name, statement);
        } else if gdoi(at + 2) {
            self.parse_gdoi_crypto_map_entry(name, statement);
        } else if statement.parse_word::<u32>(at + 1).is_some() {
            self.report_not_imported(
                statement,
                "this entry is for a point-to-point tunnel; only group members are imported",
            );
        }
    }

    fn parse_gdoi_crypto_map_entry(&mut self, name: String, statement: &Statement) {
        let mut map = CryptoMap {
            line: statement.line,
            name,
            command: statement.redacted_text(),
            ..CryptoMap::default()
        };
        for line in &statement.children {
            if line.word_is(0, "no") {
                // Ignore negated commands (`no …`). The `running_config` module has already applied
                // them.
            } else if line.starts_with(&["set", "group"]) {
                map.group = Some(line.word(2).to_owned());
            } else if line.starts_with(&["match", "address"]) {
                map.list = Some(line.line_and_referenced_name());
            } else if !line.word_is(0, "description") {
                self.report_unrecognised_command(line);
            }
        }
        self.device.crypto_maps.push(map);
    }

    fn parse_fail_close(&mut self, name: String, statement: &Statement) {
        let mut fail_close = FailCloseBlock { line: statement.line, ..FailCloseBlock::default() };
        for line in &statement.children {
            if line.word_is(0, "activate") {
                fail_close.active = true;
            } else if line.word_is(0, "no") {
                // Ignore negated commands (`no …`). The `running_config` module has already applied
                // them.
            } else if line.starts_with(&["match", "address"]) {
                fail_close.list = Some(line.line_and_referenced_name());
            } else {
                self.report_unrecognised_command(line);
            }
        }
        self.device.fail_close.insert(name, fail_close);
    }

    /// Parses an `interface NAME` block.
    pub(super) fn parse_interface(&mut self, statement: &Statement) {
        let name = statement.words_from(1).concat();
        // Strip a trailing comment. Interface names never contain `!`.
        let name = name.split('!').next().unwrap_or_default().to_owned();
        let mut interface = Interface { line: statement.line, name, ..Interface::default() };
        for line in &statement.children {
            if line.starts_with(&["crypto", "map"]) || line.starts_with(&["ipv6", "crypto", "map"])
            {
                interface.crypto_map = line.last_word().to_owned();
            } else if line.starts_with(&["vrf", "forwarding"]) {
                interface.vrf = Some((line.line, line.word(2).to_owned()));
            } else if line.starts_with(&["ip", "vrf", "forwarding"]) {
                interface.vrf = Some((line.line, line.word(3).to_owned()));
            } else if line.starts_with(&["tunnel", "protection"]) {
                interface.tunnel_protection = Some(line.line);
            } else if line.starts_with(&["ip", "address"]) && !line.word_is(4, "secondary") {
                interface.address = line.parse_word(2);
            } else if line.starts_with(&["ip", "mtu"]) {
                interface.mtu = line.parse_word(2).map(|mtu| (line.line, mtu));
            }
        }
        if interface.crypto_map.is_empty() {
            self.device.other_interfaces.push(interface);
        } else {
            self.device.interfaces.push(interface);
        }
    }
}
