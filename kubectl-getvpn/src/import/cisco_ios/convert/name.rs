//! Generates valid, unique Kubernetes names.

use std::collections::BTreeSet;

/// Allocator that tracks the names already in use.
#[derive(Debug, Default)]
pub(super) struct NameAllocator {
    used: BTreeSet<String>,
}

impl NameAllocator {
    /// Returns an unused name derived from `desired`. The name starts with a letter, contains only
    /// lower-case letters, digits and `-`, and has at most `max_len` characters.
    pub(super) fn allocate(&mut self, desired: &str, max_len: usize) -> String {
        let base = sanitize_resource_name(desired);
        let mut candidate = truncate(&base, max_len);
        let mut number = 2_u32;
        while !self.used.insert(candidate.clone()) {
            let suffix = format!("-{number}");
            let max_base_len = max_len.saturating_sub(suffix.len());
            candidate = format!("{}{suffix}", truncate(&base, max_base_len));
            number = number.saturating_add(1);
        }
        candidate
    }
}

/// Converts `text` to a name that starts with a letter and contains only lower-case letters, digits
/// and `-`.
pub(super) fn sanitize_resource_name(text: &str) -> String {
    let mut name = String::new();
    for c in text.chars() {
        if c.is_ascii_alphanumeric() {
            name.push(c.to_ascii_lowercase());
        } else if !name.ends_with('-') && !name.is_empty() {
            name.push('-');
        }
    }
    let name = name.trim_matches('-');
    if name.starts_with(|c: char| c.is_ascii_lowercase()) {
        name.to_owned()
    } else if name.is_empty() {
        "imported".to_owned()
    } else {
        format!("g-{name}")
    }
}

fn truncate(name: &str, max_len: usize) -> String {
    let prefix: String = name.chars().take(max_len).collect();
    prefix.trim_end_matches('-').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_valid_and_unique() {
        let mut names = NameAllocator::default();
        assert_eq!(names.allocate("GDOI_Group 1", 49), "gdoi-group-1");
        assert_eq!(names.allocate("gdoi-group-1", 49), "gdoi-group-1-2");
        assert_eq!(names.allocate("101", 49), "g-101");
        assert_eq!(names.allocate("***", 49), "imported");
        assert_eq!(names.allocate(&"x".repeat(80), 49).len(), 49);
        assert_eq!(names.allocate(&"x".repeat(80), 49).len(), 49);
    }
}
