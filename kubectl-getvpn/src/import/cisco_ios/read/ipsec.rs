//! Parses IPsec transform sets, profiles and global lifetimes.

use super::Reader;
use crate::import::cisco_ios::device::{IpsecProfile, Lifetimes, TransformSet};
use crate::import::cisco_ios::statement::Statement;

impl Reader<'_> {
    /// Parses `crypto ipsec transform-set NAME TRANSFORM…`.
    pub(super) fn transform_set(&mut self, statement: &Statement) {
        let transforms = statement.rest(4).iter();
        let set = TransformSet {
            line: statement.line,
            transforms: transforms.map(|word| word.to_ascii_lowercase()).collect(),
        };
        self.device
            .transform_sets
            .insert(statement.word(3).to_owned(), set);
        for line in &statement.below {
            if line.starts(&["mode", "transport"]) {
                self.hint(
                    line,
                    "packets always use tunnel mode with IP header preservation",
                );
            } else if !line.is(0, "mode") && !line.is(0, "no") {
                self.not_understood(line);
            }
        }
    }

    /// Parses a `crypto ipsec profile NAME` block.
    pub(super) fn ipsec_profile(&mut self, statement: &Statement) {
        let mut profile = IpsecProfile {
            line: statement.line,
            ..IpsecProfile::default()
        };
        for line in &statement.below {
            if line.starts(&["set", "transform-set"]) {
                profile.transform_set = Some(line.word(2).to_owned());
                if line.words.len() > 3 {
                    self.changed(line, "only the first transform set is imported");
                }
            } else if line.starts(&["set", "security-association", "lifetime"]) {
                if lifetime(line, 3, &mut profile.lifetimes).is_none() {
                    self.not_understood(line);
                }
            } else if line.starts(&["set", "security-association", "replay"]) {
                self.hint(
                    line,
                    "anti-replay settings are taken from the group's `sa ipsec`",
                );
            } else if line.starts(&["set", "pfs"]) {
                self.hint(line, "group keys are never negotiated between members");
            } else if !line.is(0, "description") && !line.is(0, "no") {
                self.not_understood(line);
            }
        }
        self.device
            .ipsec_profiles
            .insert(statement.word(3).to_owned(), profile);
    }

    /// Parses a global `crypto ipsec security-association …` command, which applies to all groups.
    pub(super) fn ipsec_global(&mut self, statement: &Statement) {
        if statement.is(3, "lifetime") {
            if lifetime(statement, 4, &mut self.device.lifetimes).is_none() {
                self.not_understood(statement);
            }
        } else if statement.is(3, "replay") {
            if statement.is(4, "disable") {
                self.device.replay_disabled = true;
            }
        } else if !statement.is(3, "multi-sn") {
            self.not_understood(statement);
        }
    }
}

/// Parses `seconds N`, `days N`, `kilobytes N` or `kilobytes disable` into `lifetimes`. Returns
/// `None` for other input.
fn lifetime(statement: &Statement, at: usize, lifetimes: &mut Lifetimes) -> Option<()> {
    let (line, number) = (statement.line, statement.parse::<i64>(at + 1));
    match statement.word(at).to_ascii_lowercase().as_str() {
        "seconds" => lifetimes.seconds = Some((line, number?)),
        "days" => lifetimes.seconds = Some((line, number?.checked_mul(86_400)?)),
        "kilobytes" if statement.is(at + 1, "disable") => lifetimes.kilobytes = Some((line, None)),
        "kilobytes" => lifetimes.kilobytes = Some((line, Some(number?))),
        _ => return None,
    }
    Some(())
}
