//! Generates a chart's values table from the comments in `values.yaml`.
//!
//! The file is parsed line by line, because a YAML parser would drop the comments. Every key must
//! have a comment or be nested under a commented key.

use anyhow::{Result, bail};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ValueEntry {
    /// Dotted key path, such as `operator.image.tag`.
    pub(crate) path: String,
    /// Default value as written. Empty for a map whose keys are listed separately.
    pub(crate) default: String,
    /// Text of the comment above the key.
    pub(crate) description: String,
}

/// Parses the documented values from the text of a `values.yaml`.
pub(crate) fn parse(text: &str) -> Result<Vec<ValueEntry>> {
    let mut entries: Vec<ValueEntry> = Vec::new();
    let mut parents: Vec<(usize, String)> = Vec::new();
    let mut comment: Vec<String> = Vec::new();
    // A commented map whose keys have no comments becomes a single table row.
    let mut map_indent: Option<usize> = None;
    for (number, line) in text.lines().enumerate() {
        let indent = line.len() - line.trim_start().len();
        let content = line.trim();
        if content.is_empty() {
            comment.clear();
            continue;
        }
        if let Some(words) = content.strip_prefix('#') {
            comment.push(words.trim().to_owned());
            map_indent = None;
            continue;
        }
        let Some((key, default)) = content.split_once(':') else {
            bail!("values.yaml:{}: expected a key or a comment", number + 1);
        };
        let default = default.trim().to_owned();
        if map_indent.is_some_and(|from| indent > from && comment.is_empty()) {
            append(&mut entries, key, &default);
            continue;
        }
        while parents.last().is_some_and(|(at, _)| *at >= indent) {
            parents.pop();
        }
        let mut path: Vec<&str> = parents.iter().map(|(_, name)| name.as_str()).collect();
        path.push(key);
        let path = path.join(".");
        if comment.is_empty() && !default.is_empty() {
            bail!("values.yaml:{}: `{path}` has no comment", number + 1);
        }
        if !comment.is_empty() {
            entries.push(ValueEntry {
                path,
                default: default.clone(),
                description: comment.join(" "),
            });
        }
        map_indent = (default.is_empty() && !comment.is_empty()).then_some(indent);
        comment.clear();
        if default.is_empty() {
            parents.push((indent, key.to_owned()));
        }
    }
    Ok(entries)
}

/// Adds a nested value to the default of the entry it belongs to.
fn append(entries: &mut [ValueEntry], key: &str, default: &str) {
    if let Some(entry) = entries.last_mut() {
        if default.is_empty() {
            entry.default.push_str(&format!("{key}: "));
        } else {
            entry.default.push_str(&format!("{key}: {default}; "));
        }
    }
}

/// Renders `entries` as a Markdown table.
pub(crate) fn render_table(entries: &[ValueEntry]) -> String {
    let mut text = String::from("| Value | Default | Meaning |\n|---|---|---|\n");
    for entry in entries {
        let default = entry.default.trim_end_matches("; ").trim();
        let default = if default.is_empty() { String::new() } else { format!("`{default}`") };
        text.push_str(&format!(
            "| `{}` | {default} | {} |\n",
            entry.path,
            entry.description.replace('|', "\\|")
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_defaults_and_comments_are_read() {
        let text = "\
# A part.
part:
  # First.
  one: 1
  # Several
  # lines.
  deep:
    # Below.
    two: []
# A map that speaks for itself.
whole:
  requests:
    cpu: 50m
    memory: 64Mi
  limits:
    memory: 1Gi
# Last.
last: \"\"
";
        let entries = parse(text).expect("valid");
        let shown: Vec<(&str, &str, &str)> = entries
            .iter()
            .map(|entry| (entry.path.as_str(), entry.default.as_str(), entry.description.as_str()))
            .collect();
        assert_eq!(
            shown,
            [
                ("part", "", "A part."),
                ("part.one", "1", "First."),
                ("part.deep", "", "Several lines."),
                ("part.deep.two", "[]", "Below."),
                (
                    "whole",
                    "requests: cpu: 50m; memory: 64Mi; limits: memory: 1Gi; ",
                    "A map that speaks for itself."
                ),
                ("last", "\"\"", "Last."),
            ]
        );
    }

    #[test]
    fn rejects_value_without_comment() {
        assert!(parse("one: 1\n").is_err());
    }
}
