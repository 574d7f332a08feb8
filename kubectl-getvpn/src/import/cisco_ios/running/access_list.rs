//! Maintains ACL entries in sequence number order.

use super::Running;
use crate::import::cisco_ios::grammar::Mode;
use crate::import::cisco_ios::statement::Statement;

/// Increment between automatically assigned ACL sequence numbers.
const STEP: u32 = 10;

/// Parses the word at `index` as an ACL number or a sequence number.
pub(super) fn number_at(words: &[String], index: usize) -> Option<u32> {
    words.get(index)?.parse().ok()
}

/// Returns the words of an ACL entry without its leading sequence number.
pub(super) fn unnumbered(words: &[String]) -> &[String] {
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

impl Running {
    /// Inserts an entry into the current ACL in sequence number order.
    pub(super) fn entry(&mut self, line: usize, words: Vec<String>) {
        let depth = self.open.len();
        let below = &mut self.at(depth).below;
        let number = number_at(&words, 0);
        if is_remark(&words) {
            return;
        }
        let last = below.last().map_or(0, |entry| entry.place);
        let place = number.unwrap_or(last.saturating_add(STEP));
        let at = below.partition_point(|entry| entry.place <= place);
        // On a duplicate sequence number, some IOS releases replace the entry and others reject the
        // new entry. To be safe in both cases, keep `permit` entries in preference to `deny`
        // entries.
        let same = at.checked_sub(1).filter(|index| {
            number.is_some() && below.get(*index).is_some_and(|entry| entry.place == place)
        });
        let permits = |words: &[String]| words.iter().take(2).any(|word| word == "permit");
        let entry = Statement {
            line,
            words,
            place,
            ..Statement::default()
        };
        match same.and_then(|index| below.get_mut(index)) {
            // Ignore exact duplicates, because a terminal log may show an ACL more than once.
            Some(present) if unnumbered(&present.words) == unnumbered(&entry.words) => {}
            Some(present) if permits(&present.words) && !permits(&entry.words) => {}
            Some(present) if !permits(&present.words) => *present = entry,
            _ => below.insert(at, entry),
        }
    }

    /// Applies `ip access-list resequence NAME START STEP`.
    pub(super) fn resequence(&mut self, words: &[String]) {
        let [mut place, step] = [4, 5].map(|index| number_at(words, index).unwrap_or(STEP));
        let named = |it: &Statement| it.mode == Mode::AccessList && it.words.last() == words.get(3);
        let lists = self.root.below.iter_mut().filter(|it| named(it));
        for entry in lists.flat_map(|list| &mut list.below) {
            if let Some(first) = entry.words.first_mut()
                && first.parse::<u32>().is_ok()
            {
                *first = place.to_string();
            }
            entry.place = place;
            place = place.saturating_add(step);
        }
    }
}
