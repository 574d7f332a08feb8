//! Parses IKE policies, proposals, keys and identities. Pre-shared keys are detected but their
//! values are never stored.

use std::net::Ipv4Addr;

use super::DeviceParser;
use crate::import::cisco_ios::device::{CryptoIdentity, DeadPeerDetectionSettings, IkePolicy};
use crate::import::cisco_ios::statement::Statement;

/// The first priority number that the importer assigns to IKEv2 proposals.
///
/// IOS gives priority numbers to ISAKMP policies, but not to IKEv2 proposals. Lower numbers are
/// tried first, so this high value puts the proposals after the ISAKMP policies.
const IKEV2_PROPOSAL_BASE_PRIORITY: u32 = 100_000;

/// Returns the peer in `crypto isakmp key KEY address ADDRESS [MASK]`, or `None` if the key applies
/// to a whole network.
fn parse_psk_peer_address(statement: &Statement) -> Option<Ipv4Addr> {
    // Find the last `address` keyword. An earlier occurrence could be the text of the pre-shared
    // key.
    let at = (4..statement.words.len()).rfind(|at| statement.word_is(*at, "address"))?;
    let address: Ipv4Addr = statement.parse_word(at + 1)?;
    let mask = statement.parse_word(at + 2).unwrap_or(Ipv4Addr::BROADCAST);
    (mask.is_broadcast() && !address.is_unspecified()).then_some(address)
}

impl DeviceParser<'_> {
    /// Parses a `crypto isakmp …` command.
    pub(super) fn parse_isakmp_command(&mut self, statement: &Statement) {
        match statement.word(2).to_ascii_lowercase().as_str() {
            "policy" => self.parse_isakmp_policy(statement),
            "key" => {
                self.device.ike.pre_shared_key_lines.push(statement.line);
                self.device.ike.peers.extend(parse_psk_peer_address(statement));
            }
            "identity" => {
                self.device.ike.identity = Some(statement.word(3).to_ascii_lowercase());
            }
            "keepalive" => self.parse_keepalive(statement),
            "profile" => self.report_not_imported(
                statement,
                "ISAKMP profiles are not supported; all registration settings are in the GetVpnGroup",
            ),
            "invalid-spi-recovery" => self.report_hint(
                statement,
                "not needed: members re-register automatically when they receive an unknown SPI",
            ),
            // Ignore unhandled `crypto isakmp` subcommands, such as `enable`, `nat`,
            // `aggressive-mode` and `fragmentation`.
            _ => {}
        }
    }

    fn parse_isakmp_policy(&mut self, statement: &Statement) {
        let mut policy = IkePolicy {
            line: statement.line,
            number: statement.parse_word(3).unwrap_or(IKEV2_PROPOSAL_BASE_PRIORITY),
            // Default to certificate authentication, as IOS does.
            pre_shared: Some(false),
            ..IkePolicy::default()
        };
        for line in &statement.children {
            let rest = || line.words_from(1).join(" ").to_ascii_lowercase();
            match line.word(0).to_ascii_lowercase().as_str() {
                "encr" | "encryption" => policy.encryption = Some(rest()),
                "hash" => policy.hash = Some(rest()),
                "authentication" => match rest().as_str() {
                    "pre-share" => policy.pre_shared = Some(true),
                    "rsa-sig" | "ecdsa-sig" => policy.pre_shared = Some(false),
                    _ => self.report_not_imported(
                        line,
                        "members can authenticate only by certificate or by pre-shared key",
                    ),
                },
                "group" => policy.group = line.parse_word(1),
                "lifetime" => policy.lifetime = line.parse_word(1),
                "no" => {}
                _ => self.report_unrecognised_command(line),
            }
        }
        self.device.ike.policies.push(policy);
    }

    /// Parses a `crypto ikev2 proposal NAME` block. IOS offers every combination of the listed
    /// algorithms, but only the first on each line is imported.
    pub(super) fn parse_ikev2_proposal(&mut self, statement: &Statement) {
        let mut policy = IkePolicy {
            line: statement.line,
            number: IKEV2_PROPOSAL_BASE_PRIORITY
                .saturating_add(u32::try_from(statement.line).unwrap_or(0)),
            ..IkePolicy::default()
        };
        for line in &statement.children {
            let first = || Some(line.word(1).to_ascii_lowercase());
            match line.word(0).to_ascii_lowercase().as_str() {
                "encryption" => policy.encryption = first(),
                "prf" => policy.hash = first(),
                "integrity" => policy.hash = policy.hash.take().or_else(first),
                "group" => policy.group = line.parse_word(1),
                "no" => {}
                _ => self.report_unrecognised_command(line),
            }
        }
        self.device.ike.policies.push(policy);
    }

    /// Parses the members' authentication method from a `crypto ikev2 profile NAME` block.
    pub(super) fn parse_ikev2_profile(&mut self, statement: &Statement) {
        let mut remote = statement
            .children
            .iter()
            .filter(|line| line.starts_with(&["authentication", "remote"]));
        let Some(line) = remote.next_back() else {
            return;
        };
        let ike = &mut self.device.ike;
        let pre_shared = line.word_is(2, "pre-share");
        if pre_shared {
            ike.pre_shared_key_lines.push(line.line);
        }
        ike.profiles.insert(statement.word(3).to_owned(), pre_shared);
    }

    /// Records the lines with pre-shared keys in a `crypto ikev2 keyring NAME` block.
    pub(super) fn parse_ikev2_keyring(&mut self, statement: &Statement) {
        for line in &statement.children {
            if line.word_is(0, "pre-shared-key") {
                self.device.ike.pre_shared_key_lines.push(line.line);
            }
        }
    }

    /// Parses `crypto isakmp keepalive SECONDS [RETRY] [periodic | on-demand]`.
    fn parse_keepalive(&mut self, statement: &Statement) {
        let Some(seconds) = statement.parse_word(3) else {
            return self.report_unrecognised_command(statement);
        };
        self.device.ike.keepalive = Some(DeadPeerDetectionSettings {
            line: statement.line,
            seconds,
            retry: statement.parse_word(4),
            periodic: statement.find_keyword("periodic").is_some(),
        });
    }

    /// Parses a `crypto identity NAME` block.
    pub(super) fn parse_crypto_identity(&mut self, statement: &Statement) {
        let mut identity = CryptoIdentity::default();
        for line in &statement.children {
            if line.word_is(0, "dn") {
                let subject = line.words_from(1).join(" ");
                let attributes = subject.split(',').filter(|it| it.contains('='));
                identity.attributes.extend(attributes.map(|it| it.trim().to_owned()));
            } else if line.word_is(0, "fqdn") {
                identity.domain = Some(line.word(1).to_owned());
            } else if !line.word_is(0, "no") && !line.word_is(0, "description") {
                self.report_unrecognised_command(line);
            }
        }
        self.device.identities.insert(statement.word(2).to_owned(), identity);
    }
}
