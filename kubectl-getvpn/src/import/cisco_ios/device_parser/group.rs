//! Parses `crypto gdoi group` blocks of key servers and members.

use super::DeviceParser;
use crate::import::cisco_ios::device::{
    GdoiGroupBlock, GroupIdentity, ReplayProtection, SaIpsecBlock, ServerLocalBlock,
};
use crate::import::cisco_ios::statement::Statement;

const GIKEV2_ONLY_MESSAGE: &str = "key servers use G-IKEv2 (RFC 9838) only";

impl DeviceParser<'_> {
    /// Parses a `crypto gdoi group [ipv6] NAME` block.
    pub(super) fn parse_group(&mut self, statement: &Statement) {
        let at = if statement.word_is(3, "ipv6") && statement.words.len() > 4 { 4 } else { 3 };
        let name = statement.word(at).to_owned();
        if name.is_empty() {
            return self.report_unrecognised_command(statement);
        }
        let mut group = GdoiGroupBlock {
            line: statement.line,
            name,
            command: statement.redacted_text(),
            ..GdoiGroupBlock::default()
        };
        for line in &statement.children {
            self.parse_group_line(&mut group, line);
        }
        self.device.groups.push(group);
    }

    fn parse_group_line(&mut self, group: &mut GdoiGroupBlock, line: &Statement) {
        let word = |index| line.word(index).to_ascii_lowercase();
        if let ("server", "address" | "hostname")
        | ("client", "protocol" | "rekey" | "transform-sets") =
            (word(0).as_str(), word(1).as_str())
        {
            group.client_commands.push(line.redacted_text());
            if self.keep_routers {
                // Skip this IOS command silently. With `--keep-routers`, the generated migration
                // script replaces the command.
                return;
            }
        }
        match (word(0).as_str(), word(1).as_str()) {
            ("identity", "number") if let Some(number) = line.parse_word(2) => {
                group.identity = Some(GroupIdentity::Number(number));
            }
            ("identity", "address") if let Ok(address) = line.last_word().parse() => {
                group.identity = Some(GroupIdentity::Address(address));
            }
            ("server", "local") => group.server = Some(self.parse_server_local_block(line)),
            ("server", "address") if let Ok(address) = line.last_word().parse() => {
                group.key_servers.push((line.line, address));
            }
            ("server", "hostname") => self.report_not_imported(
                line,
                "key servers must be specified by IP address; members in a cluster discover them automatically",
            ),
            ("client", "registration") if line.word_is(2, "interface") => {
                group.registration_interface = Some((line.line, line.word(3).to_owned()));
            }
            ("client", "protocol") => self.report_hint(line, "members use G-IKEv2 (RFC 9838) only"),
            ("client", "rekey" | "transform-sets") => self.report_hint(
                line,
                "members accept all supported algorithms, all of which provide authenticated encryption",
            ),
            ("client", "recovery-check") => self.report_hint(
                line,
                "members re-register automatically when they receive an unknown SPI, at most once a minute",
            ),
            ("client", "bypass-policy") => self.report_hint(
                line,
                "the member's own registration and rekey traffic always bypasses the group policy",
            ),
            ("client", _) => self.report_not_imported(line, "getvpn members have no equivalent setting"),
            ("passive", _) => group.passive = true,
            ("no", "passive") => group.passive = false,
            ("no", _) => {}
            _ => self.report_unrecognised_command(line),
        }
    }

    /// Parses a `server local` block.
    fn parse_server_local_block(&mut self, statement: &Statement) -> ServerLocalBlock {
        let mut server = ServerLocalBlock { line: statement.line, ..ServerLocalBlock::default() };
        for line in &statement.children {
            let word = |index| line.word(index).to_ascii_lowercase();
            match (word(0).as_str(), word(1).as_str()) {
                ("rekey", _) => self.parse_rekey_command(&mut server, line),
                ("no", "rekey") if line.starts_with(&["no", "rekey", "transport", "unicast"]) => {
                    server.unicast = false;
                }
                ("authorization", "address") => {
                    server.authorization_address = Some(line.line_and_referenced_name());
                }
                ("authorization", "identity") => {
                    server.authorization_identity = Some(line.line_and_referenced_name());
                }
                ("sa", "receive-only") => server.receive_only = true,
                ("sa", "ipsec") => server.associations.push(self.parse_sa_ipsec_block(line)),
                ("address", _) => server.address = line.last_word().parse().ok(),
                ("redundancy", _) => self.parse_redundancy_block(&mut server, line),
                ("registration", "interface") => self.report_not_imported(
                    line,
                    "key servers accept registrations on every interface",
                ),
                ("registration", _) => {
                    self.report_not_imported(line, "revocation lists are not fetched in this version")
                }
                ("identifier", _) => self.report_hint(
                    line,
                    "Sender-IDs are allocated jointly by the key servers; their length is set by `traffic.senderIDBits`",
                ),
                ("gikev2" | "gdoi", _) if self.keep_routers => self.report_hint(
                    line,
                    "routers register with GDOI, gateways and VMs with G-IKEv2 (RFC 9838)",
                ),
                ("gikev2", profile) if !profile.is_empty() => {
                    server.ikev2_profile = Some(line.word(1).to_owned());
                    self.report_hint(line, GIKEV2_ONLY_MESSAGE);
                }
                ("gikev2" | "gdoi", _) => self.report_hint(line, GIKEV2_ONLY_MESSAGE),
                ("pfs", _) => self.report_hint(
                    line,
                    "an eviction always replaces the keys so that the evicted member cannot decrypt later traffic",
                ),
                ("no", _) => {}
                _ => self.report_unrecognised_command(line),
            }
        }
        server
    }

    fn parse_rekey_command(&mut self, server: &mut ServerLocalBlock, line: &Statement) {
        match line.word(1).to_ascii_lowercase().as_str() {
            "transport" => server.unicast = line.word_is(2, "unicast"),
            "address" => server.rekey_address = Some(line.line_and_referenced_name()),
            "lifetime" => {
                let unit = if line.word_is(2, "days") { 86_400 } else { 1 };
                match line.parse_word::<i64>(3).and_then(|it| it.checked_mul(unit)) {
                    Some(seconds) => server.rekey_lifetime = Some((line.line, seconds)),
                    None => self.report_unrecognised_command(line),
                }
            }
            "retransmit" if let Some(period) = line.parse_word(2) => {
                let number = line.find_keyword("number").and_then(|at| line.parse_word(at + 1));
                // Default to 2 retransmissions, as IOS does.
                server.retransmit = Some((line.line, period, number.unwrap_or(2)));
                if line.find_keyword("periodic").is_some() {
                    let reason = "rekeys are not retransmitted indefinitely; unresponsive members are probed and eventually removed";
                    self.report_changed_behaviour(line, reason);
                }
            }
            "authentication" => server.signing_key = Some(line.line_and_referenced_name()),
            "algorithm" if line.starts_with(&["rekey", "algorithm", "aes", "256"]) => {}
            "algorithm" if self.keep_routers => {
                self.report_changed_behaviour(
                    line,
                    "rekeys for routers are encrypted with AES-256-CBC",
                );
            }
            "algorithm" => {
                self.report_changed_behaviour(line, "rekeys are always encrypted with AES-256-GCM")
            }
            "sig-hash" if line.word_is(3, "sha256") => {}
            "sig-hash" => {
                self.report_changed_behaviour(line, "rekeys are signed using SHA-256 (or Ed25519)")
            }
            "acknowledgement" if self.keep_routers => {
                server.standard_acknowledgements = line.word_is(2, "interoperable");
            }
            "acknowledgement" => {
                self.report_hint(line, "unicast rekeys are acknowledged as specified in RFC 9838");
            }
            _ => self.report_unrecognised_command(line),
        }
    }

    fn parse_redundancy_block(&mut self, server: &mut ServerLocalBlock, statement: &Statement) {
        server.redundancy = true;
        for line in &statement.children {
            if line.starts_with(&["local", "priority"]) {
                match line.parse_word(2) {
                    Some(priority) => server.priority = Some((line.line, priority)),
                    None => self.report_unrecognised_command(line),
                }
            } else if line.starts_with(&["peer", "address"]) {
                match line.last_word().parse().ok() {
                    Some(address) => server.peers.push(address),
                    None => self.report_unrecognised_command(line),
                }
            } else if line.word_is(0, "protocol") {
                self.report_hint(line, "key servers use Raft, whose timers need no configuration");
            } else if !line.word_is(0, "no") {
                self.report_unrecognised_command(line);
            }
        }
    }

    /// Parses an `sa ipsec NUMBER` block.
    fn parse_sa_ipsec_block(&mut self, statement: &Statement) -> SaIpsecBlock {
        let mut association = SaIpsecBlock {
            line: statement.line,
            number: statement.parse_word(2).unwrap_or(0),
            ..SaIpsecBlock::default()
        };
        for line in &statement.children {
            if line.word_is(0, "profile") {
                association.profile = Some((line.line, line.word(1).to_owned()));
            } else if line.starts_with(&["match", "address"]) {
                association.lists.push(line.line_and_referenced_name());
            } else if line.starts_with(&["no", "replay"]) {
                association.replay = Some(ReplayProtection::Disabled);
            } else if line.starts_with(&["replay", "counter"]) {
                association.replay = Some(ReplayProtection::Counter);
                self.report_hint(line, "the counter-based anti-replay window has a fixed size");
            } else if line.starts_with(&["replay", "time", "window-size"]) {
                let (at, unit) = if line.word_is(3, "msec") { (4, 1) } else { (3, 1000) };
                match line.parse_word::<i64>(at).and_then(|it| it.checked_mul(unit)) {
                    Some(window) => association.replay = Some(ReplayProtection::Time(window)),
                    None => self.report_unrecognised_command(line),
                }
            } else if line.word_is(0, "no") {
                // Ignore this negated IOS command (`no …`), because a disabled feature needs no
                // conversion.
            } else if line.word_is(0, "tag") {
                self.report_not_imported(line, "security group tags are not supported");
            } else {
                self.report_unrecognised_command(line);
            }
        }
        association
    }
}
