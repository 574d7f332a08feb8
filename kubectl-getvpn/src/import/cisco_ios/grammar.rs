//! The IOS command grammar: the commands of each configuration mode, and keyword abbreviations.

mod commands;

use commands::{
    CommandPatterns, GLOBAL_COMMANDS, NON_GETVPN_INTERFACE_KEYWORDS, NON_GETVPN_KEYWORDS,
};

/// The IOS configuration modes that are relevant to GET VPN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ConfigMode {
    #[default]
    Global,
    Group,
    ServerLocal,
    SaIpsec,
    Redundancy,
    Identifier,
    IsakmpPolicy,
    Ikev2Proposal,
    Ikev2Profile,
    Ikev2Keyring,
    TransformSet,
    IpsecProfile,
    CryptoMap,
    AccessList,
    ObjectGroup,
    CryptoIdentity,
    Interface,
}

/// An IOS command that matches one of the known command patterns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MatchedCommand {
    /// The command's words, with abbreviated keywords expanded.
    pub(super) words: Vec<String>,
    /// Whether all required arguments are present.
    pub(super) complete: bool,
}

impl ConfigMode {
    const ALL: [Self; 17] = [
        Self::Global,
        Self::Group,
        Self::ServerLocal,
        Self::SaIpsec,
        Self::Redundancy,
        Self::Identifier,
        Self::IsakmpPolicy,
        Self::Ikev2Proposal,
        Self::Ikev2Profile,
        Self::Ikev2Keyring,
        Self::TransformSet,
        Self::IpsecProfile,
        Self::CryptoMap,
        Self::AccessList,
        Self::ObjectGroup,
        Self::CryptoIdentity,
        Self::Interface,
    ];

    /// Returns the IOS submode that a command enters, if any. `self` is the current mode.
    pub(super) fn submode_entered_by(self, words: &[String]) -> Option<Self> {
        let word = |index: usize| words.get(index).map_or("", String::as_str);
        let mode = match (self, word(0), word(1), word(2)) {
            (Self::Global, "crypto", "gdoi" | "gkm", "group") => Self::Group,
            (Self::Global, "crypto", "isakmp", "policy") => Self::IsakmpPolicy,
            (Self::Global, "crypto", "ikev2", "proposal") => Self::Ikev2Proposal,
            (Self::Global, "crypto", "ikev2", "profile") => Self::Ikev2Profile,
            (Self::Global, "crypto", "ikev2", "keyring") => Self::Ikev2Keyring,
            (Self::Global, "crypto", "ipsec", "transform-set") => Self::TransformSet,
            (Self::Global, "crypto", "ipsec", "profile") => Self::IpsecProfile,
            (Self::Global, "crypto", "map", _) if !words.iter().any(|it| it == "local-address") => {
                Self::CryptoMap
            }
            (Self::Global, "crypto", "identity", _) => Self::CryptoIdentity,
            (Self::Global, "ip", "access-list", "extended" | "standard") => Self::AccessList,
            (Self::Global, "ipv6", "access-list", _) => Self::AccessList,
            (Self::Global, "object-group", ..) => Self::ObjectGroup,
            (Self::Global, "interface", ..) => Self::Interface,
            (Self::Group, "server", "local", _) => Self::ServerLocal,
            (Self::ServerLocal, "sa", "ipsec", _) => Self::SaIpsec,
            (Self::ServerLocal, "redundancy", ..) => Self::Redundancy,
            (Self::ServerLocal, "identifier", ..) => Self::Identifier,
            _ => return None,
        };
        Some(mode)
    }

    /// Matches `words` against this mode's commands, expanding abbreviated keywords.
    pub(super) fn match_command(self, words: &[String]) -> Option<MatchedCommand> {
        let first = words.first()?;
        let known = |words: &[String]| match_patterns(self.commands(), words);
        match self {
            // Treat a leading number as the ACL entry's sequence number, and match the remaining
            // words.
            Self::AccessList if first.parse::<u32>().is_ok() => {
                let (number, entry) = words.split_first()?;
                let mut entry = known(entry)?;
                entry.words.insert(0, number.clone());
                Some(entry)
            }
            Self::AccessList if first.eq_ignore_ascii_case("sequence") => {
                self.match_command(words.get(1..)?)
            }
            Self::ObjectGroup if first.starts_with(|c: char| c.is_ascii_digit()) => {
                Some(MatchedCommand {
                    words: words.to_vec(),
                    complete: words.len() > 1 || !first.contains('.'),
                })
            }
            _ => known(words),
        }
    }
}

