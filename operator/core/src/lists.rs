//! Lists that are the same in whatever order their items came, and lists in messages.

use std::fmt::Display;

/// The items in order, each once.
pub fn distinct<T: Ord>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    items.sort_unstable();
    items.dedup();
    items
}

/// The items as text, with `separator` between them.
pub(crate) fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let words: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    words.join(separator)
}

/// At most ten of them; `None` when there are none.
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
