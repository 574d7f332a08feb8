//! A minimal YAML writer that supports comments and preserves field order.

use std::fmt::Write as _;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum YamlNode {
    Number(i64),
    Text(String),
    List(Vec<Self>),
    /// A mapping whose fields are written in insertion order.
    Mapping(Vec<(&'static str, Self)>),
    /// A list item preceded by a comment.
    Commented(String, Box<Self>),
}

impl YamlNode {
    /// Creates an empty mapping.
    pub(crate) const fn new_mapping() -> Self {
        Self::Mapping(Vec::new())
    }

    /// Creates a mapping with only a `name` field, as used in references and metadata.
    pub(crate) fn mapping_with_name(name: impl Into<Self>) -> Self {
        Self::new_mapping().with_field("name", name)
    }

    /// Creates a list of strings.
    pub(crate) fn string_list(texts: impl IntoIterator<Item = String>) -> Self {
        Self::list(texts.into_iter().map(Self::Text))
    }

    pub(crate) fn list(nodes: impl IntoIterator<Item = Self>) -> Self {
        Self::List(nodes.into_iter().collect())
    }

    /// Appends a field to a mapping created with [`YamlNode::new_mapping`]. Other node types are
    /// returned unchanged.
    pub(crate) fn with_field(mut self, name: &'static str, node: impl Into<Self>) -> Self {
        if let Self::Mapping(fields) = &mut self {
            fields.push((name, node.into()));
        }
        self
    }

    /// Appends a field if `node` is `Some`.
    pub(crate) fn with_optional_field(
        self,
        name: &'static str,
        node: Option<impl Into<Self>>,
    ) -> Self {
        match node {
            Some(node) => self.with_field(name, node),
            None => self,
        }
    }

    /// Returns `None` for an empty list or mapping, and the node otherwise.
    pub(crate) fn none_if_empty(self) -> Option<Self> {
        match &self {
            Self::List(list) if list.is_empty() => None,
            Self::Mapping(fields) if fields.is_empty() => None,
            _ => Some(self),
        }
    }

    /// Attaches a comment that is written before this list item.
    pub(crate) fn with_comment(self, comment: impl Into<String>) -> Self {
        Self::Commented(comment.into(), Box::new(self))
    }

    /// Renders a mapping as a YAML document.
    pub(crate) fn to_document(&self) -> String {
        let mut out = String::new();
        if let Self::Mapping(fields) = self {
            write_fields(&mut out, fields, 0, false);
        }
        out
    }

    fn to_scalar(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => quote_if_needed(text),
            Self::List(_) => "[]".to_owned(),
            Self::Mapping(_) => "{}".to_owned(),
            Self::Commented(_, item) => item.to_scalar(),
        }
    }
}

impl From<i64> for YamlNode {
    fn from(number: i64) -> Self {
        Self::Number(number)
    }
}

impl From<&str> for YamlNode {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for YamlNode {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

/// Formats `text` as a YAML string. Adds quotes and escapes unless it is safe as a plain scalar.
fn quote_if_needed(text: &str) -> String {
    let prefix = text.contains('/') && text.starts_with(|c: char| c.is_ascii_digit());
    let plain = (prefix || text.starts_with(|c: char| c.is_ascii_alphabetic()))
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
        && !["null", "true", "false", "yes", "no", "on", "off", "y", "n"]
            .contains(&text.to_ascii_lowercase().as_str());
    if plain {
        return text.to_owned();
    }
    let escaped = text.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        ' '..='~' => c.to_string(),
        _ => format!("\\U{:08X}", u32::from(c)),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// Makes `text` safe for a YAML comment. An ellipsis becomes `...`, and any other character outside
/// printable ASCII becomes `?`.
pub(crate) fn to_printable_ascii(text: &str) -> String {
    text.replace('…', "...").chars().map(|c| if matches!(c, ' '..='~') { c } else { '?' }).collect()
}

/// Writes a YAML mapping. If `inline` is set, the first field is not indented, so that it can
/// follow the dash of a list item.
fn write_fields(out: &mut String, fields: &[(&str, YamlNode)], indent: usize, inline: bool) {
    for (index, (name, node)) in fields.iter().enumerate() {
        if index > 0 || !inline {
            let _ = write!(out, "{:indent$}", "");
        }
        match node {
            YamlNode::Mapping(children) if !children.is_empty() => {
                let _ = writeln!(out, "{name}:");
                write_fields(out, children, indent + 2, false);
            }
            YamlNode::List(list) if !list.is_empty() => {
                let _ = writeln!(out, "{name}:");
                write_list(out, list, indent + 2);
            }
            scalar => {
                let _ = writeln!(out, "{name}: {}", scalar.to_scalar());
            }
        }
    }
}

fn write_list(out: &mut String, list: &[YamlNode], indent: usize) {
    for mut node in list {
        if let YamlNode::Commented(comment, item) = node {
            for line in comment.lines() {
                let _ = writeln!(out, "{:indent$}# {}", "", to_printable_ascii(line));
            }
            node = item;
        }
        let _ = write!(out, "{:indent$}- ", "");
        match node {
            YamlNode::Mapping(fields) if !fields.is_empty() => {
                write_fields(out, fields, indent + 2, true);
            }
            scalar => {
                let _ = writeln!(out, "{}", scalar.to_scalar());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn document_round_trips() {
        let node = YamlNode::new_mapping()
            .with_field("kind", "GetVpnGroup")
            .with_field("number", 7)
            .with_field(
                "spec",
                YamlNode::new_mapping()
                    .with_field("odd", "no")
                    .with_field("colon", "a: b # c")
                    .with_field("prefix", "10.0.0.0/8")
                    .with_field(
                        "rules",
                        YamlNode::List(vec![
                            YamlNode::new_mapping()
                                .with_field("name", "a")
                                .with_field("ports", YamlNode::string_list(["22".to_owned()]))
                                .with_comment("from line 3\nand line 4"),
                        ]),
                    )
                    .with_field("none", YamlNode::List(Vec::new())),
            );
        let text = node.to_document();
        let parsed: serde_json::Value = serde_saphyr::from_str(&text).expect("YAML");
        let expected = serde_json::json!({
            "kind": "GetVpnGroup", "number": 7,
            "spec": { "odd": "no", "colon": "a: b # c", "prefix": "10.0.0.0/8",
                      "rules": [{ "name": "a", "ports": ["22"] }], "none": [] }
        });
        assert_eq!(parsed, expected, "{text}");
        assert!(text.contains("    # from line 3\n    # and line 4\n    - name: a\n"), "{text}");
    }
}