/// Matches `words` against a list of command patterns, expanding abbreviated keywords.
fn match_patterns(commands: CommandPatterns, words: &[String]) -> Option<MatchedCommand> {
    let first = words.first()?.chars().next()?.to_ascii_lowercase();
    let mut candidates: Vec<Vec<&str>> = commands
        .iter()
        .filter(|command| command.starts_with(first))
        .map(|command| command.split(' ').collect())
        .collect();
    let mut expanded = Vec::with_capacity(words.len());
    for (index, word) in words.iter().enumerate() {
        let pattern_word = |command: &Vec<&'static str>| command.get(index).copied();
        let lower = word.to_ascii_lowercase();
        let is_wildcard =
            |command: &Vec<&'static str>| matches!(pattern_word(command), None | Some("*"));
        let exact = candidates.iter().filter_map(pattern_word).any(|it| it == lower);
        if !exact && candidates.iter().any(is_wildcard) {
            candidates.retain(is_wildcard);
            expanded.push(word.clone());
            continue;
        }
        let keyword = if exact {
            lower.as_str()
        } else {
            expand_keyword(
                &lower,
                candidates.iter().filter_map(pattern_word).filter(|it| *it != "."),
            )?
        };
        candidates.retain(|command| pattern_word(command) == Some(keyword));
        expanded.push(keyword.to_owned());
    }
    let complete =
        candidates.iter().any(|command| matches!(command.get(words.len()), None | Some(&".")));
    Some(MatchedCommand { words: expanded, complete })
}

/// Returns whether `word` equals one of `keywords`, ignoring case.
pub(super) fn matches_any_keyword(word: &str, keywords: &[&str]) -> bool {
    keywords.iter().any(|it| word.eq_ignore_ascii_case(it))
}

/// Returns the keyword that `word` equals or unambiguously abbreviates.
pub(super) fn expand_keyword<'a>(
    word: &str,
    keywords: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let mut found: Option<&'a str> = None;
    for keyword in keywords {
        let begins =
            keyword.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
        if !begins || word.is_empty() {
            continue;
        }
        if keyword.len() == word.len() {
            return Some(keyword);
        }
        match found {
            Some(other) if other != keyword => return None,
            _ => found = Some(keyword),
        }
    }
    found
}

/// Returns whether `word` starts a global command that is unrelated to GET VPN.
pub(super) fn is_non_getvpn_command(word: &str, on_interface: bool) -> bool {
    let word = word.to_ascii_lowercase();
    let among = |words: &str| words.split(' ').any(|it| it == word);
    among(NON_GETVPN_KEYWORDS) && !(on_interface && among(NON_GETVPN_INTERFACE_KEYWORDS))
}

/// Returns whether a known top-level IOS command starts with `word`. If `exact` is false, `word`
/// may be an unambiguous abbreviation.
pub(super) fn is_global_keyword(word: &str, exact: bool) -> bool {
    let getvpn_keywords = GLOBAL_COMMANDS.iter().filter_map(|command| command.split(' ').next());
    expand_keyword(word, getvpn_keywords.chain(NON_GETVPN_KEYWORDS.split(' ')))
        .is_some_and(|keyword| !exact || keyword.len() == word.len())
}

/// Returns whether a known GET VPN command lacks required arguments. Returns `false` if the command
/// is complete in at least one IOS configuration mode.
pub(super) fn is_incomplete_command(words: &[String]) -> bool {
    // Do not match against `crypto ikev2 keyring` subcommands. A truncated `peer address` line
    // would match the keyring's `peer NAME` and look complete.
    let matched: Vec<MatchedCommand> = ConfigMode::ALL
        .iter()
        .filter(|mode| **mode != ConfigMode::Ikev2Keyring)
        .filter_map(|mode| mode.match_command(words))
        .collect();
    !matched.is_empty() && matched.iter().all(|matched| !matched.complete)
}

/// Returns whether `words` is the start of a known command in any IOS configuration mode.
pub(super) fn is_command_start(words: &[String]) -> bool {
    let Some(first) = words.first() else {
        return false;
    };
    is_non_getvpn_command(first, false)
        || matches_any_keyword(first, &["no", "default", "exit", "end", "do", "quit"])
        || ConfigMode::ALL
            .iter()
            .filter(|mode| **mode != ConfigMode::ObjectGroup)
            .any(|mode| mode.match_command(words).is_some())
}
