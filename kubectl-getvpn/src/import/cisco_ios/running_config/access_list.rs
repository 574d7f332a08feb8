//! Maintains ACL entries in sequence number order.

use super::RunningConfig;
use crate::import::cisco_ios::grammar::ConfigMode;
use crate::import::cisco_ios::statement::Statement;

/// Increment between automatically assigned ACL sequence numbers.
const ACL_SEQUENCE_INCREMENT: u32 = 10;

/// Parses the word at `index` as an ACL number or a sequence number.
pub(super) fn parse_number_at(words: &[String], index: usize) -> Option<u32> {
    words.get(index)?.parse().ok()
}

/// Returns the words of an ACL entry without its leading sequence number.
pub(super) fn strip_sequence_number(words: &[String]) -> &[String] {
    match words {
        [first, rest @ ..] if first.parse::<u32>().is_ok() => rest,
        _ => words,
    }
}

/// Returns whether an ACL entry is a `remark`, with or without a sequence number.
pub(super) fn is_remark(words: &[String]) -> bool {
    let mut first = words.iter().take(2);
    first.any(|word| word.eq_ignore_ascii_case("remark"))
}

impl RunningConfig {
    /// Inserts an entry into the current ACL in sequence number order.
    pub(super) fn insert_acl_entry(&mut self, line: usize, words: Vec<String>) {
        let depth = self.mode_path.len();
        let entries = &mut self.enclosing_block_at_depth(depth).children;
        let number = parse_number_at(&words, 0);
        if is_remark(&words) {
            return;
        }
        let last = entries.last().map_or(0, |entry| entry.sequence);
        let sequence = number.unwrap_or(last.saturating_add(ACL_SEQUENCE_INCREMENT));
        let at = entries.partition_point(|entry| entry.sequence <= sequence);
        // IOS releases disagree on which entry wins if two share a sequence number. Keep the
        // `permit` entry. That is the safe choice, because only `deny` lets traffic through
        // unencrypted.
        let duplicate = at.checked_sub(1).filter(|index| {
            number.is_some() && entries.get(*index).is_some_and(|entry| entry.sequence == sequence)
        });
        let permits = |words: &[String]| words.iter().take(2).any(|word| word == "permit");
        let entry = Statement { line, words, sequence, ..Statement::default() };
        match duplicate.and_then(|index| entries.get_mut(index)) {
            // Ignore exact duplicates, because a terminal log may show an ACL more than once.
            Some(existing)
                if strip_sequence_number(&existing.words)
                    == strip_sequence_number(&entry.words) => {}
            Some(existing) if permits(&existing.words) && !permits(&entry.words) => {}
            Some(existing) if !permits(&existing.words) => *existing = entry,
            _ => entries.insert(at, entry),
        }
    }

    /// Applies `ip access-list resequence NAME START STEP`.
    pub(super) fn renumber_acl_entries(&mut self, words: &[String]) {
        let [mut sequence, step] =
            [4, 5].map(|index| parse_number_at(words, index).unwrap_or(ACL_SEQUENCE_INCREMENT));
        let named =
            |it: &Statement| it.mode == ConfigMode::AccessList && it.words.last() == words.get(3);
        let lists = self.root.children.iter_mut().filter(|it| named(it));
        for entry in lists.flat_map(|list| &mut list.children) {
            if let Some(first) = entry.words.first_mut()
                && first.parse::<u32>().is_ok()
            {
                *first = sequence.to_string();
            }
            entry.sequence = sequence;
            sequence = sequence.saturating_add(step);
        }
    }
}
