//! YAML with comments, in the order it was put together.

use std::fmt::Write as _;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Node {
    Number(i64),
    Text(String),
    List(Vec<Self>),
    /// Fields, in this order.
    Fields(Vec<(&'static str, Self)>),
    /// An item of a list with a comment in front of it.
    Commented(String, Box<Self>),
}

impl Node {
    /// A node without fields, to add some.
    pub(crate) const fn fields() -> Self {
        Self::Fields(Vec::new())
    }

    /// A node with the one field `name`, as references and metadata are.
    pub(crate) fn named(name: impl Into<Self>) -> Self {
        Self::fields().with("name", name)
    }

    /// A list of texts.
    pub(crate) fn texts(texts: impl IntoIterator<Item = String>) -> Self {
        Self::list(texts.into_iter().map(Self::Text))
    }

    pub(crate) fn list(nodes: impl IntoIterator<Item = Self>) -> Self {
        Self::List(nodes.into_iter().collect())
    }

    /// With one field more. Only for nodes made by [`Node::fields`]; others stay as they are.
    pub(crate) fn with(mut self, name: &'static str, node: impl Into<Self>) -> Self {
        if let Self::Fields(fields) = &mut self {
            fields.push((name, node.into()));
        }
        self
    }

    /// With one field more, if there is something to put there.
    pub(crate) fn with_some(self, name: &'static str, node: Option<impl Into<Self>>) -> Self {
        match node {
            Some(node) => self.with(name, node),
            None => self,
        }
    }

    /// The node, or nothing when it is a list without items or has no fields.
    pub(crate) fn unless_empty(self) -> Option<Self> {
        match &self {
            Self::List(list) if list.is_empty() => None,
            Self::Fields(fields) if fields.is_empty() => None,
            _ => Some(self),
        }
    }

    /// With a comment in front.
    pub(crate) fn commented(self, comment: impl Into<String>) -> Self {
        Self::Commented(comment.into(), Box::new(self))
    }

    /// The text of a document that has these fields.
    pub(crate) fn document(&self) -> String {
        let mut out = String::new();
        if let Self::Fields(fields) = self {
            write_fields(&mut out, fields, 0, false);
        }
        out
    }

    fn scalar(&self) -> String {
        match self {
            Self::Number(number) => number.to_string(),
            Self::Text(text) => quoted(text),
            Self::List(_) => "[]".to_owned(),
            Self::Fields(_) => "{}".to_owned(),
            Self::Commented(_, item) => item.scalar(),
        }
    }
}

impl From<i64> for Node {
    fn from(number: i64) -> Self {
        Self::Number(number)
    }
}

impl From<&str> for Node {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Node {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

/// Text that reads back as the same text and as nothing else.
fn quoted(text: &str) -> String {
    let prefix = text.contains('/') && text.starts_with(|c: char| c.is_ascii_digit());
    let plain = (prefix || text.starts_with(|c: char| c.is_ascii_alphabetic()))
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_./".contains(c))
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

/// Text for a comment: what is no plain character is replaced, as YAML does not allow all of them.
pub(crate) fn plain(text: &str) -> String {
    text.replace('…', "...")
        .chars()
        .map(|c| if matches!(c, ' '..='~') { c } else { '?' })
        .collect()
}

/// Writes fields; the first one goes on the line of the list item that holds them when `inline`.
fn write_fields(out: &mut String, fields: &[(&str, Node)], indent: usize, inline: bool) {
    for (index, (name, node)) in fields.iter().enumerate() {
        if index > 0 || !inline {
            let _ = write!(out, "{:indent$}", "");
        }
        match node {
            Node::Fields(below) if !below.is_empty() => {
                let _ = writeln!(out, "{name}:");
                write_fields(out, below, indent + 2, false);
            }
            Node::List(list) if !list.is_empty() => {
                let _ = writeln!(out, "{name}:");
                write_list(out, list, indent + 2);
            }
            scalar => {
                let _ = writeln!(out, "{name}: {}", scalar.scalar());
            }
        }
    }
}

fn write_list(out: &mut String, list: &[Node], indent: usize) {
    for mut node in list {
        if let Node::Commented(comment, item) = node {
            for line in comment.lines() {
                let _ = writeln!(out, "{:indent$}# {}", "", plain(line));
            }
            node = item;
        }
        let _ = write!(out, "{:indent$}- ", "");
        match node {
            Node::Fields(fields) if !fields.is_empty() => {
                write_fields(out, fields, indent + 2, true);
            }
            scalar => {
                let _ = writeln!(out, "{}", scalar.scalar());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_document_reads_back_as_what_was_put_in() {
        let node = Node::fields()
            .with("kind", "GetVpnGroup")
            .with("number", 7)
            .with(
                "spec",
                Node::fields()
                    .with("odd", "no")
                    .with("colon", "a: b # c")
                    .with("prefix", "10.0.0.0/8")
                    .with(
                        "rules",
                        Node::List(vec![
                            Node::fields()
                                .with("name", "a")
                                .with("ports", Node::texts(["22".to_owned()]))
                                .commented("from line 3\nand line 4"),
                        ]),
                    )
                    .with("none", Node::List(Vec::new())),
            );
        let text = node.document();
        let back: serde_json::Value = serde_saphyr::from_str(&text).expect("YAML");
        let expected = serde_json::json!({
            "kind": "GetVpnGroup", "number": 7,
            "spec": { "odd": "no", "colon": "a: b # c", "prefix": "10.0.0.0/8",
                      "rules": [{ "name": "a", "ports": ["22"] }], "none": [] }
        });
        assert_eq!(back, expected, "{text}");
        assert!(
            text.contains("    # from line 3\n    # and line 4\n    - name: a\n"),
            "{text}"
        );
    }
}
