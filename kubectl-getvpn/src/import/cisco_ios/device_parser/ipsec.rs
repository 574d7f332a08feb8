//! Parses IPsec transform sets, profiles and global lifetimes.

use super::DeviceParser;
use crate::import::cisco_ios::device::{IpsecProfile, SaLifetimes, TransformSet};
use crate::import::cisco_ios::statement::Statement;

impl DeviceParser<'_> {
    /// Parses `crypto ipsec transform-set NAME TRANSFORM…`.
    pub(super) fn parse_transform_set(&mut self, statement: &Statement) {
        let transforms = statement.words_from(4).iter();
        let set = TransformSet {
            line: statement.line,
            transforms: transforms.map(|word| word.to_ascii_lowercase()).collect(),
        };
        self.device.transform_sets.insert(statement.word(3).to_owned(), set);
        for line in &statement.children {
            if line.starts_with(&["mode", "transport"]) {
                self.report_hint(
                    line,
                    "packets always use tunnel mode with IP header preservation",
                );
            } else if !line.word_is(0, "mode") && !line.word_is(0, "no") {
                self.report_unrecognised_command(line);
            }
        }
    }

    /// Parses a `crypto ipsec profile NAME` block.
    pub(super) fn parse_ipsec_profile(&mut self, statement: &Statement) {
        let mut profile = IpsecProfile { line: statement.line, ..IpsecProfile::default() };
        for line in &statement.children {
            if line.starts_with(&["set", "transform-set"]) {
                profile.transform_set = Some(line.word(2).to_owned());
                if line.words.len() > 3 {
                    self.report_changed_behaviour(line, "only the first transform set is imported");
                }
            } else if line.starts_with(&["set", "security-association", "lifetime"]) {
                if parse_lifetime(line, 3, &mut profile.lifetimes).is_none() {
                    self.report_unrecognised_command(line);
                }
            } else if line.starts_with(&["set", "security-association", "replay"]) {
                self.report_hint(
                    line,
                    "anti-replay settings are taken from the group's `sa ipsec`",
                );
            } else if line.starts_with(&["set", "pfs"]) {
                self.report_hint(line, "group keys are never negotiated between members");
            } else if !line.word_is(0, "description") && !line.word_is(0, "no") {
                self.report_unrecognised_command(line);
            }
        }
        self.device.ipsec_profiles.insert(statement.word(3).to_owned(), profile);
    }

    /// Parses a global `crypto ipsec security-association …` command, which applies to all groups.
    pub(super) fn parse_global_sa_setting(&mut self, statement: &Statement) {
        if statement.word_is(3, "lifetime") {
            if parse_lifetime(statement, 4, &mut self.device.lifetimes).is_none() {
                self.report_unrecognised_command(statement);
            }
        } else if statement.word_is(3, "replay") {
            if statement.word_is(4, "disable") {
                self.device.replay_disabled = true;
            }
        } else if !statement.word_is(3, "multi-sn") {
            self.report_unrecognised_command(statement);
        }
    }
}

/// Parses `seconds N`, `days N`, `kilobytes N` or `kilobytes disable` into `lifetimes`. Returns
/// `None` for other input.
fn parse_lifetime(statement: &Statement, at: usize, lifetimes: &mut SaLifetimes) -> Option<()> {
    let line = statement.line;
    let number = statement.parse_word::<i64>(at + 1);
    match statement.word(at).to_ascii_lowercase().as_str() {
        "seconds" => lifetimes.seconds = Some((line, number?)),
        "days" => lifetimes.seconds = Some((line, number?.checked_mul(86_400)?)),
        "kilobytes" if statement.word_is(at + 1, "disable") => {
            lifetimes.kilobytes = Some((line, None))
        }
        "kilobytes" => lifetimes.kilobytes = Some((line, Some(number?))),
        _ => return None,
    }
    Some(())
}
