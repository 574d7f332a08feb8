//! Keeps the words that `CONTRIBUTING.md` bans out of pages, identifiers, comments and strings.

use std::fs;

use crate::documentation::{markdown_pages, read_files, relative_path, repo_root, strip_code};

/// Text that contains a banned word but cannot change.
const EXCEPTIONS: &[&str] = &[
    // Names from the standard library, RFC 7296 and Wireshark.
    ".octets()",
    "SignedOctets",
    "16 octet ICV",
    // Released JSON keys, metrics, alerts, log fields, message codes and public items of `crds`.
    "free_octets",
    "size_octets",
    "peer_octets",
    "sent_octets",
    "received_octets",
    "octets_sent",
    "octets_received",
    "sentOctets",
    "receivedOctets",
    "octetsSent",
    "octetsReceived",
    "keying_material_octets",
    "\"octets\"",
    "made_anew =",
    "\"stood_still\"",
    "TrafficInClear",
    "inClear",
    "GetVpnClearTraffic",
];

/// Returns the phrases in backticks in the first column of the table under "Words".
fn banned_phrases() -> Vec<String> {
    let page = fs::read_to_string(repo_root().join("CONTRIBUTING.md")).expect("readable");
    let (_, section) = page.split_once("\n## Words\n").expect("the section");
    section
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next())
        .flat_map(|cell| cell.split('`').skip(1).step_by(2))
        .map(str::to_owned)
        .collect()
}

/// Returns the phrases that occur at the start of a word of `text`. Identifiers are split into
/// words, and phrases are found across the lines of a comment.
fn find<'a>(text: &str, phrases: &'a [String]) -> Vec<&'a String> {
    let text = EXCEPTIONS.iter().fold(text.to_owned(), |text, exception| {
        text.replace(exception, ".")
    });
    let (mut words, mut previous) = (String::from(" "), ' ');
    for c in text.chars() {
        if c.is_alphabetic() {
            if !previous.is_alphabetic() || (previous.is_lowercase() && c.is_uppercase()) {
                words.push(' ');
            }
            words.push(c.to_ascii_lowercase());
        } else if !c.is_whitespace() && !"_/!".contains(c) {
            words.push('.');
        }
        previous = c;
    }
    phrases
        .iter()
        .filter(|phrase| words.contains(&format!(" {phrase}")))
        .collect()
}

#[test]
fn finds_banned_words_in_identifiers_and_comments() {
    let phrases = banned_phrases();
    for (text, phrase) in [
        ("const READ_PATIENCE: u8 = 1;", "patience"),
        ("struct ListInForce;", "in force"),
        ("/// The host stood\n/// still.", "stood still"),
        ("let octets = address.octets();", "octet"),
    ] {
        assert_eq!(find(text, &phrases), [phrase], "{text}");
    }
    assert!(find("constraint.clone(); address.octets()", &phrases).is_empty());
}

#[test]
#[ignore = "needs git"]
fn pages_and_sources_contain_no_banned_words() {
    let phrases = banned_phrases();
    let pages = markdown_pages()
        .into_iter()
        .map(|(path, text)| (path, strip_code(&text)));
    let mut sources = read_files("*.rs");
    sources.retain(|(path, _)| !path.ends_with(file!()));
    let mut violations = Vec::new();
    for (path, text) in pages.chain(sources) {
        for phrase in find(&text, &phrases) {
            violations.push(format!("{}: {phrase}", relative_path(&path)));
        }
    }
    assert!(
        violations.is_empty(),
        "see \"Words\" in CONTRIBUTING.md: {violations:#?}"
    );
}
