//! Which mode knows which command, and which words are short for which.

mod commands;

use commands::{Commands, GLOBAL, OF_INTERFACES, OTHERS};

/// The modes of a configuration that matter here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Mode {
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

/// A command that a mode knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Known {
    /// Its words, keywords in full.
    pub(super) words: Vec<String>,
    /// Whether nothing is missing that must follow.
    pub(super) complete: bool,
}

impl Mode {
    /// All modes.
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

    /// The mode that a command opens in this one.
    pub(super) fn opened(self, words: &[String]) -> Option<Self> {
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

    /// The command in full, if this mode knows it.
    pub(super) fn knows(self, words: &[String]) -> Option<Known> {
        let first = words.first()?;
        let known = |words: &[String]| known(self.commands(), words);
        match self {
            // A number in front is the place of an entry.
            Self::AccessList if first.parse::<u32>().is_ok() => {
                let (number, entry) = words.split_first()?;
                let mut entry = known(entry)?;
                entry.words.insert(0, number.clone());
                Some(entry)
            }
            Self::AccessList if first.eq_ignore_ascii_case("sequence") => {
                self.knows(words.get(1..)?)
            }
            Self::ObjectGroup if first.starts_with(|c: char| c.is_ascii_digit()) => Some(Known {
                words: words.to_vec(),
                complete: words.len() > 1 || !first.contains('.'),
            }),
            _ => known(words),
        }
    }
}

/// Reads a command by the commands there are.
fn known(commands: Commands, words: &[String]) -> Option<Known> {
    let first = words.first()?.chars().next()?.to_ascii_lowercase();
    let mut left: Vec<Vec<&str>> = commands
        .iter()
        .filter(|command| command.starts_with(first))
        .map(|command| command.split(' ').collect())
        .collect();
    let mut full = Vec::with_capacity(words.len());
    for (index, word) in words.iter().enumerate() {
        let here = |command: &Vec<&'static str>| command.get(index).copied();
        let lower = word.to_ascii_lowercase();
        let is_free = |command: &Vec<&'static str>| matches!(here(command), None | Some("*"));
        let exact = left.iter().filter_map(here).any(|it| it == lower);
        if !exact && left.iter().any(is_free) {
            left.retain(is_free);
            full.push(word.clone());
            continue;
        }
        let keyword = if exact {
            lower.as_str()
        } else {
            unique(&lower, left.iter().filter_map(here).filter(|it| *it != "."))?
        };
        left.retain(|command| here(command) == Some(keyword));
        full.push(keyword.to_owned());
    }
    let complete = left
        .iter()
        .any(|command| matches!(command.get(words.len()), None | Some(&".")));
    Some(Known {
        words: full,
        complete,
    })
}

/// Whether a word is one of these keywords, in any case.
pub(super) fn is_one_of(word: &str, keywords: &[&str]) -> bool {
    keywords.iter().any(|it| word.eq_ignore_ascii_case(it))
}

/// The one keyword that a word is or begins.
pub(super) fn unique<'a>(
    word: &str,
    keywords: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let mut found: Option<&'a str> = None;
    for keyword in keywords {
        let begins = keyword
            .get(..word.len())
            .is_some_and(|start| start.eq_ignore_ascii_case(word));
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

/// Whether a command of the global mode begins like this that has nothing to do with GET VPN.
pub(super) fn is_other(word: &str, on_interface: bool) -> bool {
    let word = word.to_ascii_lowercase();
    let among = |words: &str| words.split(' ').any(|it| it == word);
    among(OTHERS) && !(on_interface && among(OF_INTERFACES))
}

/// Whether a first word is one of ours or, unless it must be `exact`, short for that and for no other global command.
pub(super) fn is_ours(word: &str, exact: bool) -> bool {
    let ours = GLOBAL
        .iter()
        .filter_map(|command| command.split(' ').next());
    unique(word, ours.chain(OTHERS.split(' ')))
        .is_some_and(|keyword| !exact || keyword.len() == word.len())
}

/// Whether a command of a part of GET VPN misses what must follow, wherever it stands.
pub(super) fn wants_more(words: &[String]) -> bool {
    // A key ring takes any word as the name of a peer.
    let known: Vec<Known> = Mode::ALL
        .iter()
        .filter(|mode| **mode != Mode::Ikev2Keyring)
        .filter_map(|mode| mode.knows(words))
        .collect();
    !known.is_empty() && known.iter().all(|known| !known.complete)
}

/// Whether some mode has a command that begins like this.
pub(super) fn begins_command(words: &[String]) -> bool {
    let Some(first) = words.first() else {
        return false;
    };
    is_other(first, false)
        || is_one_of(first, &["no", "default", "exit", "end", "do", "quit"])
        || Mode::ALL
            .iter()
            .filter(|mode| **mode != Mode::ObjectGroup)
            .any(|mode| mode.knows(words).is_some())
}
