//! Cleans up terminal logs and pasted text into plain command lines.

/// Splits text into lines as a terminal would display them. Accepts all common line endings,
/// including those of word processors.
pub(super) fn split_terminal_lines(text: &str) -> Vec<String> {
    let text = text.trim_start_matches('\u{feff}');
    // Split on `\r` only if the text contains no `\n`. Otherwise a terminal log's `\r\r\n` would
    // count as several line endings.
    let end = if text.contains('\n') { '\n' } else { '\r' };
    text.split([end, '\u{b}', '\u{2028}', '\u{2029}'])
        .map(apply_terminal_control_characters)
        .collect()
}

/// Applies a line's terminal control characters and removes pager prompts.
fn apply_terminal_control_characters(line: &str) -> String {
    let mut rendered = String::new();
    let mut characters = line.trim_end_matches('\r').chars().peekable();
    while let Some(c) = characters.next() {
        match c {
            '\u{8}' => {
                rendered.pop();
            }
            // Clear the line if a carriage return follows a pager prompt such as `--More--`. Pagers
            // use a carriage return to erase their prompt.
            '\r' if PAGER_PROMPTS.iter().any(|pager| rendered.contains(pager)) => rendered.clear(),
            '\r' => {}
            // Skip ANSI escape sequences such as `ESC [ 0 m`, which end with a letter.
            '\u{1b}' => {
                if characters.next_if_eq(&'[').is_some() {
                    characters.find(char::is_ascii_alphabetic);
                }
            }
            _ => rendered.extend(normalize_char(c)),
        }
    }
    strip_pager_prompt(&rendered)
}

/// Maps typographic characters from word processors, email or web pages back to ASCII, and drops
/// invisible characters. `\u{91}` to `\u{97}` are Windows-1252 characters that were decoded as
/// Latin-1.
fn normalize_char(c: char) -> Option<char> {
    match c {
        '\0' | '\u{7}' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => None,
        '\u{96}' | '\u{97}' | '\u{2010}'..='\u{2015}' | '\u{2212}' => Some('-'),
        '\u{93}' | '\u{94}' | '\u{201c}'..='\u{201f}' => Some('"'),
        '\u{91}' | '\u{92}' | '\u{2018}'..='\u{201b}' => Some('\''),
        _ if c.is_whitespace() && c != '\t' => Some(' '),
        _ => Some(c),
    }
}

/// Prompts that pagers print while waiting for a key press.
const PAGER_PROMPTS: [&str; 4] = ["--More--", "-- More --", "<--- More --->", "---MORE---"];

/// Strips a leading pager prompt such as `--More--`. Some terminal logs lack the backspaces that
/// would erase it.
fn strip_pager_prompt(line: &str) -> String {
    let found = PAGER_PROMPTS.iter().find_map(|pager| line.trim_start().strip_prefix(pager));
    found.map_or_else(|| line.to_owned(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalizes_typographic_characters() {
        for line in [
            "ip access\u{2011}list \u{201c}a\u{201d}",
            "ip\u{a0}access\u{96}list\u{2009}\u{93}a\u{94}",
            "\u{200b}ip access\u{2013}li\u{ad}st \"a\"",
        ] {
            assert_eq!(apply_terminal_control_characters(line), "ip access-list \"a\"", "{line:?}");
        }
    }

    #[test]
    fn removes_pager_prompts_and_control_sequences() {
        for line in [
            " --More-- \u{8}\u{8}\u{8}\u{8}\u{8}\u{8}\u{8}\u{8}\u{8}\u{8}          \u{8}\u{8}\u{8}\u{8}\u{8}\u{8}\u{8}\u{8}\u{8}\u{8} permit",
            " --More-- \r          \r permit",
            " --More--  permit",
            "\u{1b}[K permit\r",
            "<--- More ---> permit",
        ] {
            assert_eq!(apply_terminal_control_characters(line).trim(), "permit", "{line:?}");
        }
        assert_eq!(split_terminal_lines("a\rb\r"), ["a", "b", ""]);
        assert_eq!(split_terminal_lines("a\u{b}b\u{2028}c"), ["a", "b", "c"]);
        assert_eq!(split_terminal_lines("a\r\r\nb\r\n"), ["a", "b", ""]);
    }
}
