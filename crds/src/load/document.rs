//! Parsing of YAML documents into JSON values, with the source line of each field.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::budget::BudgetBreach;
use serde_saphyr::{Error, Location, Spanned, UserMessageFormatter};

use super::error::{LoadError, LoadErrors, Problem};
use crate::generate::to_exact_integer;
use crate::text::to_single_line;

/// Maximum number of YAML documents per file.
const MAX_DOCUMENTS: usize = 10_000;
/// Maximum number of YAML nodes per file: enough for `MAX_DOCUMENTS` objects with 40 fields each.
const MAX_YAML_NODES: usize = 1_000_000;

/// A parsed YAML document, or one item of a Kubernetes `List`.
pub(super) struct Document {
    /// 1-based index of the document in the file.
    pub(super) number: usize,
    /// Path of this object within a Kubernetes `List`, such as `items[0]`. Empty if the object is
    /// not in a `List`.
    item: String,
    /// The parsed content.
    pub(super) value: Value,
    lines: Rc<SourceLines>,
}

/// The source lines of a YAML node and its children.
#[derive(Default)]
struct SourceLines {
    line: u64,
    items: Vec<Self>,
    fields: BTreeMap<String, Self>,
}

impl SourceLines {
    /// Returns the line of the field at `path`, or of its nearest ancestor that exists.
    fn line_of_field(&self, path: &str) -> u64 {
        let child = match path.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((index, rest)) => {
                index.parse().ok().and_then(|index: usize| Some((self.items.get(index)?, rest)))
            }
            None => {
                // A key can contain dots, as in `app.kubernetes.io/name`, so the first separator
                // does not always end the key. Try splitting the path at each separator.
                let path = path.strip_prefix('.').unwrap_or(path);
                let ends = path.match_indices(['.', '[']).map(|(end, _)| end).take(16);
                let mut splits = ends.chain([path.len()]).map(|end| path.split_at(end));
                splits.find_map(|(key, rest)| Some((self.fields.get(key)?, rest)))
            }
        };
        child.map_or(self.line, |(child, rest)| child.line_of_field(rest))
    }
}

/// Parses all non-empty documents, expanding each `List` into its items.
///
/// # Errors
/// If the text is not valid YAML or exceeds the size limits.
pub(super) fn parse_documents(file: &str, text: &str) -> Result<Vec<Document>, LoadErrors> {
    let text = text.trim_start_matches('\u{feff}');
    let source: Vec<&str> = text.lines().collect();
    // Reject a file with too many documents before parsing it, because parsing such a file is slow.
    if let Some(line) = document_start_lines(&source).nth(MAX_DOCUMENTS) {
        let problem = Problem::TooLong { most: MAX_DOCUMENTS, what: "documents" };
        let line = u64::try_from(line + 1).ok();
        return Err(LoadErrors(vec![LoadError::for_file(file, line, problem)]));
    }
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_documents: MAX_DOCUMENTS,
            max_nodes: MAX_YAML_NODES,
            // Allow more YAML parser events than nodes. Each list or map produces a start event and
            // an end event.
            max_events: 4 * MAX_YAML_NODES,
        },
    };
    let nodes = serde_saphyr::from_multiple_with_options(text, options);
    let nodes: Vec<Spanned<YamlNode>> = nodes.map_err(|error| {
        let line = error.location().map(|location| location.line());
        let number = line.and_then(|line| usize::try_from(line).ok()?.checked_sub(1));
        let source_line = number.and_then(|number| source.get(number).copied());
        let problem = classify_parse_error(&error, source_line.unwrap_or_default());
        LoadErrors(vec![LoadError::for_file(file, line, problem)])
    })?;
    Ok(nodes
        .into_iter()
        .enumerate()
        .flat_map(|(index, node)| {
            let (value, lines) = convert_yaml_to_json(node, text);
            let document =
                Document { number: index + 1, item: String::new(), value, lines: Rc::new(lines) };
            document.expand_list_items()
        })
        .collect())
}

/// Returns whether `line` is a YAML document start marker (`---`). The first document of a file
/// needs no marker.
#[must_use]
pub fn begins_document(line: &str) -> bool {
    line.strip_prefix("---").is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t']))
}

/// Returns the indices of the lines on which documents start.
fn document_start_lines(source: &[&str]) -> impl Iterator<Item = usize> {
    let is_content = |line: &&str| !line.trim().is_empty() && !line.starts_with(['#', '%']);
    let first = source.iter().position(is_content);
    let lines = source.iter().enumerate();
    lines
        .filter(move |(index, line)| first == Some(*index) || begins_document(line))
        .map(|(index, _)| index)
}

