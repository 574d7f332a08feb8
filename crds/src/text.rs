//! Formats untrusted text and long error lists for messages.

use std::fmt::Display;

/// Maximum number of errors that [`join_errors`] includes.
const MAX_LISTED_ERRORS: usize = 100;
/// Number of bytes that [`to_single_line`] keeps at each end of a long text.
const BYTES_KEPT_AT_EACH_END: usize = 1024;

/// Escapes line breaks and other control characters. If `text` is longer than 2 KiB, replaces its
/// middle with an ellipsis.
#[must_use]
pub fn to_single_line(text: &str) -> String {
    let parts = if text.len() > 2 * BYTES_KEPT_AT_EACH_END {
        let head = &text[..text.floor_char_boundary(BYTES_KEPT_AT_EACH_END)];
        [head, "…", &text[text.ceil_char_boundary(text.len() - BYTES_KEPT_AT_EACH_END)..]]
    } else {
        [text, "", ""]
    };
    let mut line = String::new();
    for character in parts.into_iter().flat_map(str::chars) {
        if character.is_control() {
            line.extend(character.escape_debug());
        } else {
            line.push(character);
        }
    }
    line
}

/// Formats each error as one line and joins the lines with `separator`. After 100 errors, ends the
/// list with "and N more errors".
pub fn join_errors(errors: &[impl Display], separator: &str) -> String {
    let listed = errors.iter().take(MAX_LISTED_ERRORS);
    let mut lines: Vec<_> = listed.map(|error| to_single_line(&error.to_string())).collect();
    if errors.len() > MAX_LISTED_ERRORS {
        lines.push(format!("and {} more errors", errors.len() - MAX_LISTED_ERRORS));
    }
    lines.join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped_and_long_text_keeps_both_ends() {
        assert_eq!(to_single_line("\"ö\"\n\x1b[31m"), r#""ö"\n\u{1b}[31m"#);
        let line = to_single_line(&format!("field {} remedy", "€".repeat(100_000)));
        assert!(line.starts_with("field €") && line.ends_with("€ remedy") && line.len() < 2_100);
    }

    #[test]
    fn long_error_list_is_truncated() {
        assert_eq!(join_errors(&[1, 2], "; "), "1; 2");
        let text = join_errors(&(1..=5_000).collect::<Vec<_>>(), "; ");
        assert!(text.ends_with("; 100; and 4900 more errors"), "{text}");
    }
}
