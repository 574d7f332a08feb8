//! Canonical names for configuration blocks and interfaces.

use crate::import::cisco_ios::grammar::ConfigMode;

/// Returns the words that identify an IOS configuration block, such as the name in `interface
/// NAME`. A later command with the same mode and identifier reopens that block.
pub(super) fn config_block_id(mode: ConfigMode, words: &[String]) -> Vec<String> {
    let tail = |from: usize| words.get(from..).unwrap_or_default().to_vec();
    match mode {
        // Drop the first three words, because `crypto gdoi group` and `crypto gkm group` are
        // synonyms.
        ConfigMode::Group => tail(3),
        ConfigMode::Interface => vec![canonical_interface_name(&tail(1).concat())],
        ConfigMode::TransformSet => tail(3).into_iter().take(1).collect(),
        ConfigMode::CryptoMap => {
            let map: Vec<String> = tail(2).into_iter().filter(|word| word != "ipv6").collect();
            let fail_close = map.iter().any(|word| word == "fail-close");
            map.into_iter().take(if fail_close { 3 } else { 2 }).collect()
        }
        _ => words.to_vec(),
    }
}

/// Normalises an interface name to the first two letters of its type plus its number, such as
/// `gi0/1`.
pub(in crate::import::cisco_ios) fn canonical_interface_name(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    let digits = name.find(|c: char| c.is_ascii_digit()).unwrap_or(name.len());
    let (kind, number) = name.split_at(digits);
    let kind: String = kind.chars().filter(|c| !c.is_whitespace()).take(2).collect();
    format!("{kind}{number}")
}
