//! The statement tree of an IOS configuration.

use std::str::FromStr;

use super::grammar::ConfigMode;

/// A configuration command, with the commands of the submode that it enters.
#[derive(Clone, Debug, Default)]
pub(super) struct Statement {
    /// One-based line number.
    pub(super) line: usize,
    /// The command's words, with abbreviated keywords expanded.
    pub(super) words: Vec<String>,
    /// The configuration mode that this command enters.
    pub(super) mode: ConfigMode,
    /// Sequence number of an ACL entry, either explicit or automatically assigned.
    pub(super) sequence: u32,
    /// The commands in this statement's submode.
    pub(super) children: Vec<Statement>,
}

impl Statement {
    /// Returns the word at `index`, or an empty string if `index` is out of range.
    pub(super) fn word(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Returns the last word. Useful for names that follow optional keywords such as `ipv4`.
    pub(super) fn last_word(&self) -> &str {
        self.words.last().map_or("", String::as_str)
    }

    /// Returns the words starting at index `from`.
    pub(super) fn words_from(&self, from: usize) -> &[String] {
        self.words.get(from..).unwrap_or_default()
    }

    /// Returns the command's line number and last word. That word names a referenced object, such
    /// as an ACL.
    pub(super) fn line_and_referenced_name(&self) -> (usize, String) {
        (self.line, self.last_word().to_owned())
    }

    /// Returns whether the word at `index` equals `keyword`, ignoring case.
    pub(super) fn word_is(&self, index: usize, keyword: &str) -> bool {
        self.word(index).eq_ignore_ascii_case(keyword)
    }

    /// Returns whether the command starts with `keywords`, ignoring case.
    pub(super) fn starts_with(&self, keywords: &[&str]) -> bool {
        keywords.iter().enumerate().all(|(index, keyword)| self.word_is(index, keyword))
    }

    /// Returns the index of the first occurrence of `keyword`.
    pub(super) fn find_keyword(&self, keyword: &str) -> Option<usize> {
        (0..self.words.len()).find(|index| self.word_is(*index, keyword))
    }

    /// Parses the word at `index`, for example as a number or an address.
    pub(super) fn parse_word<T: FromStr>(&self, index: usize) -> Option<T> {
        self.word(index).parse().ok()
    }

    /// Returns the command's text for use in notes, with possible keys and passwords redacted.
    pub(super) fn redacted_text(&self) -> String {
        const SECRET_KEYWORDS: [&str; 7] = [
            "key",
            "key-string",
            "pre-shared-key",
            "password",
            "secret",
            "passphrase",
            "community",
        ];
        let hidden = SECRET_KEYWORDS.iter().filter_map(|name| self.find_keyword(name)).min();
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
    fn statement_text_redacts_secrets() {
        for line in [
            "crypto isakmp key 6 S3cr3t address 10.0.0.1",
            "pre-shared-key local S3cr3t",
            "username u password 7 S3cr3t",
        ] {
            let statement = Statement {
                words: line.split(' ').map(str::to_owned).collect(),
                ..Statement::default()
            };
            let text = statement.redacted_text();
            assert!(!text.contains("S3cr3t") && text.ends_with('…'), "{text}");
        }
    }
}