fn classify_parse_error(error: &Error, source: &str) -> Problem {
    let error = error.without_snippet();
    let (limit, unit) = match error {
        Error::Budget { breach: BudgetBreach::Documents { .. }, .. } => {
            (MAX_DOCUMENTS, "documents")
        }
        Error::Budget { breach: BudgetBreach::Nodes { .. }, .. } => (MAX_YAML_NODES, "values"),
        Error::Budget { breach: BudgetBreach::Depth { .. }, .. } => {
            return Problem::Malformed("values are nested more than 64 levels deep".to_owned());
        }
        other => {
            let mut cause = other.render_with_formatter(&UserMessageFormatter);
            // Add a hint to the error message if the line has a non-breaking space. YAML copied
            // from a web page often contains one.
            if source.contains('\u{a0}') {
                cause.push_str("; this line has a non-breaking space, which must be a plain one");
            }
            return Problem::Malformed(cause);
        }
    };
    Problem::TooLong { most: limit, what: unit }
}

impl Document {
    /// Expands a `List`, as printed by `kubectl get -o yaml`, into its items. Any other document is
    /// returned unchanged.
    fn expand_list_items(mut self) -> Vec<Self> {
        let is_list = self.value["apiVersion"] == "v1" && self.value["kind"] == "List";
        let items = self.value.get_mut("items").and_then(Value::as_array_mut);
        let Some(items) = items.filter(|_| is_list).map(std::mem::take) else {
            return vec![self];
        };
        items
            .into_iter()
            .enumerate()
            .map(|(index, value)| Self {
                number: self.number,
                item: format!("items[{index}]"),
                value,
                lines: Rc::clone(&self.lines),
            })
            .collect()
    }

    /// Creates an error located at `field` of this document or list item.
    pub(super) fn error_at_field(&self, file: &str, field: &str, problem: Problem) -> LoadError {
        let field = match (self.item.as_str(), field) {
            ("", path) | (path, "") => path.to_owned(),
            (item, field) => format!("{item}.{field}"),
        };
        let text =
            |pointer| self.value.pointer(pointer).and_then(Value::as_str).map(to_single_line);
        let object = text("/kind").map(|kind| match text("/metadata/name") {
            Some(name) => format!("{kind} {name}"),
            None => kind,
        });
        LoadError {
            file: file.to_owned(),
            line: Some(self.lines.line_of_field(&field)),
            document: Some(self.number),
            object,
            field,
            problem,
        }
    }
}

/// A YAML node.
enum YamlNode {
    Scalar(Value),
    List(Vec<Spanned<YamlNode>>),
    Object(Vec<(Spanned<String>, Spanned<YamlNode>)>),
}

fn convert_yaml_to_json(node: Spanned<YamlNode>, source: &str) -> (Value, SourceLines) {
    let mut lines = SourceLines { line: node.referenced.line(), ..SourceLines::default() };
    let value = match node.value {
        YamlNode::Scalar(value) => match value.as_f64().filter(|_| value.is_f64()) {
            // Convert whole-number floats such as `3600.0` and `3.6e3` to integers, as kubectl
            // does.
            Some(number) if is_float_literal(source, node.defined) => {
                to_exact_integer(number).map_or(value, Value::from)
            }
            _ => value,
        },
        YamlNode::List(items) => {
            let values;
            (values, lines.items) =
                items.into_iter().map(|item| convert_yaml_to_json(item, source)).unzip();
            Value::Array(values)
        }
        YamlNode::Object(entries) => {
            let mut object = Map::new();
            for (key, entry) in entries {
                let (value, mut child) = convert_yaml_to_json(entry, source);
                child.line = key.referenced.line();
                lines.fields.insert(key.value.clone(), child);
                // Treat null fields as absent, as the API server does.
                if !value.is_null() {
                    object.insert(key.value, value);
                }
            }
            Value::Object(object)
        }
    };
    (value, lines)
}

/// Returns whether the number at `location` is written with a decimal point or an exponent.
///
/// Checks the source text, because the YAML parser also returns floats for some integers. One
/// example is `010`, which kubectl reads as an octal integer.
fn is_float_literal(source: &str, location: Location) -> bool {
    let offset = location.span().byte_offset();
    let rest = offset.and_then(|offset| source.get(usize::try_from(offset).ok()?..));
    rest.unwrap_or_default()
        .chars()
        .take_while(|c| c.is_ascii_alphanumeric() || "+-._".contains(*c))
        .any(|c| matches!(c, '.' | 'e' | 'E'))
}

impl<'de> Deserialize<'de> for YamlNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = YamlNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any YAML value")
    }

    fn visit_bool<E>(self, value: bool) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::Bool(value)))
    }

    fn visit_i64<E>(self, value: i64) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::from(value)))
    }

    fn visit_u64<E>(self, value: u64) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::from(value)))
    }

    fn visit_f64<E>(self, value: f64) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::from(value)))
    }

    fn visit_str<E>(self, value: &str) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::from(value)))
    }

    fn visit_unit<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::Null))
    }

    fn visit_none<E>(self) -> Result<YamlNode, E> {
        Ok(YamlNode::Scalar(Value::Null))
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<YamlNode, D::Error> {
        YamlNode::deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<YamlNode, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(YamlNode::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<YamlNode, A::Error> {
        let mut object = Vec::new();
        while let Some(entry) = entries.next_entry()? {
            object.push(entry);
        }
        Ok(YamlNode::Object(object))
    }
}
