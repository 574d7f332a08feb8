//! Parses `crypto gdoi group` blocks of key servers and members.

use super::Reader;
use crate::import::cisco_ios::device::{Association, Group, GroupIdentity, Replay, Server};
use crate::import::cisco_ios::statement::Statement;

const ONLY_GIKEV2: &str = "key servers use G-IKEv2 (RFC 9838) only";

impl Reader<'_> {
    /// Parses a `crypto gdoi group [ipv6] NAME` block.
    pub(super) fn group(&mut self, statement: &Statement) {
        let at = if statement.is(3, "ipv6") && statement.words.len() > 4 {
            4
        } else {
            3
        };
        let name = statement.word(at).to_owned();
        if name.is_empty() {
            return self.not_understood(statement);
        }
        let mut group = Group {
            line: statement.line,
            name,
            command: statement.text(),
            ..Group::default()
        };
        for line in &statement.below {
            self.group_line(&mut group, line);
        }
        self.device.groups.push(group);
    }

    fn group_line(&mut self, group: &mut Group, line: &Statement) {
        let word = |index| line.word(index).to_ascii_lowercase();
        if let ("server", "address" | "hostname")
        | ("client", "protocol" | "rekey" | "transform-sets") =
            (word(0).as_str(), word(1).as_str())
        {
            group.ties.push(line.text());
            if self.for_routers {
                // No note is needed, because the generated router script replaces this command.
                return;
            }
        }
        match (word(0).as_str(), word(1).as_str()) {
            ("identity", "number") if let Some(number) = line.parse(2) => {
                group.identity = Some(GroupIdentity::Number(number));
            }
            ("identity", "address") if let Ok(address) = line.last().parse() => {
                group.identity = Some(GroupIdentity::Address(address));
            }
            ("server", "local") => group.server = Some(self.server(line)),
            ("server", "address") if let Ok(address) = line.last().parse() => {
                group.key_servers.push((line.line, address));
            }
            ("server", "hostname") => self.lost(
                line,
                "key servers must be specified by IP address; members in a cluster discover them automatically",
            ),
            ("client", "registration") if line.is(2, "interface") => {
                group.registration_interface = Some((line.line, line.word(3).to_owned()));
            }
            ("client", "protocol") => self.hint(line, "members use G-IKEv2 (RFC 9838) only"),
            ("client", "rekey" | "transform-sets") => self.hint(
                line,
                "members accept all supported algorithms, all of which provide authenticated encryption",
            ),
            ("client", "recovery-check") => self.hint(
                line,
                "members re-register automatically when they receive an unknown SPI, at most once a minute",
            ),
            ("client", "bypass-policy") => self.hint(
                line,
                "the member's own registration and rekey traffic always bypasses the group policy",
            ),
            ("client", _) => self.lost(line, "getvpn members have no equivalent setting"),
            ("passive", _) => group.passive = true,
            ("no", "passive") => group.passive = false,
            ("no", _) => {}
            _ => self.not_understood(line),
        }
    }

    /// Parses a `server local` block.
    fn server(&mut self, statement: &Statement) -> Server {
        let mut server = Server {
            line: statement.line,
            ..Server::default()
        };
        for line in &statement.below {
            let word = |index| line.word(index).to_ascii_lowercase();
            match (word(0).as_str(), word(1).as_str()) {
                ("rekey", _) => self.rekey(&mut server, line),
                ("no", "rekey") if line.starts(&["no", "rekey", "transport", "unicast"]) => {
                    server.unicast = false;
                }
                ("authorization", "address") => {
                    server.authorization_address = Some(line.reference());
                }
                ("authorization", "identity") => {
                    server.authorization_identity = Some(line.reference());
                }
                ("sa", "receive-only") => server.receive_only = true,
                ("sa", "ipsec") => server.associations.push(self.association(line)),
                ("address", _) => server.address = line.last().parse().ok(),
                ("redundancy", _) => self.redundancy(&mut server, line),
                ("registration", "interface") => self.lost(
                    line,
                    "key servers accept registrations on every interface",
                ),
                ("registration", _) => {
                    self.lost(line, "revocation lists are not fetched in this version")
                }
                ("identifier", _) => self.hint(
                    line,
                    "Sender-IDs are allocated jointly by the key servers; their length is set by `traffic.senderIDBits`",
                ),
                ("gikev2" | "gdoi", _) if self.for_routers => self.hint(
                    line,
                    "routers register with GDOI, gateways and VMs with G-IKEv2 (RFC 9838)",
                ),
                ("gikev2", profile) if !profile.is_empty() => {
                    server.ikev2_profile = Some(line.word(1).to_owned());
                    self.hint(line, ONLY_GIKEV2);
                }
                ("gikev2" | "gdoi", _) => self.hint(line, ONLY_GIKEV2),
                ("pfs", _) => self.hint(
                    line,
                    "an eviction always replaces the keys so that the evicted member cannot decrypt later traffic",
                ),
                ("no", _) => {}
                _ => self.not_understood(line),
            }
        }
        server
    }

    fn rekey(&mut self, server: &mut Server, line: &Statement) {
        match line.word(1).to_ascii_lowercase().as_str() {
            "transport" => server.unicast = line.is(2, "unicast"),
            "address" => server.rekey_address = Some(line.reference()),
            "lifetime" => {
                let unit = if line.is(2, "days") { 86_400 } else { 1 };
                match line.parse::<i64>(3).and_then(|it| it.checked_mul(unit)) {
                    Some(seconds) => server.rekey_lifetime = Some((line.line, seconds)),
                    None => self.not_understood(line),
                }
            }
            "retransmit" if let Some(period) = line.parse(2) => {
                let number = line.find("number").and_then(|at| line.parse(at + 1));
                // IOS defaults to 2 retransmissions.
                server.retransmit = Some((line.line, period, number.unwrap_or(2)));
                if line.find("periodic").is_some() {
                    let why = "rekeys are not retransmitted indefinitely; unresponsive members are probed and eventually removed";
                    self.changed(line, why);
                }
            }
            "authentication" => server.signing_key = Some(line.reference()),
            "algorithm" if line.starts(&["rekey", "algorithm", "aes", "256"]) => {}
            "algorithm" if self.for_routers => {
                self.changed(line, "rekeys for routers are encrypted with AES-256-CBC");
            }
            "algorithm" => self.changed(line, "rekeys are always encrypted with AES-256-GCM"),
            "sig-hash" if line.is(3, "sha256") => {}
            "sig-hash" => self.changed(line, "rekeys are signed using SHA-256 (or Ed25519)"),
            "acknowledgement" if self.for_routers => {
                server.standard_acknowledgements = line.is(2, "interoperable");
            }
            "acknowledgement" => {
                self.hint(
                    line,
                    "unicast rekeys are acknowledged as specified in RFC 9838",
                );
            }
            _ => self.not_understood(line),
        }
    }

    fn redundancy(&mut self, server: &mut Server, statement: &Statement) {
        server.redundancy = true;
        for line in &statement.below {
            if line.starts(&["local", "priority"]) {
                match line.parse(2) {
                    Some(priority) => server.priority = Some((line.line, priority)),
                    None => self.not_understood(line),
                }
            } else if line.starts(&["peer", "address"]) {
                match line.last().parse().ok() {
                    Some(address) => server.peers.push(address),
                    None => self.not_understood(line),
                }
            } else if line.is(0, "protocol") {
                self.hint(
                    line,
                    "key servers use Raft, whose timers need no configuration",
                );
            } else if !line.is(0, "no") {
                self.not_understood(line);
            }
        }
    }

    /// Parses an `sa ipsec NUMBER` block.
    fn association(&mut self, statement: &Statement) -> Association {
        let mut association = Association {
            line: statement.line,
            number: statement.parse(2).unwrap_or(0),
            ..Association::default()
        };
        for line in &statement.below {
            if line.is(0, "profile") {
                association.profile = Some((line.line, line.word(1).to_owned()));
            } else if line.starts(&["match", "address"]) {
                association.lists.push(line.reference());
            } else if line.starts(&["no", "replay"]) {
                association.replay = Some(Replay::Disabled);
            } else if line.starts(&["replay", "counter"]) {
                association.replay = Some(Replay::Counter);
                self.hint(
                    line,
                    "the counter-based anti-replay window has a fixed size",
                );
            } else if line.starts(&["replay", "time", "window-size"]) {
                let (at, unit) = if line.is(3, "msec") {
                    (4, 1)
                } else {
                    (3, 1000)
                };
                match line.parse::<i64>(at).and_then(|it| it.checked_mul(unit)) {
                    Some(window) => association.replay = Some(Replay::Time(window)),
                    None => self.not_understood(line),
                }
            } else if line.is(0, "no") {
                // Disabled features need no conversion.
            } else if line.is(0, "tag") {
                self.lost(line, "security group tags are not supported");
            } else {
                self.not_understood(line);
            }
        }
        association
    }
}
