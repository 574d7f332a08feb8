//! Helpers for normalizing lists and for formatting lists in messages.

use std::fmt::Display;

/// Returns `items` sorted and deduplicated.
pub fn distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    items.sort_unstable();
    items.dedup();
    items
}

/// Formats `items` and joins them with `separator`.
pub(crate) fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let words: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    words.join(separator)
}

/// Joins up to ten items with commas and appends a count of the rest. Returns `None` if `items` is
/// empty.
pub(crate) fn first_few(items: impl IntoIterator<Item = String>) -> Option<String> {
    const MOST: usize = 10;
    let items: Vec<String> = items.into_iter().collect();
    let shown = join(items.iter().take(MOST), ", ");
    match items.len() {
        0 => None,
        1..=MOST => Some(shown),
        all => Some(format!("{shown} and {} more", all - MOST)),
    }
}
