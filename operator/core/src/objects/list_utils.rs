//! Helpers for normalizing lists and for formatting lists in messages.

use std::fmt::Display;

use serde_json::Value;

/// Iterates over a JSON array. Yields nothing if `value` is not an array.
pub fn array_items(value: &Value) -> impl Iterator<Item = &Value> + Clone {
    value.as_array().into_iter().flatten()
}

/// Returns `items` sorted and deduplicated.
pub fn sorted_unique<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    items.sort_unstable();
    items.dedup();
    items
}

/// Formats `items` and joins them with `separator`.
pub fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let strings: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    strings.join(separator)
}

/// Joins up to ten items with commas and appends a count of the rest. Returns `None` if `items` is
/// empty.
pub fn join_truncated(items: impl IntoIterator<Item = String>) -> Option<String> {
    const MAX_LISTED_ITEMS: usize = 10;
    let items: Vec<String> = items.into_iter().collect();
    let shown = join(items.iter().take(MAX_LISTED_ITEMS), ", ");
    match items.len() {
        0 => None,
        1..=MAX_LISTED_ITEMS => Some(shown),
        total => Some(format!("{shown} and {} more", total - MAX_LISTED_ITEMS)),
    }
}

/// Formats a count with the words that agree with it, such as `1 pod has` or `2 pods have`.
pub fn counted(count: impl Display, singular: &str, plural: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { singular } else { plural })
}
