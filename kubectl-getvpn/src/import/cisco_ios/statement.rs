//! One command of a configuration.

use std::str::FromStr;

use super::grammar::Mode;

/// One command with the commands of the mode it opens.
#[derive(Clone, Debug, Default)]
pub(super) struct Statement {
    /// Its line, from 1.
    pub(super) line: usize,
    /// Its words, keywords in full.
    pub(super) words: Vec<String>,
    /// The mode it opens.
    pub(super) mode: Mode,
    /// Number of an entry of an access list, which may not have been written.
    pub(super) place: u32,
    /// Commands of its mode.
    pub(super) below: Vec<Statement>,
}

impl Statement {
    /// A word as written; empty when there are not so many.
    pub(super) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// The last word: names follow keywords of which some are optional, such as `ipv4`.
    pub(super) fn last(&self) -> &str {
        self.words.last().map_or("", String::as_str)
    }

    /// The words from this one on.
    pub(super) fn rest(&self, from: usize) -> &[String] {
        self.words.get(from..).unwrap_or_default()
    }

    /// Its line and the name that it ends with.
    pub(super) fn reference(&self) -> (usize, String) {
        (self.line, self.last().to_owned())
    }

    /// Whether a word is this keyword.
    pub(super) fn is(&self, index: usize, keyword: &str) -> bool {
        self.word(index).eq_ignore_ascii_case(keyword)
    }

    /// Whether the command begins with these keywords.
    pub(super) fn starts(&self, keywords: &[&str]) -> bool {
        keywords
            .iter()
            .enumerate()
            .all(|(index, keyword)| self.is(index, keyword))
    }

    /// Where a keyword is.
    pub(super) fn find(&self, keyword: &str) -> Option<usize> {
        (0..self.words.len()).find(|index| self.is(*index, keyword))
    }

    /// A word as a number or an address.
    pub(super) fn parse<T: FromStr>(&self, index: usize) -> Option<T> {
        self.word(index).parse().ok()
    }

    /// The command for a note. Whatever may be a key or a password is left out.
    pub(super) fn text(&self) -> String {
        const SECRET: [&str; 7] = [
            "key",
            "key-string",
            "pre-shared-key",
            "password",
            "secret",
            "passphrase",
            "community",
        ];
        let hidden = SECRET.iter().filter_map(|name| self.find(name)).min();
        match hidden {
            Some(at) if at + 1 < self.words.len() => {
                let shown = self.words.get(..=at).unwrap_or_default();
                format!("{} …", shown.join(" "))
            }
            _ => self.words.join(" "),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_not_part_of_a_statements_text() {
        for line in [
            "crypto isakmp key 6 S3cr3t address 10.0.0.1",
            "pre-shared-key local S3cr3t",
            "username u password 7 S3cr3t",
        ] {
            let statement = Statement {
                words: line.split(' ').map(str::to_owned).collect(),
                ..Statement::default()
            };
            let text = statement.text();
            assert!(!text.contains("S3cr3t") && text.ends_with('…'), "{text}");
        }
    }
}
